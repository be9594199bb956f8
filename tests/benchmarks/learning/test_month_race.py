"""The race of ``bench month``: its sides are treated alike, and a miss shows as one."""

import json
import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure

from hetertrain import _cli
from hetertrain._task import Node, build_model, make_task
from hetertrain_bench.baselines.turns import METHODS, BaselineSettings, trips_of
from hetertrain_bench.harness import Bench
from hetertrain_bench.learning.month import benchmark
from hetertrain_bench.learning.race import runs, standings, tuning
from hetertrain_bench.learning.race.baselines import points
from hetertrain_bench.learning.race.course import Course, Point
from hetertrain_bench.learning.race.perceptron import Perceptron
from hetertrain_bench.learning.race.task import RATES, ImagesTask, rows_of, small_images
from hetertrain_lab.sim.simulator import SimulatedFleet
from tests.support.tasks.stripes import write_stripes

SETTINGS = BaselineSettings(0.01, 0.01, 2, 2, 0.001)


@pytest.fixture(scope="module")
def course(tmp_path_factory):
    return Course(4, "sgd", 1, 1, directory=write_stripes(tmp_path_factory.mktemp("images")))


def run_of(side, errors):
    curve = [Point(day, error, day, day, day) for day, error in enumerate(errors)]
    case = {"cars": 300, "optimizer": "sgd", "pooled_error": 0.1, "settings": {}}
    return case | {"side": side, "curve": curve}


@pytest.mark.parametrize("name", RATES)
def test_the_baselines_train_as_the_task_does(course, name):
    task = make_task(ImagesTask, {"directory": course.directory, "optimizer": name})
    model, network = build_model(task, None, 1), Perceptron(replace(course, optimizer=name))
    (pixels, labels), _ = small_images(course.directory)
    optimizer, vector = task.optimizer(model), network.initial.copy()
    for _ in network.train(vector, np.arange(32), steps=5, rate=RATES[name]):
        optimizer.zero_grad()
        task.loss(model, (pixels[:32], labels[:32])).backward()
        optimizer.step()
    expected = np.concatenate([each.detach().numpy().T.ravel() for each in model.parameters()])
    np.testing.assert_allclose(vector, expected, atol=5e-5)
    assert network.error(vector) == task.evaluate(model)["error"]


def test_the_baselines_have_the_simulators_trips_data_and_initial_weights(course, tmp_path):
    fleet = SimulatedFleet(replace(course, arrives=True).scenario(), course.seed, tmp_path)
    assert [vehicle.trips for vehicle in fleet.vehicles] == trips_of(course.scenario(), course.seed)
    fleet.lesson.reveal(2, 1.0)
    assert fleet.lesson.examples(2) == len(rows_of(course.directory, course.nodes()[2]))
    assert sorted(fleet.initial.vector) == sorted(Perceptron(course).initial)


def test_pooled_training_holds_the_images_of_all_cars(course):
    pool = Node(id="pooled", labels={"data_seed": str(course.seed), "pools": str(course.cars)})
    held = [row for car in course.nodes() for row in rows_of(course.directory, car).tolist()]
    assert rows_of(course.directory, pool).tolist() == held


def test_a_first_turn_is_shorter_if_data_arrives_trip_by_trip(course):
    assert replace(course, arrives=True).turns()[0].steps < course.turns()[0].steps


@pytest.mark.parametrize("method", METHODS)
def test_a_baseline_takes_every_turn_and_pays_for_dense_models(course, method):
    *_, last = points(course, method, SETTINGS)
    turns = len(course.turns())
    assert last.turns * course.cars == turns
    assert last.megabytes * course.cars == pytest.approx((2 * turns - 2) * 4 * 9946 / 1e6)


def test_the_search_has_no_edge_but_the_natural_ones():
    best = tuning.descend(lambda s: abs(math.log(s.local_rate / 10.24)) + s.memory, SETTINGS)
    assert best == SETTINGS._replace(local_rate=10.24, memory=1)


def test_the_lead_is_over_the_first_baseline_to_arrive():
    errors = [1, 0.13], [1, 1, 1, 0.13], [1, 1, 0.13], [1, 0.2]
    (row,) = standings.summarise(list(map(run_of, standings.SIDES, errors, strict=False)))["race"]
    assert (row["best_baseline"], row["times_sooner"]) == ("FedAdam", 2)


def test_the_road_chart_shows_the_most_accurate_baseline():
    errors = [1, 0.3, 0.25], [1, 0.3, 0.2], [1, 0.5, 0.15], [1, 0.2, 0.2]
    *_, (name, _, paint) = standings.plots(list(map(run_of, standings.SIDES, errors, strict=False)))
    figure = Figure()
    paint(figure.subplots())
    assert name == "road_sgd"
    assert [text.get_text() for text in figure.axes[0].get_legend().texts] == [
        "Heter-Train: 0.250, 2.00 MB",
        "tuned FedAdam: 0.150, 2.00 MB",
        "pooled data: 0.100",
    ]


def test_an_error_that_is_never_reached_meets_no_target():
    found = standings.summarise([run_of(standings.OURS, [1, 0.2]), run_of("FedAvg", [1, 0.1])])
    ours, _ = found["race_to_fixed_error"]
    assert (ours["reached"], ours["days"]) == ("never", None)
    assert {each["target"] for each in found["failures"]} == set(standings.TARGETS)


def test_late_traffic_needs_a_whole_day_from_three_days_after_the_best_version():
    megabytes = 0, 10, 20, 30, 40, 41, 44
    curve = [Point(day, 0.2 if day else 1, spent, 0, 0) for day, spent in enumerate(megabytes)]
    assert standings.figures(curve, 0.1)["late_traffic_share"] == pytest.approx(0.2)
    assert math.isnan(standings.figures(curve[:5], 0.1)["late_traffic_share"])


def test_the_largest_fleet_runs_only_the_first_seed(course, tmp_path, monkeypatch):
    monkeypatch.setattr(runs, "DEBIAN_DIRECTORY", course.directory)
    jobs = runs.plan(Bench(directory=tmp_path, seeds=(5, 6)))
    expected = {(30, 5), (30, 6), (300, 5), (300, 6), (3000, 5)}
    assert {(each.cars, each.seed) for each, *_ in jobs} == expected


def test_the_race_runs_alone_with_new_settings_and_keeps_each_run(
    course, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(runs, "DEBIAN_DIRECTORY", course.directory)
    monkeypatch.setattr(runs, "QUICK_DAYS", {3: 0.75})
    monkeypatch.setattr(tuning, "tune", lambda *_: dict.fromkeys(METHODS, SETTINGS))
    monkeypatch.setattr(Bench, "_run", lambda _, do, jobs: enumerate(do(*job) for job in jobs))
    flags = ["--race", "--tune", "--quick", "--json", f"--output={tmp_path}"]
    assert _cli.main(["bench", "month", *flags]) == 0
    found = json.loads(capsys.readouterr().out)["results"]
    lines = Path(found["report"]).with_name("race.jsonl").read_text().splitlines()
    rows = [json.loads(line) for line in lines]
    assert [row["side"] for row in rows] == list(standings.SIDES)
    assert all(min(row["curve"][-1][2:]) > 0 for row in rows)
    assert (
        benchmark.report_race(tmp_path, rows)["race_to_fixed_error"] == found["race_to_fixed_error"]
    )


@pytest.mark.parametrize("words", ["tables --race", "month --race --table t.csv", "month --tune"])
def test_a_flag_that_could_not_take_effect_is_refused(words, capsys):
    assert _cli.main(["bench", *words.split()]) != 0
    assert "--race" in capsys.readouterr().err
