"""A simulated job that evaluates on the cloud's data, and a result's figures over time."""

import pytest

from hetertrain_core.base.errors import SettingsError, TaskError
from hetertrain_lab.sim.processes import evaluator
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate
from tests.support.tasks.exact import ExactTask

LEARNING = {"task": "tests.support.tasks.exact:ExactTask", "evaluates_in_cloud": True}


def run(**more):
    plain = {"name": "cloud", "seconds": 24, "evaluation_seconds": 24, "learning": LEARNING}
    cars = {"count": 2, "step_seconds": (0.2, 0.2)}
    return simulate(parse_scenario(plain | {"vehicles": [cars]} | more), 1, is_checked=False)


def test_the_job_picks_its_best_version_from_spaced_results(monkeypatch):
    monkeypatch.setattr(evaluator, "PAUSES_MIN", 2)
    result = run()
    found, headline = result.cloud_evaluations, result.headline
    assert len(found) <= 4 < result.versions
    assert (found[0].version, found[-1].version) == (0, result.versions)
    best = max(found, key=lambda each: headline.score(each.metrics[headline.name]))
    assert (result.job_best_version, result.job_best_at) == (best.version, best.seconds)


@pytest.mark.slow
def test_results_repeat_through_crashes():
    first, second = (run(cloud={"crash_seconds": 6, "restart_seconds": (1, 1)}) for _ in range(2))
    assert first.crashes
    assert first.cloud_evaluations[-1].version
    assert first == second


def test_a_result_can_stop_the_job(monkeypatch):
    monkeypatch.setattr(ExactTask, "evaluate", lambda *_: {"mse": 0.5})
    assert run(job={"stop_when": "mse < 1"}).seconds < 24


def test_the_timeline_ends_with_the_totals():
    result = run(learning={})
    assert [each.seconds for each in result.timeline] == list(range(1, 25))
    assert 0 < result.timeline[12].bytes_up < result.timeline[-1].bytes_up == result.bytes_up
    assert result.job_best_at is None


def test_it_is_refused_without_data_in_the_cloud(monkeypatch):
    with pytest.raises(SettingsError, match="needs a task"):
        run(learning={"evaluates_in_cloud": True})
    monkeypatch.setattr(ExactTask, "evaluate", lambda *_: 1 / 0)
    with pytest.raises(TaskError, match="needs data in the cloud"):
        run()
