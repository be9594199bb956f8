"""A classifier's offsets: when they are applied, what form they keep, and what they survive."""

import math
import time

import numpy as np
import pytest

from hetertrain._inference.calibration import class_calibration
from hetertrain._inference.calibration.class_calibration import ClassCalibration
from hetertrain._inference.calibration.regression import Calibration
from hetertrain_core.base.errors import StoreError, TrainError

SKEWED = [0.8, 0.2, 0, 0, 0]
CLOSE = np.array([-0.1, -2, 0.1, -2, -2])
"""The release just prefers class 2, which the skewed car never meets."""


@pytest.fixture
def path(tmp_path):
    return tmp_path / "calibration"


def meet(shares, num=200, seed=0):
    """Return the best logits for equally likely classes, and labels with other shares."""
    rng = np.random.default_rng(seed)
    labels = rng.choice(len(shares), num, p=shares)
    return 2 * (rng.normal(size=(num, len(shares))) + 2 * np.eye(len(shares))[labels]) - 2, labels


def drive(calibration, outputs, labels, is_told=lambda *_: True):
    """Return what ``apply`` has made of each output, before its truth was learnt."""
    shown = []
    for output, label in zip(outputs, labels, strict=True):
        shown.append(calibration.apply(output))
        if is_told(label, np.argmax(shown[-1])):
            calibration.learn(output, label)
    return np.array(shown)


def adapted(path=None, release="a"):
    drive(calibration := ClassCalibration(release, path), *meet(SKEWED, 100))
    assert calibration.apply(CLOSE).argmax() == 0
    return calibration


def errors_ratio(shown, logits, labels):
    return (shown.argmax(1) != labels).sum() / (logits.argmax(1) != labels).sum()


def softmax(logits):
    return np.exp(logits) / np.exp(logits).sum(-1, keepdims=True)


def test_every_form_of_output_gets_the_same_correction_and_keeps_its_form():
    logits, labels = meet(SKEWED)
    plain, logs, shares = (
        drive(ClassCalibration("a", None), each, labels)
        for each in (logits, np.log(softmax(logits)), softmax(logits).astype(np.float32))
    )
    assert errors_ratio(plain, logits, labels) < 0.5
    assert softmax(plain) == pytest.approx(shares, abs=1e-4)
    assert np.exp(logs) == pytest.approx(shares, abs=1e-4)
    assert shares.dtype == np.float32
    quantised = drive(ClassCalibration("a", None), (softmax(logits) * 255).round() / 255, labels)
    assert errors_ratio(quantised, logits, labels) < 0.5


def test_a_single_score_is_the_logit_or_the_probability_of_class_one():
    logits, labels = meet([0.97, 0.03], 400)
    logit = (logits[:, 1] - logits[:, 0]).tolist()
    shown = drive(ClassCalibration("a", None), logit, labels == 1)
    shares = drive(ClassCalibration("a", None), softmax(logits)[:, 1:], labels)
    assert ((shown > 0) != labels).sum() < 0.6 * (logits.argmax(1) != labels).sum()
    assert 1 / (1 + np.exp(-shown[50:])) == pytest.approx(shares[50:, 0], abs=0.02)


@pytest.mark.parametrize("form", [lambda z: 100 * softmax(z), lambda z: 1 / (1 + np.exp(-z - 4))])
def test_percentages_and_independent_sigmoids_are_left_alone(form):
    logits, labels = meet(SKEWED)
    shown = drive(calibration := ClassCalibration("a", None), form(logits), labels)
    assert (shown == form(logits)).all()
    assert "neither logits nor probabilities" in calibration.correction.reason


@pytest.mark.parametrize(
    ("classes", "is_told", "reason"),
    [
        (5, lambda *_: True, "not lowered"),
        (5, lambda label, shown: label != shown, "not lowered|only for its mistakes"),
        (5, lambda label, _: label < 2, "get a truth"),
        (100, lambda label, _: label < 30, "get a truth"),
    ],
)
def test_equal_classes_lose_next_to_nothing_whichever_truths_arrive(classes, is_told, reason):
    logits, labels = meet([1 / classes] * classes, 1000)
    logits += (classes > 5) * 3 * np.eye(classes)[labels]
    shown = drive(calibration := ClassCalibration("a", None), logits, labels, is_told)
    assert errors_ratio(shown, logits, labels) < 1.03
    assert any(each in calibration.correction.reason for each in reason.split("|"))


def test_truths_that_come_only_for_mistakes_are_not_believed():
    drive(
        calibration := ClassCalibration("a", None), *meet(SKEWED), lambda true, shown: true != shown
    )
    assert not calibration.correction.is_applied
    assert "mistakes" in calibration.correction.reason


def test_a_class_that_the_car_never_met_stays_reachable_and_recovers():
    drive(calibration := ClassCalibration("a", None), *meet([1, 0, 0, 0, 0], 1000))
    assert calibration.correction.is_applied
    assert calibration.apply(np.log([0.017, 1e-9, 0.983, 1e-9, 1e-9])).argmax() == 2
    logits, labels = meet([0.5, 0, 0.5, 0, 0], 100)
    assert errors_ratio(drive(calibration, logits, labels), logits, labels) < 1


def test_pairs_are_tested_with_offsets_that_have_not_seen_them_or_their_batch():
    (calibration := ClassCalibration("a", None)).learn(*meet(SKEWED))
    assert (calibration.correction.pairs, calibration.correction.is_applied) == (200, False)
    calibration.learn(*meet(SKEWED, seed=1))
    then = calibration.correction
    assert then.is_applied
    calibration.learn(*meet(SKEWED, seed=2), then._replace(offsets=-then.offsets))
    assert (calibration.correction.is_applied, calibration.correction.gain < 0) == (False, True)


def test_answers_without_truths_reach_a_process_that_only_learns(path):
    learner = adapted(path)
    ClassCalibration("a", path).apply(meet([0, 0, 0, 0, 1], 100)[0])
    assert "get a truth" in learner.correction.reason


def test_unusable_values_are_left_out_and_left_alone():
    before = (calibration := adapted()).correction
    for truth in (-1, 5, 0.5, math.nan):
        calibration.learn(CLOSE, truth)
    calibration.learn([], [])
    broken = np.array([[math.nan, 0, 1, 0, 0], [math.inf, 0, 1, 0, 0], [-math.inf] * 5])
    calibration.learn(broken, [0, 0, 0])
    assert calibration.correction.pairs == before.pairs
    for other in (broken, CLOSE[:4], np.int8([1, 0, 2, 0, 0]), np.ones((2, 2, 5))):
        np.testing.assert_array_equal(calibration.apply(other), other)
    assert calibration.apply([-math.inf, 0.0, 0.1, -2, -2]).argmax() == 1


@pytest.mark.parametrize(
    ("predicted", "actual", "problem"),
    [
        (CLOSE, np.eye(5)[0], "no one-hot truth"),
        (CLOSE, "truck", "must be class indices"),
        (np.int8([1, 2]), 0, "dequantise"),
        (np.zeros((3, 4, 4)), np.zeros((4, 4)), r"not \(3, 4, 4\)"),
        (np.zeros(5000), 0, "4,096 classes"),
        ([[1.0], [1.0, 2.0]], [0, 1], "not an array"),
    ],
)
def test_bad_input_is_named(predicted, actual, problem):
    with pytest.raises(TrainError, match=problem):
        ClassCalibration("a", None).learn(predicted, actual)


def test_a_failing_disk_and_the_wrong_kind_of_calibration_are_named(path):
    with pytest.raises(StoreError, match="cannot save the calibration"):
        ClassCalibration("a", path / "gone").learn(CLOSE, 0)
    with pytest.raises(TrainError, match=r"calibration\(classes=True\)"):
        Calibration("a", path).learn(CLOSE, 0)


def test_a_power_cut_in_any_write_keeps_what_had_reached_the_disk(path, monkeypatch):
    calibration, now = adapted(path), time.time()
    for seconds in (20, 21, 22, 40, 60, 61):
        monkeypatch.setattr(class_calibration.time, "time", lambda s=seconds: now + s)
        old = path.read_bytes()
        calibration.learn(CLOSE, 0)
        new, pairs = path.read_bytes(), calibration.correction.pairs
        if seconds % 20 == 0:
            synced, durable = new, pairs
        if seconds == 20:
            continue
        # Whatever has changed since the last fsync may be damaged.
        kept, least = (old, pairs - 3) if seconds % 20 == 0 else (synced, durable)
        is_same = np.frombuffer(kept, np.uint8) == np.frombuffer(new, np.uint8)
        (torn := path.with_name("torn")).write_bytes(np.where(is_same, [*new], 7).astype(np.uint8))
        later = ClassCalibration("a", torn)
        assert least <= later.correction.pairs < pairs
        assert later.apply(CLOSE).argmax() == 0


def test_each_release_has_its_own_and_the_previous_one_finds_it_again(path):
    adapted(path, "oldest"), adapted(path, "old")
    new = ClassCalibration("new", path)
    assert new.apply(CLOSE) is CLOSE
    drive(new, *meet([0, 0, 0.1, 0, 0, 0.9]))
    found = [ClassCalibration(name, path).correction for name in ("oldest", "old", "new")]
    assert [(each.pairs, len(each.offsets)) for each in found] == [(0, 0), (100, 5), (200, 6)]


def test_it_shares_its_file_with_a_regression_and_ends_when_that_is_emptied(path):
    (regression := Calibration("a", path)).learn(np.arange(600), np.arange(600) + 1)
    calibration = adapted(path)
    regression.learn(np.arange(600), np.arange(600) + 1)
    assert (regression.correction.pairs, calibration.correction.pairs) == (512, 100)
    path.write_bytes(b"")
    assert (calibration.apply(CLOSE) is CLOSE, path.read_bytes()) == (True, b"")


def test_it_lapses_without_new_truths(path, monkeypatch):
    calibration, later = adapted(path), time.time() + 31 * 86_400
    monkeypatch.setattr(class_calibration.time, "time", lambda: later)
    assert ClassCalibration("a", path).apply(CLOSE) is calibration.apply(CLOSE) is CLOSE
    calibration.learn(CLOSE, 0)
    assert calibration.correction.is_applied
