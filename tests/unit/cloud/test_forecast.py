"""The forecast follows the rules of pacing, and ``job create`` prints it."""

from __future__ import annotations

import argparse
from dataclasses import astuple, replace
from types import SimpleNamespace

import numpy as np
import pytest

from hetertrain._arrays import save_initial
from hetertrain_cloud.client.parsing import parse
from hetertrain_cloud.forecast.activity import Workload
from hetertrain_cloud.forecast.costs import estimate, rounded
from hetertrain_cloud.forecast.schedule import UsageSchedule
from hetertrain_cloud.operator.jobs.job_requests import create_job
from hetertrain_cloud.operator.jobs.traffic import traffic_lines
from hetertrain_cloud.schemas.jobs import JobShown
from hetertrain_cloud.schemas.options.job_options import JobOptions
from tests.support.cloud.clients import stub_client

RESNET = 11_200_000


def days_of(vehicles, minutes=40, days=4, options=(), **given):
    schedule, options = UsageSchedule(minutes_a_day=minutes), JobOptions(**dict(options))
    work = Workload(vehicles=vehicles, size=1000, schedule=schedule, options=options, **given)
    return estimate(work).days[:days]


@pytest.mark.parametrize(("vehicles", "least", "most"), [(10, 1.3, 2), (300, 1.3, 2)])
def test_a_fleet_that_is_apart_takes_turns_daily_at_any_size(vehicles, least, most):
    days = days_of(vehicles, days=8)
    assert least < np.mean([day.turns for day in days]) < most
    assert [day.online_seconds for day in days] == pytest.approx([2400] * 8)
    assert not any(day.continuous_seconds for day in days)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "evaluates"), [(5000, False), (RESNET, True)])
def test_no_vehicle_pays_a_tenth_more_than_in_a_smaller_fleet(size, evaluates):
    options, fleets = JobOptions(evaluate_on_nodes=evaluates), (30, 300, 2000, 100_000)
    found = [estimate(Workload(vehicles=n, size=size, options=options)) for n in fleets]
    months = np.array([astuple(c.first_megabytes) + astuple(c.later_megabytes) for c in found])
    assert (months <= 1.1 * np.minimum.accumulate(months)).all()


def test_a_large_fleet_on_a_plateau_shares_few_turns_and_evaluations():
    plain, evaluated = (
        days_of(3000, days=30, first_examples=1000, options={"evaluate_on_nodes": each})[-1]
        for each in (False, True)
    )
    assert 0 < 3000 * plain.turns < 5
    assert plain.num_bytes < evaluated.num_bytes < 1.05 * plain.num_bytes


@pytest.mark.parametrize(
    ("minutes", "megabytes", "text"),
    [
        (40, 200, "beginning on day 1"),
        (900, 200, "beginning on day 1"),
        (40, 700, "only near the top"),
        (40, 9000, "not expected"),
    ],
)
def test_a_jobs_budget_bounds_the_range_and_says_when_it_binds(minutes, megabytes, text):
    options = JobOptions(megabytes_per_month=megabytes, evaluate_on_nodes=megabytes == 200)
    schedule = UsageSchedule(minutes_a_day=minutes)
    costs = estimate(Workload(vehicles=12, size=RESNET, schedule=schedule, options=options))
    assert 100 < max(costs.first_megabytes.high, costs.later_megabytes.high) <= megabytes
    assert text in costs.budget_text
    assert not costs.trains_continuously


def test_a_fleet_that_is_together_rests_until_its_data_has_grown():
    fixed, growing = (days_of(8, 700, examples=300, first_examples=n) for n in (300, 10))
    assert [day.continuous_seconds > 0 for day in fixed] == [True, False, False, False]
    assert all(day.continuous_seconds > 0 for day in growing[:3])


def test_only_a_cohort_of_a_large_fleet_trains_at_a_time():
    (day,) = days_of(100_000, 900, days=1)
    assert 100_000 * day.continuous_seconds == pytest.approx(64 * 16 * 3600, rel=0.25)


@pytest.mark.parametrize("options", [{"pacing": "fixed"}, {"policy": "fedbuff"}])
def test_without_turns_a_vehicle_trains_whenever_it_is_on(options):
    assert days_of(10, options=options)[0].continuous_seconds == pytest.approx(2400)


def test_a_turn_ends_after_two_minutes():
    day = days_of(10, step_seconds=30, examples=9000, first_examples=9000)[0]
    assert day.turn_steps == pytest.approx(4 * day.turns)


@pytest.mark.parametrize(
    ("options", "steps"),
    [
        ({}, (8, 32, 60)),
        ({"pace_steps": 5}, (5, 5, 5)),
        ({"policy": "fedbuff", "pacing": "adaptive"}, None),
    ],
    ids=str,
)
def test_a_turn_on_few_examples_is_priced_as_long_as_its_loss_may_make_it(options, steps):
    day = days_of(10, options=options, examples=24, first_examples=24)[0]
    found = [
        each / day.turns for each in (day.least_turn_steps, day.turn_steps, day.most_turn_steps)
    ]
    assert found == pytest.approx(steps or [found[0]] * 3)


def test_a_fleet_that_trains_continuously_is_told_the_cost_and_its_bounds():
    apart = Workload(vehicles=3, size=65_000, schedule=UsageSchedule(never_together=True))
    turns, fixed = estimate(apart), estimate(replace(apart, options=JobOptions(pacing="fixed")))

    assert (turns.trains_continuously, fixed.trains_continuously) == (False, True)
    assert fixed.first_megabytes.likely > 20 * fixed.continuous_megabytes_per_hour
    assert turns.first_megabytes.low < turns.first_megabytes.likely < turns.first_megabytes.high
    assert fixed.cpu_minutes.high == pytest.approx(40)
    assert "megabytes_per_month" in fixed.budget_text


def test_job_create_prints_the_estimate_for_the_enrolled_fleet(tmp_path, capsys):
    save_initial({"w": np.zeros((100, 650), np.float32)}, tmp_path / "model")
    cloud = SimpleNamespace(upload=str, post=lambda _, body: body | {"vehicles_eligible": 5})
    given = dict.fromkeys(("file", "priority", "task", "start")) | {"name": "a", "parameters": {}}

    create_job(stub_client(cloud), argparse.Namespace(**given, initial_model=tmp_path / "model"))

    assert estimate(Workload(vehicles=5, size=65_000)).traffic_text in capsys.readouterr().err


@pytest.mark.parametrize(
    ("specification", "vehicles", "size", "reason"),
    [
        ({}, 0, 10, "until vehicles are enrolled"),
        ({}, 5, None, "without --task"),
        ({"megabytes_per_month": 1}, 5, RESNET, "is too low"),
        ({"privacy": {}}, 5, 10, "private job"),
        ({"policy": "of a newer cloud"}, 5, 10, "does not know"),
    ],
)
def test_job_create_says_why_it_has_no_estimate(specification, vehicles, size, reason):
    (line,) = traffic_lines(
        parse(JobShown, {"specification": specification, "vehicles_eligible": vehicles}), size
    )
    assert reason in line


def test_a_job_that_ends_at_a_version_gets_the_same_estimate():
    endless, limited = (
        traffic_lines(parse(JobShown, {"specification": each, "vehicles_eligible": 2}), 10)
        for each in ({}, {"max_versions": 20})
    )
    assert limited[0].startswith(endless[0])
    assert ("version 20" in limited[0], limited[1]) == (True, endless[1])


def test_projected_figures_have_two_digits():
    values = (0, 0.000_012_34, 1.04, 9.99, 123_456)
    assert list(map(rounded, values)) == ["0", "0.000012", "1", "10", "120,000"]


def test_the_first_month_counts_the_package():
    month, _ = traffic_lines(
        parse(JobShown, {"specification": {}, "vehicles_eligible": 2}), 10, 900_000_000
    )
    assert "900 MB" in month
