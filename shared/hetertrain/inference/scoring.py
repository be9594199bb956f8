"""Computes the metrics of one prediction, and those of a report on several."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from hetertrain.errors import SettingsError
from hetertrain.inference.background import Warnings
from hetertrain.inference.interface import Arrays
from hetertrain.metrics import Metric, rmse
from hetertrain.ota.detections import COSTS, COUNTS, Detections, counts_of

Score = Mapping[str, Any]
"""Numbers or ``Metric`` objects by name."""
FROM_COUNTS = frozenset(COSTS)
ADVICE = "give hetertrain.runner a function as metrics"


def default_score(outputs: Arrays, truth: Any, watched: Collection[str], warn: Warnings) -> Score:
    """Compare the first output with the truth; raises ``SettingsError`` if they do not fit."""
    name, output = next(iter(outputs.items()))
    try:
        output, truth = np.squeeze(output), np.squeeze(np.asarray(truth))
        if truth.dtype.hasobject:  # As from pandas.
            truth = np.asarray(truth.tolist())
        if truth.dtype.hasobject or not truth.size:
            raise TypeError("it is not an array of numbers or strings")
        if (output.dtype.kind == "U") != (truth.dtype.kind == "U"):
            raise TypeError("only one of them has strings")
        return _score(output, truth, watched, warn)
    except (TypeError, ValueError) as error:
        raise SettingsError(
            f"the truth does not fit the output {name} ({error}): {ADVICE}"
        ) from error


def _score(output: Any, truth: Any, watched: Collection[str], warn: Warnings) -> Score:
    kinds = output.dtype.kind + truth.dtype.kind
    is_detector = "b" in kinds or not FROM_COUNTS.isdisjoint(watched)
    has_classes = is_detector or "accuracy" in watched
    if output.shape != truth.shape:
        for axis in (output.ndim - 1, *range(output.ndim)) if output.ndim else ():
            fits = output.shape[:axis] + output.shape[axis + 1 :] == truth.shape
            if fits and np.isin(truth, range(output.shape[axis])).all():
                return _classified(output.argmax(axis), truth, is_binary=output.shape[axis] == 2)
        raise ValueError(f"it has neither the shape {output.shape} nor a class for each row")
    if "U" in kinds:
        return _classified(output, truth, is_binary=False)
    score: dict[str, Any] = {}
    is_binary = has_classes and bool(np.isin(truth, (0, 1)).all())
    if kinds[0] == "f" and is_binary:
        if output.min() < 0 or output.max() > 1:
            warn(
                "threshold_assumed",
                f"the output is not a probability, but is thresholded at 0.5: {ADVICE}",
            )
        score |= _classified(output > 0.5, truth, is_binary=True)
    elif kinds[0] != "f":
        score |= _classified(output, truth, is_binary=is_binary and is_detector)
    errors = output.astype(np.float64) - truth
    score |= {"mae": float(np.abs(errors).mean()), "mse": float(np.square(errors).mean())}
    return score | ({"rmse": rmse(output, truth)} if "rmse" in watched else {})


def _classified(predicted: Any, truth: Any, *, is_binary: bool) -> Score:
    counts = counts_of(predicted, truth) if is_binary else {}
    return {"accuracy": float(np.mean(predicted == truth)), **counts}


def combined(scores: Sequence[Score]) -> dict[str, float]:
    """Return the sums of counts, the values of ``Metric`` objects, and the means of all else.

    A value that is undefined, such as the recall without positives, is left out, because NaN in a
    report means that the model has failed.
    """
    report = {}
    for name in dict.fromkeys(name for score in scores for name in score):
        values = [score[name] for score in scores if name in score]
        if not all(isinstance(each, Metric) for each in values):
            report[name] = sum(map(float, values)) / (1 if name in COUNTS else len(values))
        elif not math.isnan(value := float(sum(values))):
            report[name] = value
    for name in COSTS:
        if (counts := Detections.of(name, report)) and counts.size:
            report[name] = counts.score
    return report
