"""A vehicle's recent window, and the fleet's judgement of the windows."""

import math

import pytest

from hetertrain_core.releases.canary.canary_period import CanaryPeriod
from hetertrain_core.releases.canary.production_error import (
    WINDOW_SECONDS,
    Window,
    judge_production,
)
from hetertrain_core.releases.release import WatchRule

FIXED = WatchRule.parse("error <= 0.2 for 2h")
RELATIVE = WatchRule.parse("error <= 1.1 * current for 2h")
WINDOW_MINUTES = int(WINDOW_SECONDS / 60)


def drive(trial, minutes, error):
    for _ in range(minutes):
        trial.add({"error": error}, "error")
        trial.pass_time(60.0)
    return trial


def judge(*values, sign="<=", limit=1.0, noise=0.02, was_decayed=False, num_vehicles=None):
    windows = {f"car-{i}": Window(1, value, noise, limit) for i, value in enumerate(values)}
    num_vehicles = num_vehicles or len(values)
    return judge_production(windows, sign, num_vehicles=num_vehicles, was_decayed=was_decayed)


def test_the_window_forgets_a_long_good_past_and_survives_a_restart():
    trial = drive(CanaryPeriod(is_good=True), 5000, 0.1)
    assert trial.window(FIXED).value == pytest.approx(0.1)
    trial = CanaryPeriod.model_validate_json(drive(trial, 70, 1.0).model_dump_json())
    window = drive(trial, 70, 1.0).window(FIXED)
    assert (window.value, window.limit) == (pytest.approx(1.0), 0.2)
    assert trial.means["error"].value < 0.2, "the lifetime mean would still pass"


def test_a_window_moves_only_with_reports():
    trial = drive(CanaryPeriod(is_good=True), 500, 0.1)
    trial.pass_time(3600.0)
    before = trial.window(FIXED)
    trial.pass_time(1e6)
    assert trial.window(FIXED) == before


def test_there_is_no_window_before_the_pass():
    assert drive(CanaryPeriod(), 500, 0.1).window(FIXED) is None


@pytest.mark.parametrize("error", [math.nan, math.inf, 1e200])
def test_over_a_tenth_of_reports_that_are_not_finite_spoil_a_window_until_they_have_passed(error):
    trial = drive(drive(drive(CanaryPeriod(is_good=True), 500, 0.1), 10, error), 30, 0.1)
    assert trial.window(FIXED).value == pytest.approx(0.1)
    drive(drive(trial, 5, error), 30, 0.1)
    assert Window.from_bytes(trial.window(FIXED).to_bytes()).breaks("<=")
    assert not drive(trial, WINDOW_MINUTES, 0.1).window(FIXED).breaks("<=")


def test_a_successor_in_winter_is_not_held_to_the_summers_mean():
    before = drive(drive(CanaryPeriod(is_good=True), 5000, 0.1), 200, 0.5)
    trial = CanaryPeriod(is_good=True)
    trial.fix_baseline(RELATIVE, before)
    assert drive(trial, 300, 0.5).window(RELATIVE).limit == pytest.approx(0.55)


def test_a_good_successor_does_not_inherit_the_limit_of_a_decayed_release():
    before, trial = drive(CanaryPeriod(is_good=True), 500, 5.0), CanaryPeriod(is_good=True)
    for error in (0.1, 0.1, 0.1, 0.3, 0.3):
        drive(trial, 200, error).fix_baseline(RELATIVE, before)
    window = trial.window(RELATIVE)
    assert (window.limit, window.breaks("<=")) == (pytest.approx(0.11, rel=0.1), True)


def test_a_vehicle_whose_baseline_is_broken_too_is_named():
    windows = {f"car-{i}": Window(1, v, 0.01, 1.1 * v) for i, v in enumerate((55.0, 1.0, 0.8))}
    assert judge_production(windows, "<=", num_vehicles=3, was_decayed=False).outliers == ("car-0",)


def test_a_first_release_is_its_own_baseline():
    trial = drive(CanaryPeriod(is_good=True), 200, 0.1)
    trial.fix_baseline(RELATIVE, CanaryPeriod())
    drive(trial, 200, 1.0).fix_baseline(RELATIVE, CanaryPeriod())
    assert trial.window(RELATIVE).limit == pytest.approx(0.11)


@pytest.mark.parametrize("packed", [None, b"", b"short"])
def test_too_few_bytes_are_no_window(packed):
    assert Window.from_bytes(packed) is None


def test_decay_needs_more_than_noise_and_clears_when_the_rule_holds():
    assert judge(1.5, 1.6, 1.4).is_decayed
    near = judge(1.01, 1.02, 1.01)
    assert (near.breaks, near.is_decayed) == (True, False)
    assert judge(1.01, 1.02, 1.01, was_decayed=True).is_decayed
    assert not judge(0.9, 1.02, 0.95, was_decayed=True).is_decayed
    assert judge(0.5, 0.6, 0.55, sign=">=").is_decayed
    assert not judge(1.5, 1.6, 1.4, sign=">=").is_decayed


@pytest.mark.parametrize("broken", [50.0, 0.0, math.nan])
@pytest.mark.parametrize("others", [2, 3, 9])
def test_one_faulty_vehicle_is_named_and_neither_raises_nor_hides_decay(broken, others):
    for usual, is_decayed in ((0.8, False), (1.5, True)):
        verdict = judge(broken, *[usual] * others)
        assert (verdict.outliers, verdict.is_decayed) == (("car-0",), is_decayed)
        assert (verdict.error.value, verdict.error.vehicles) == (usual, others)


def test_one_window_decides_only_for_a_fleet_of_one():
    assert judge(9.0).is_decayed
    assert not judge(9.0, num_vehicles=5).is_decayed
    assert judge(0.1, num_vehicles=5, was_decayed=True).is_decayed
    assert not judge(9.0, 0.8).is_decayed


def test_a_fleet_of_values_that_are_not_finite_has_decayed():
    verdict = judge(math.nan, math.nan, 0.5)
    assert (verdict.is_decayed, verdict.error.value) == (True, None)


def test_the_first_vehicles_of_a_drifting_fleet_are_no_outliers():
    assert judge(0.8, 0.8, 0.8, 9.0, 9.0).outliers == ()


@pytest.mark.parametrize("broken", [50.0, math.nan])
def test_a_faulty_vehicle_stays_an_outlier_when_another_has_a_bad_week(broken):
    verdict = judge(broken, 0.98, 1.8, 1.01)
    assert (verdict.outliers, verdict.is_decayed) == (("car-0",), False)


def test_two_kinds_of_outlier_never_leave_one_vehicle_to_decide():
    figures = ((55.0, 60.0), (9.0, 1.0), (0.8, 1.0))
    windows = {f"car-{i}": Window(1, v, 0.01, limit) for i, (v, limit) in enumerate(figures)}
    verdict = judge_production(windows, "<=", num_vehicles=3, was_decayed=True)
    assert (verdict.outliers, verdict.error.vehicles) == (("car-0",), 2)
