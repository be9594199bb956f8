"""Ten cars in turns: the verdicts on made-up runs, and the sides on a small stand-in."""

import json
import pickle
from dataclasses import replace

import numpy as np
import pytest
import torch

from hetertrain._task import Node
from hetertrain_bench.harness import tables
from hetertrain_bench.learning import models
from hetertrain_bench.pretrained import race
from hetertrain_bench.pretrained.cars import RACE
from hetertrain_bench.pretrained.online_rounds import OnlineRounds, Setting
from hetertrain_bench.pretrained.race import OURS, ROUNDS, SETTINGS, SHORT, TUNING, Entry
from hetertrain_bench.pretrained.standings import charts, standings
from hetertrain_bench.pretrained.workload import VEHICLES
from hetertrain_lab.sim.simulator import SimulatedFleet
from tests.support.tasks.stripes import write_stripes

DAYS, BYTES, REACHED = "share_of_short_turns_days", "share_of_short_turns_bytes", "days_to_target"


@pytest.fixture(scope="module")
def small(tmp_path_factory):
    directory = str(write_stripes(tmp_path_factory.mktemp("stripes")))
    parameters = {"directory": directory, "images": 100, "test_examples": 20}
    task = "tests.support.tasks.linear_cars:LinearCars"
    workload = replace(RACE.workload, task=task, parameters=parameters)
    return replace(RACE, workload=workload, accuracy=2.0, days=1)


def made_up(side, *marks, policy=None):
    """Each mark is (day, accuracy, megabytes)."""
    curve = [
        {"day": day, "accuracy": accuracy, "megabytes": mb, "cpu_minutes": day, "trips": 2 * day}
        for day, accuracy, mb in ((0, 0.1, 0), *marks)
    ]
    return {"side": side, "policy": policy or side, "seed": 7, "curve": curve}


SHORT_RUN = made_up(SHORT, (3, 0.69, 30))


@pytest.mark.parametrize(
    ("runs", "failed"),
    [
        ([SHORT_RUN, made_up(OURS, (1, 0.69, 10), (2, 0.78, 20))], set()),
        ([SHORT_RUN, made_up(OURS, (1.1, 0.8, 10))], {DAYS}),
        ([SHORT_RUN, made_up(OURS, (1, 0.8, 11))], {BYTES}),
        ([SHORT_RUN, made_up(OURS, (1, 0.695, 10))], {REACHED}),
        ([SHORT_RUN, made_up(OURS, (1, 0.6, 1))], {DAYS, BYTES, REACHED}),
        ([SHORT_RUN], {DAYS, BYTES, REACHED}),
        ([made_up(SHORT, (3, 0.1, 30)), made_up(OURS, (1, 0.8, 1))], {DAYS, BYTES}),
        (
            [made_up(SHORT, (2, 0.5, 30)) | {"problem": "diverged"}, made_up(OURS, (0.5, 0.8, 1))],
            {DAYS, BYTES, "diverged"},
        ),
    ],
)
def test_each_missed_or_unreached_target_is_a_failure_of_the_benchmark(runs, failed, tmp_path):
    costs = {"figures": {}, "downloads": [], "problems": []}
    results = models.report([], [], costs, tmp_path, turns=standings(RACE, [7], runs))

    assert {row["figure"].removesuffix(", seed 7") for row in results["failures"]} == failed
    assert json.dumps(results, allow_nan=False)
    assert tables("models", results)


def test_a_side_that_misses_the_accuracy_has_only_a_projected_month(tmp_path):
    (row,) = standings(RACE, [7], [SHORT_RUN])["turns"]

    assert not row["is_reached"]
    assert row["day"] is row["megabytes"] is row["cpu_minutes"] is None
    assert row["projected_megabytes_a_month"] == pytest.approx(300)
    assert row["projected_cpu_minutes_a_month"] == pytest.approx(30)
    assert len(charts(RACE, [SHORT_RUN], tmp_path)) == len(list(tmp_path.glob("*.png"))) == 2


@pytest.mark.parametrize(
    ("ends", "best"),
    [
        ([(1, 0.5), (1, 0.6), (1, float("nan"))], 1),
        ([(1, 0.9), (1, 0.5), (0.5, 0.7)], 2),
    ],
)
def test_the_first_or_else_the_most_accurate_setting_enters_the_race(ends, best):
    runs = [made_up(TUNING, (*e, 1), policy=s.name) for s, e in zip(SETTINGS, ends, strict=True)]
    _, rounds = race.second_entries(RACE, [7], runs)
    assert pickle.loads(pickle.dumps(rounds)) == Entry(RACE, ROUNDS, 7, SETTINGS[best])


def test_our_side_goes_on_until_it_has_passed_the_short_turns():
    (ours,) = race.second_entries(RACE, [7], [made_up(SHORT, (3, 0.85, 30))])
    assert ours.race.accuracy == 0.85


def test_each_car_holds_mostly_its_own_class_and_the_pool_holds_all(small):
    task = small.workload.fleet_task(1).task
    shares = [task.images(node) for node in small.scenario().learning.nodes(10, 1)]
    pool = task.images(Node(id="pool", labels={"index": "0", "of": "1"}))

    assert [(len(s), int((s.labels == i).sum())) for i, s in enumerate(shares)] == [(100, 80)] * 10
    held = torch.cat([share.pixels for share in shares]).unique(dim=0)
    assert len(held) == 1000
    assert torch.equal(held, pool.pixels.unique(dim=0))


def test_the_baselines_drive_the_simulators_trips(small, tmp_path):
    fleet = SimulatedFleet(small.scenario(), 7, tmp_path, is_checked=False)
    assert [vehicle.trips for vehicle in fleet.vehicles] == small.trips(7)


def test_a_trip_allows_75_steps_or_two_minutes():
    assert [RACE.turn_steps(seconds) for seconds in (0.5, 1.6, 2.0)] == [75, 75, 60]


@pytest.mark.slow
@pytest.mark.parametrize("setting", [Setting(0.5, 3), Setting(0.8, buffer_updates=2)])
def test_rounds_use_their_cpu_limit_and_count_dense_transfers(small, setting):
    rounds = OnlineRounds(small, 7, setting)
    *_, last = rounds.marks()
    transfers = round(10 * 1e6 * last["megabytes"] / rounds.model.vector.nbytes)

    assert rounds.steps == [2 * 8] * 10
    # The updates that begin from the installed version need no download.
    assert transfers == 2 * 20 * setting.rounds_a_trip - (setting.buffer_updates or 1)
    assert last["cpu_minutes"] == pytest.approx(16 * np.geomspace(0.5, 2, 10).mean() / 60)
    assert not setting.buffer_updates or rounds.model.version == 10


def test_a_car_whose_transfer_outlasts_its_trip_stays_out(small, monkeypatch):
    monkeypatch.setitem(VEHICLES, "rate_bits_per_second", (10.0, 10.0))
    *_, last = OnlineRounds(small, 7, Setting(0.5)).marks()
    assert (last["trips"], last["megabytes"], last["cpu_minutes"]) == (2, 0, 0)


@pytest.mark.slow
def test_turns_are_scored_every_two_hours_with_their_trips_bytes_and_cpu_time(small):
    curve = race.run_entry(Entry(small, SHORT, 7))["curve"]
    starts = [trip.start for trips in small.trips(7) for trip in trips]

    assert [mark["day"] for mark in curve] == [hour / 24 for hour in range(0, 25, 2)]
    assert [m["trips"] for m in curve] == [
        sum(start <= 86_400 * m["day"] for start in starts) / 10 for m in curve
    ]
    assert curve[0]["megabytes"] == 0 < curve[-1]["megabytes"]
    assert curve[0]["cpu_minutes"] == 0 < curve[-1]["cpu_minutes"]


@pytest.mark.parametrize(("side", "setting"), [(OURS, None), (ROUNDS, SETTINGS[0])])
def test_a_run_ends_at_its_accuracy(small, side, setting):
    run = race.run_entry(Entry(replace(small, accuracy=0.0), side, 7, setting))
    assert [mark["day"] for mark in run["curve"]] == [0]
