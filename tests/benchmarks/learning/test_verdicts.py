"""The part of ``bench month`` that takes whole releases through the product's state machines."""

import json
from dataclasses import replace
from math import nan

import numpy as np
import pytest

from hetertrain import _cli
from hetertrain_bench.harness import Bench
from hetertrain_bench.learning.verdicts import cases, fleet, intervals, runs, sources, summary
from hetertrain_bench.learning.verdicts.car import draw_course
from hetertrain_bench.learning.verdicts.cases import Agent
from hetertrain_core.base.errors import SignalError, TableError
from hetertrain_core.releases.canary.shadow import Paired, Reference

STEADY = np.ones((1, 2, sources.ROUTE_MINUTES))


def release(case, size):
    rng = np.random.default_rng(1)
    return fleet.release(rng, fleet.draw_pool(rng, STEADY, case, 2), case, size)


def last_comparison(case, agent=Agent.PAIRED):
    course = draw_course(np.random.default_rng(1), STEADY[0], case, agent)
    return course.records[-1].comparison(case.metric.rule), len(course.records) - 1


@pytest.fixture
def trips(tmp_path):
    (tmp_path / "trips.csv").write_text("vehicle,start_s,seconds\n1,0,600\n1,5000,600\n")
    return tmp_path / "trips.csv"


@pytest.fixture
def logs(tmp_path):
    values = np.random.default_rng(0).normal(size=(6100, len(sources.SIGNALS)))
    head = ",".join(("time [s]", *sources.SIGNALS))
    rows = np.c_[np.arange(len(values)) / sources.RATE, values]
    (tmp_path / "logs").mkdir()
    np.savetxt(tmp_path / "logs/trip.csv", rows, "%.4f", ",", header=head, comments="")
    return tmp_path / "logs"


def test_the_retrained_model_is_as_good_and_sometimes_the_better_one(logs):
    ((old, new),) = sources.routes_of(sources.Source(sources.LOGS, logs, draws=1), 1)
    assert new.mean() == pytest.approx(old.mean())
    assert 0.1 < np.mean(new < old) < 0.9


@pytest.mark.parametrize("agent", Agent)
def test_only_pairs_keep_a_better_model_in_the_cold(agent):
    case = replace(cases.BETTER, weather=cases.COLD, agent=agent)
    assert release(case, 5)["rolled_back"] == (agent is not Agent.PAIRED)


def test_a_first_stage_shields_the_other_cars():
    found = release(cases.Case("NaN", nan, shares=(0.1, 1.0)), 30)
    assert found["rolled_back"]
    assert found["cars_exposed"] <= 3


def test_harmed_cars_are_counted_apart():
    found = release(replace(cases.AS_GOOD, harm=(0.1, 2.0), shares=(0.5, 1.0)), 10)
    assert (found["harmed_without"], found["cars_without"], found["undecided"]) == (1, 0, False)


def test_each_power_cut_loses_a_minute(trips):
    own, minutes = last_comparison(replace(cases.AS_GOOD, trips=trips))
    assert own.pairs == pytest.approx(0.9 * minutes, abs=1)


@pytest.mark.parametrize("case", cases.OTHER_METRICS[1::2], ids=lambda case: case.setting)
def test_each_metric_reaches_the_cloud_as_pairs(case):
    assert last_comparison(case)[0].reference is Reference.SAME_INPUTS


def test_an_interval_answers_for_unheard_cars_but_not_for_its_outliers():
    results = {car: Paired(9.0 if car == 5 else 1.0, 1.0, 0.01, 7200, 120) for car in range(1, 6)}
    assert intervals.covers(results, [0, 0, 0, 0, 0, 1.6])
    assert not intervals.covers(results, [1.6, 0, 0, 0, 0, 1.6])


def test_each_source_and_size_must_meet_its_own_targets():
    late = release(cases.WORSE, 5) | {"days": 3.0, "interval_covers": True}
    run = {"part": runs.RELEASES, "setting": "", "model": cases.WORSE.model, "weather": 1.0}
    made = [
        run | {"data": "logs", "outcomes": [late, late | {"cars": 30}]},
        run | {"data": "table", "outcomes": [late | {"interval_covers": None}]},
    ]
    failures = summary.summarise(made, is_quick=False)["failures"]
    assert [(each["case"], each["target"]) for each in failures] == [
        ("logs, 15 % worse, 30 cars", "days"),
        ("table, 15 % worse, 5 cars", "interval_covers"),
    ]


@pytest.mark.parametrize("option", ["logs", "table", "trips"])
def test_unusable_data_is_refused_before_any_run(tmp_path, option):
    (tmp_path / "trip.csv").write_text("time [s],other\n0,1\n1,2\n")
    path = tmp_path if option == "logs" else tmp_path / "trip.csv"
    with pytest.raises((SignalError, TableError), match=r"Speed|vehicle"):
        runs.plan(Bench(directory=tmp_path, is_releases_only=True, **{option: path}))


@pytest.mark.slow
def test_the_releases_run_alone_on_the_users_data(tmp_path, logs, trips, monkeypatch, capsys):
    monkeypatch.setattr(Bench, "run_all", lambda _, do, jobs: (do(*job) for job in jobs))
    flags = [f"--logs={logs}", f"--trips={trips}", f"--output={tmp_path}"]
    assert _cli.main(["bench", "month", "--releases", "--quick", "--json", *flags]) == 0
    found = json.loads(capsys.readouterr().out)["results"]
    assert [(row["data"], row["rolled_back"]) for row in found["releases"]] == [("logs", 1)]
    assert {row["setting"] for row in found["further_releases"]} == {"real trips"}
    assert found["verdicts"][0]["bad_rolled_back_in_10_min"] == 1


@pytest.mark.parametrize("words", ["wire --releases", "wire --trips=t", "month --race --releases"])
def test_a_flag_without_effect_is_refused(words, capsys):
    assert _cli.main(["bench", *words.split()]) == 2
    assert words.split()[-1].removesuffix("=t") in capsys.readouterr().err
