"""Models are compared on the same data while that data changes, in virtual time."""

from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load_file

from hetertrain_cloud.control.findings.divergence import judge
from hetertrain_cloud.control.jobs.models import best, model_file
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.comparison_record import COMPARISON_NOTE
from hetertrain_cloud.store.supervisor_files import RELEASED_FILE, ReleasedVersions
from hetertrain_core.link.uplink.evaluation_client import EvaluationClient
from hetertrain_core.protocol.messages import Trained
from hetertrain_lab.sim.learning.trainers import SyntheticLearner
from hetertrain_lab.sim.scenario import Scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from tests.support.simulation.evaluation import NEVER, run

SIZE, SUMMER, WINTER = 600, 0.5, 3.0


class Car(SyntheticLearner):
    """Learns the weather. Winter is harder, so no model reaches its error of the summer again."""

    def __init__(self, index, weather):
        super().__init__(SIZE, index)
        self.weather = weather

    def step(self):
        self._optimum[:] = self.weather.target
        return super().step()

    def evaluate(self, _command, vector):
        metrics = {"mse": error_of(vector, self.weather)}
        return Trained(steps=0, seconds=0, metrics=metrics, evaluated_examples=100)


def error_of(vector, weather):
    return float(np.mean((vector - weather.target) ** 2)) + weather.target / 10


@pytest.fixture
def fleet(request):
    """Three cars that have trained for a summer, with a round every 15 seconds. A parameter has
    the versions that count as released from the start.
    """
    vehicles = [{"count": 3, "step_seconds": (0.3, 0.5), "restart_seconds": NEVER}]
    job = {"evaluate_on_nodes": True, "evaluation_seconds": 15}
    plain = {"job": job, "learning": {"parameters": SIZE}}
    scenario = Scenario.model_validate(plain | {"name": "seasons", "vehicles": vehicles})
    with memory_directory() as directory:
        made = SimulatedFleet(scenario, 1, directory, is_checked=False)
        made.weather, made.folder = SimpleNamespace(target=SUMMER), directory / "cloud"
        made.lesson.learner = lambda index, _life: Car(index, made.weather)
        made.history = JobHistory(made.folder)
        if in_use := getattr(request, "param", ()):
            made.folder.mkdir(exist_ok=True)
            RELEASED_FILE.write(made.folder, ReleasedVersions(in_use))
        run(made, 70, *made.processes)
        yield made


def true_error(fleet, version):
    return error_of(load_file(model_file(fleet.folder, version))["x"], fleet.weather)


def release(fleet, version):
    RELEASED_FILE.write(fleet.folder, ReleasedVersions((version,), (version,)))
    fleet.cloud.driver.evaluation.poll_released()


@pytest.mark.slow
@pytest.mark.parametrize("is_restarted", [False, True])
def test_after_drift_all_scores_are_of_the_new_data_and_nothing_diverges(fleet, is_restarted):
    summer = best(fleet.folder)
    release(fleet, summer)
    fleet.weather.target = WINTER
    if is_restarted:
        fleet.cloud.crash()
        run(fleet, 0, fleet.cloud)

    for _ in range(8):
        run(fleet, 10)
        assert judge(fleet.history, fleet.history.headline(), best(fleet.folder)) is None

    winter, comparison = best(fleet.folder), COMPARISON_NOTE.read(fleet.history)
    assert winter > summer
    for version in (summer, winter):
        assert fleet.history.measured(version)["mse"] == pytest.approx(true_error(fleet, version))
    gain = 1 - true_error(fleet, winter) / true_error(fleet, summer)
    assert comparison.of(summer).gain.share == pytest.approx(gain)
    assert (comparison.of(summer).has_drifted, comparison.of(winter).has_drifted) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("fleet", [(0,)], indirect=True)
def test_a_warm_start_that_stands_for_a_release_is_compared_in_every_round(fleet):
    comparison = COMPARISON_NOTE.read(fleet.history)
    gain = 1 - true_error(fleet, comparison.best) / true_error(fleet, 0)
    assert comparison.of(0).gain.share == pytest.approx(gain)


@pytest.mark.slow
def test_the_last_round_of_a_job_evaluates_the_best_version_again(fleet):
    summer = best(fleet.folder)
    fleet.weather.target = WINTER
    fleet.cloud.driver.finish()
    run(fleet, 10)

    assert fleet.cloud.driver.finish()
    top = best(fleet.folder)
    assert fleet.history.measured(summer)["mse"] == pytest.approx(true_error(fleet, summer))
    assert fleet.history.measured(top)["mse"] == pytest.approx(true_error(fleet, top))


@pytest.mark.slow
def test_a_job_without_new_versions_compares_a_release_once(fleet):
    older = min(version for version in fleet.cloud.driver.evaluation.on_nodes.kept if version)
    assert older != best(fleet.folder)
    on_nodes = fleet.cloud.driver.evaluation.on_nodes
    on_nodes.propose, on_nodes._next = lambda *_, **__: None, None
    release(fleet, older)
    run(fleet, 40)
    comparison = COMPARISON_NOTE.read(fleet.history)
    assert comparison.of(older).gain.nodes == 3

    run(fleet, 60)
    assert COMPARISON_NOTE.read(fleet.history) == comparison


@pytest.mark.slow
def test_rounds_that_are_close_together_download_only_their_new_model(fleet, monkeypatch):
    fetched, begin = [], EvaluationClient._begin

    def count(client, name, base):
        fetched.append((id(client), name))
        begin(client, name, base)

    release(fleet, best(fleet.folder))
    monkeypatch.setattr(EvaluationClient, "_begin", count)
    run(fleet, 60)
    assert len(fetched) == len(set(fetched)) >= 9


@pytest.mark.slow
def test_a_round_that_was_open_during_a_long_stop_begins_again(fleet, monkeypatch):
    first, *others = fleet.vehicles
    for car in others:
        car.crash()
    run(fleet, 40)
    (waiting,) = fleet.history.newest_evaluations("nodes", 1)
    assert (waiting.is_complete, waiting.summary.answered) == (False, 1)
    first.crash()
    fleet.cloud.crash()
    fleet.weather.target, wall = WINTER, fleet.wall_milliseconds
    monkeypatch.setattr(fleet, "wall_milliseconds", lambda: wall() + 90 * 86_400_000)

    run(fleet, 12, fleet.cloud, *others)

    measured = fleet.history.measured(waiting.version)["mse"]
    assert measured == pytest.approx(true_error(fleet, waiting.version))
