"""A trial's verdict on errors as vehicles report them: correlated, negative, zero or undefined."""

import math
from types import SimpleNamespace

import numpy as np
import pytest

from hetertrain_core.releases.canary.canary_period import CanaryPeriod
from hetertrain_core.releases.release import UNCHECKED, WatchRule

RECOMMENDED = "m <= 1.05 * current for 2h"


def lived(values):
    trial = CanaryPeriod()
    for value in values:
        trial.add({"m": float(value)}, "m")
        trial.pass_time(1.0)
    return trial


def verdict(rule, before, values):
    """Return a lone vehicle's first verdict, or else its last judgement, and the time."""
    trial, manifest = CanaryPeriod(), SimpleNamespace(watch=rule, reports=20)
    for value in values:
        trial.add({"m": float(value)}, "m")
        trial.pass_time(1.0)
        if trial.is_good is False:
            return trial, trial.seconds
        if (found := trial.judge(manifest, before, is_alone=True)).is_good is not None:
            break
    return found, trial.seconds


@pytest.fixture(scope="module")
def errors():
    """An hour of errors whose residual forgets its past in about 20 seconds."""
    noise = np.random.default_rng(1).normal(size=3600)
    return np.abs(np.convolve(noise, 0.95 ** np.arange(100), "same"))


@pytest.mark.parametrize("has_history", [True, False])
def test_correlated_errors_end_no_good_trial_early_and_every_bad_one(errors, has_history):
    before = lived(errors) if has_history else CanaryPeriod()
    rule = RECOMMENDED if has_history else f"m <= {1.05 * errors.mean()} for 2h"
    drives = [np.roll(errors, -start) for start in range(0, 3600, 120)]
    assert {verdict(rule, before, each[:150])[0].is_good for each in drives} == {None}
    assert {verdict(rule, before, 4 * each[:600])[0].is_good for each in drives[::5]} == {False}


def test_ten_times_the_error_is_rolled_back_within_two_minutes(errors):
    found, seconds = verdict(RECOMMENDED, lived(errors), 10 * errors)
    assert (found.is_good, seconds < 120) == (False, True)


def test_a_collapsed_accuracy_is_rolled_back_early():
    draw = np.random.default_rng(2).random
    found, _ = verdict("m >= 0.95 * current for 2h", lived(draw(3600) < 0.95), draw(600) < 0.5)
    assert found.is_good is False


def test_one_spike_ends_no_trial_early():
    found, _ = verdict(RECOMMENDED, lived([1.0] * 100), [1000.0] + [1.0] * 100)
    assert found.is_good is None


@pytest.mark.parametrize(
    ("rule", "good", "bad"),
    [("m <= 1.05 * current for 30s", -1.91, -1.89), ("m >= 0.95 * current for 30s", -2.09, -2.11)],
)
def test_a_margin_of_five_percent_holds_for_a_negative_metric(rule, good, bad):
    before = lived([-2.0] * 50)
    assert verdict(rule, before, [good] * 30)[0].is_good is True
    assert verdict(rule, before, [bad] * 30)[0].is_good is False
    passed = lived([-2.0] * 50)
    passed.is_good = True
    passed.fix_baseline(WatchRule.parse(rule), before)
    assert not passed.window(WatchRule.parse(rule)).breaks(rule.split()[1])


@pytest.mark.parametrize(("misses", "is_good"), [(0, True), (1, True), (3, True), (5, False)])
def test_a_baseline_of_zero_allows_three_misses(misses, is_good):
    values = [1.0] * misses + [0.0] * (60 - misses)
    assert verdict("m <= 1.05 * current for 60s", lived([0] * 100), values)[0].is_good is is_good


def test_a_fixed_limit_of_zero_allows_none():
    assert verdict("m <= 0 for 60s", CanaryPeriod(), [1.0] + [0.0] * 59)[0].is_good is False


@pytest.mark.parametrize(
    ("period", "is_good", "seconds"), [(25, True, 100), (5, False, 100), (1, False, 3)]
)
def test_undefined_reports_are_left_out_up_to_a_tenth(period, is_good, seconds):
    values = [0.9 if index % period else math.nan for index in range(100)]
    found, at = verdict("m >= 0.7 for 100s", CanaryPeriod(), values)
    assert (found.is_good, at) == (is_good, seconds)
    assert is_good or "NaN or infinite in" in found.why


def test_a_trial_without_a_baseline_says_so_from_its_first_report():
    assert UNCHECKED in verdict(RECOMMENDED, CanaryPeriod(), [1.0])[0].why
