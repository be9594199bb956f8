"""A vehicle's scale and offset: when they are applied, and what they survive."""

import math
import os
import time

import numpy as np
import pytest

from hetertrain._inference.calibration.regression import PAIR_BYTES, PAIRS_MAX, Calibration
from hetertrain_core.base.errors import StoreError, TrainError


@pytest.fixture
def path(tmp_path):
    return tmp_path / "calibration"


def drive(calibration, truth, trips=20, unit=1.0, seed=0):
    """Drive trips of ten minutes. Return the mean errors without and with the calibration."""
    rng, errors = np.random.default_rng(seed), []
    for _ in range(trips):
        predicted = rng.uniform(10, 50, 10)
        predicted, actual = unit * predicted, unit * (truth(predicted) + rng.normal(0, 1, 10))
        errors.append(abs([predicted, calibration.apply(predicted)] - actual).mean(axis=1))
        calibration.learn(predicted, actual)
    return np.mean(errors, axis=0) / unit


def thirsty(predicted):
    return 1.2 * predicted + 3


@pytest.mark.parametrize("unit", [1e-6, 1.0, 1e6])
def test_it_finds_scale_and_offset_in_any_unit(unit):
    before, after = drive(calibration := Calibration("a", None), thirsty, unit=unit)
    found = calibration.correction
    assert (found.scale, found.offset / unit) == pytest.approx((1.2, 3), rel=0.1)
    assert after < before / 3


def test_it_is_not_applied_before_later_pairs_have_tested_it():
    drive(calibration := Calibration("a", None), thirsty, trips=1)
    assert (calibration.correction.pairs, calibration.apply(30)) == (10, 30)


def test_a_model_that_fits_the_vehicle_loses_next_to_nothing():
    before, after = drive(Calibration("a", None), lambda predicted: predicted, trips=100)
    assert after < 1.01 * before


def test_it_is_left_out_once_it_hurts_and_returns_when_it_helps_again():
    drive(calibration := Calibration("a", None), thirsty)
    drive(calibration, lambda predicted: predicted - 5, trips=4)
    assert (calibration.apply(30), calibration.correction.gain < 0) == (30, True)
    drive(calibration, lambda predicted: predicted - 5, trips=50)
    assert calibration.apply(30) == pytest.approx(25, abs=0.5)


def test_a_late_truth_tests_the_correction_of_the_predictions_time():
    drive(calibration := Calibration("a", None), thirsty)
    then = calibration.correction._replace(offset=100)
    calibration.learn(np.arange(10, 50), thirsty(np.arange(10, 50)), then)
    assert not calibration.correction.is_applied


@pytest.mark.parametrize("pair", [(30, 1e30), (1e30, 39), (30, math.nan), (math.inf, 1), (1, 1e99)])
@pytest.mark.parametrize("trips_before", [0, 20])
def test_one_wild_value_does_not_spoil_it(pair, trips_before):
    calibration = Calibration("a", None)
    if trips_before:
        drive(calibration, thirsty, trips_before)
    calibration.learn(*pair)
    before, after = drive(calibration, thirsty)
    assert after < before / 2
    assert calibration.apply(30) == pytest.approx(39, abs=0.5)


def test_a_broken_sensor_is_not_followed():
    drive(calibration := Calibration("a", None), thirsty)
    calibration.learn(np.linspace(10, 50, 1000), np.zeros(1000))
    assert (calibration.apply(30), "stuck" in calibration.correction.reason) == (30, True)
    drive(calibration, thirsty, trips=3)
    assert calibration.apply(30) == pytest.approx(39, abs=0.5)
    drive(calibration, np.zeros_like, trips=60)
    assert (calibration.apply(30), "scale" in calibration.correction.reason) == (30, True)


def test_it_lapses_without_new_truths(path):
    drive(calibration := Calibration("a", path), thirsty)
    os.utime(path, (0, time.time() - 31 * 86_400))
    assert calibration.apply(30) == 30
    calibration.learn(30, 39)
    assert calibration.apply(30) == pytest.approx(39, abs=0.5)


def test_a_power_cut_loses_only_the_pairs_that_were_being_written(path):
    drive(calibration := Calibration("a", path), thirsty, trips=60)
    old = path.read_bytes()
    assert len(old) == PAIRS_MAX * PAIR_BYTES
    assert Calibration("a", path).correction == calibration.correction
    calibration.learn(30, 39)
    new, place = path.read_bytes(), 600 % PAIRS_MAX * PAIR_BYTES
    torn = [new[:cut] + old[cut:] for cut in range(place, place + PAIR_BYTES, 5)]
    for content in (*torn, new[: place + 7], new[:2048] + bytes(512) + new[2560:]):
        path.write_bytes(content)
        later = Calibration("a", path)
        assert later.apply(30) == pytest.approx(39, abs=0.5)
        later.learn(30, 39)


def test_each_release_has_its_own_and_finds_it_again_after_a_rollback(path):
    drive(Calibration("old", path), thirsty)
    assert Calibration("new", path).correction.pairs == 0
    drive(Calibration("new", path), lambda predicted: predicted - 5)
    found = [Calibration(name, path).apply(30) for name in ("old", "new")]
    assert found == pytest.approx([39, 25], abs=0.5)


def test_bad_input_and_a_failing_disk_are_named(path):
    with pytest.raises(TrainError, match="2 predicted and 1 actual"):
        Calibration("a", path).learn([1, 2], 3)
    with pytest.raises(TrainError, match="actual must be a number"):
        Calibration("a", path).learn(1, "warm")
    with pytest.raises(StoreError, match="cannot save the calibration"):
        Calibration("a", path / "gone").learn(1, 2)


def test_a_sensor_that_is_stuck_from_the_start_is_never_followed():
    calibration = Calibration("release", None)
    for predicted in np.linspace(90, 100, 15):
        calibration.learn(predicted, 40.0)
        assert not calibration.correction.is_applied
