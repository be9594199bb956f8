"""How many wrong answers does a classifier's calibration save, and when does it add some?

Each of 30 cars passes its model's logits through the ``ClassCalibration`` that vehicles use. An
answer is counted before its truth is learnt. The first three cases have targets, and the others
vary which classes a car meets, and which truths it gets when.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain._inference.calibration.class_calibration import ClassCalibration
from hetertrain_bench.harness import Bench, Results, Target, missed
from hetertrain_bench.learning.month import calibration_data as data
from hetertrain_bench.learning.month.calibration_data import ROWS, Labels, Rows, skewed
from hetertrain_core.base.errors import TaskError

SEEDS = (11, 12, 13)
QUICK_CARS, QUICK_STEPS = 3, 200
NEW_CLASS = 6
"""Shirts, which the model recognises least well."""
Rng = np.random.Generator


class Case(NamedTuple):
    """What a car meets, and what it learns."""

    labels: Callable[[Rng], Labels] | None
    """Draws a car's classes in order; None for Synthetic(1, 1)."""
    classes: int = 0
    """The number of Gaussian classes, or 0 for the clothing images."""
    delay: int = 0
    """The number of further predictions before a truth arrives."""
    is_told: Callable[[int, int, bool], bool] = lambda _row, _truth, _is_wrong: True
    """Whether an answer gets its truth."""
    counted: Callable[[Labels], NDArray[np.intp]] = lambda labels: np.arange(len(labels))
    """The rows whose errors count."""


def _skewed(rng: Rng) -> Labels:
    return skewed(rng, ROWS)


def _equal(rng: Rng, classes: int = 10) -> Labels:
    return rng.integers(classes, size=ROWS)


def _runs(rng: Rng) -> Labels:
    return np.repeat(_equal(rng), 10)[:ROWS]


def _with_new_class(rng: Rng) -> Labels:
    """The class is absent at first, and then makes up a fifth."""
    labels = (skewed(rng, 2 * ROWS, 9) + NEW_CLASS + 1) % 10
    return np.where((np.arange(2 * ROWS) >= ROWS) & (rng.random(2 * ROWS) < 0.2), NEW_CLASS, labels)


def _new_rows(chosen: slice) -> Callable[[Labels], NDArray[np.intp]]:
    return lambda labels: np.flatnonzero(labels == NEW_CLASS)[chosen]


CASES = {
    "skewed": Case(_skewed),
    "equal": Case(_equal),
    "synthetic": Case(None),
    "skewed, first 40": Case(lambda rng: skewed(rng, 40)),
    "equal, first 40": Case(lambda rng: _equal(rng)[:40]),
    "skewed, truths 50 late": Case(_skewed, delay=50),
    "skewed, one truth in five": Case(_skewed, is_told=lambda row, *_: row % 5 == 0),
    "equal, runs of 10": Case(_runs),
    "equal, runs of 10, truths 10 late": Case(_runs, delay=10),
    "equal, truths for mistakes": Case(_equal, is_told=lambda _row, _truth, is_wrong: is_wrong),
    "equal, truths for mistakes and a fifth": Case(
        _equal, is_told=lambda row, _truth, is_wrong: is_wrong or row % 5 == 0
    ),
    "equal, truths for 3 classes": Case(_equal, is_told=lambda _row, truth, _: truth < 3),
    "other skew after a change": Case(
        lambda rng: np.r_[_skewed(rng), _skewed(rng)], counted=lambda _: ROWS + np.arange(ROWS)
    ),
    "equal after a change": Case(
        lambda rng: np.r_[_skewed(rng), _equal(rng)], counted=lambda _: ROWS + np.arange(ROWS)
    ),
    "new class, its first 5": Case(_with_new_class, counted=_new_rows(slice(5))),
    "new class, its later ones": Case(_with_new_class, counted=_new_rows(slice(5, None))),
    "2 classes, skewed": Case(lambda rng: skewed(rng, ROWS, 2), 2),
    "2 classes, equal": Case(lambda rng: _equal(rng, 2), 2),
    "1,000 classes, skewed": Case(lambda rng: skewed(rng, ROWS, 1000), 1000),
    "1,000 classes, equal": Case(lambda rng: _equal(rng, 1000), 1000),
}
TARGETS = {"skewed": 0.70, "equal": 1.02, "synthetic": 1.02}
"""The most errors with calibration, as a share of the release's."""


def measure(bench: Bench) -> Results:
    """Return a row for each case and seed under ``class_calibration``, and the missed targets under
    ``failures``. Without Fashion-MNIST, ``class_calibration`` says so instead.
    """
    rows, failures = [], list[Results]()
    steps, cars = bench.choose(data.STEPS, QUICK_STEPS), bench.choose(data.CARS, QUICK_CARS)
    for seed in bench.choose_seeds(SEEDS):
        try:
            clothing = data.clothing(seed, steps)
        except TaskError as error:
            return {"class_calibration": f"left out: {error}", "failures": []}
        for name in bench.choose(list(CASES), list(TARGETS)):
            case, rng = CASES[name], np.random.default_rng((seed, 1))
            if case.labels is None:
                fleet = data.synthetic(seed, steps)[:cars]
            else:
                fleet = [_car(case.labels(rng), case.classes, clothing, rng) for _ in range(cars)]
            rows.append(row := {"case": name, "seed": seed} | _figures(case, fleet))
            if name in TARGETS and not bench.is_quick:
                target = {"errors_ratio": Target(at_most=TARGETS[name])}
                failures += missed(row, target, f"calibration, {name}, seed {seed}")
    return {"class_calibration": rows, "failures": failures}


def answers(case: Case, car: Rows) -> Labels:
    """Return the classes that a car shows. It passes each truth alone, and no ``correction``."""
    calibration, shown = ClassCalibration("benchmark", None), np.empty_like(car.labels)
    for row, logits in enumerate(car.logits):
        shown[row] = calibration.apply(logits).argmax()
        if (due := row - case.delay) >= 0:
            truth = car.labels[due]
            if case.is_told(due, truth, shown[due] != truth):
                calibration.learn(car.logits[due], truth)
    return shown


def _car(labels: Labels, classes: int, clothing: Rows, rng: Rng) -> Rows:
    return data.gaussian(labels, classes, rng) if classes else clothing.draw(labels, rng)


def _figures(case: Case, fleet: list[Rows]) -> Results:
    wrong = [
        (np.stack([car.logits.argmax(1), answers(case, car)]) != car.labels)[
            :, case.counted(car.labels)
        ]
        for car in fleet
    ]
    before, after = np.hstack(wrong).mean(axis=1).tolist()
    added = [int(each[1].sum() - each[0].sum()) for each in wrong]
    return {
        "error": before,
        "error_calibrated": after,
        "errors_ratio": after / before if before else None,
        "cars_worse": sum(each > 0 for each in added),
        "errors_added_worst_car": max(added),
    }
