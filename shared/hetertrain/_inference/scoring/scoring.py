"""Computes the metrics of one prediction, and those of a report on several."""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from hetertrain._inference.background import Warnings
from hetertrain._inference.graph.interface import FEW_VALUES, Arrays
from hetertrain._inference.scoring.truth import as_array
from hetertrain._metrics import ambiguities, masks
from hetertrain.metrics import Metric, rmse
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.evaluation.names import is_placeholder
from hetertrain_core.releases.canary.detections import COSTS, COUNTS, Detections, counts_of

Score = Mapping[str, Any]
"""Numbers or ``Metric`` objects by name."""
FROM_COUNTS = frozenset(COSTS)
ADVICE = "give hetertrain.runner a function as metrics"
VOID_LABELS = frozenset(masks.VOID_LABELS)
PLANE_VALUES_MIN = 4096
_REGRESSION = frozenset({"mae", "mse", "rmse"})


class OutputError(ValueError):
    """An output cannot express a truth, which is the model's failure."""


@dataclass(slots=True)
class OutputHistory:
    """What earlier scores have shown of an output, which one truth may leave open."""

    is_regression: bool = False
    class_axis: int | None = None
    classes: set[int] = field(default_factory=set)
    """The ``VOID_LABELS`` that a model has predicted, and that are therefore not void."""
    truths: Counter[int] = field(default_factory=Counter)
    """How often each label was true, until two classes have shown that ``VOID_LABELS`` are none."""

    def is_ambiguous(self, truth: Any, warn: Warnings) -> bool:
        """Count a binary classifier's true labels, and tell whether a void one may be a class."""
        if len(self.truths.keys() - VOID_LABELS) < 2:
            values, counts = np.unique(truth, return_counts=True)
            self.truths.update(dict(zip(values.tolist(), counts.tolist(), strict=True)))
        void = ambiguities.swallowing_void(self.truths.keys() - VOID_LABELS, self.truths)
        if void is not None:
            warn("void_ambiguous", f"nothing is reported while {ambiguities.swallowing_text(void)}")
        return void is not None


def truth_array(truth: Any) -> Any:
    """Return a truth as an array.

    Raises:
        SettingsError: the default metrics cannot take this truth, whatever the model.
    """
    try:
        if (values := as_array(truth)).dtype.kind not in "biufU":
            raise TypeError("it is not an array of numbers or strings")
    except (TypeError, ValueError, RuntimeError) as error:  # The last is torch's.
        raise SettingsError(f"the truth does not fit any output ({error}): {ADVICE}") from error
    return values


def default_score(
    outputs: Arrays,
    truth: Any,
    watched: Collection[str],
    warn: Warnings,
    history: OutputHistory | None = None,
) -> Score | None:
    """Compare the only output with the known elements of the truth; None if there are none.

    Raises:
        ValueError: they do not fit.
    """
    ((name, output),), history = outputs.items(), history or OutputHistory()
    output, truth = np.squeeze(output), np.squeeze(truth)
    misfit = f"the output {name} of the shape {output.shape} does not fit the truth"
    known = np.isfinite(truth) if truth.dtype.kind == "f" else np.ones(truth.shape, bool)
    if not known.any():
        return None
    if (output.dtype.kind == "U") != (truth.dtype.kind == "U"):
        raise ValueError(f"{misfit}, because only one of them has strings: {ADVICE}")
    is_regression = not _REGRESSION.isdisjoint(watched) and not _watches_classes(watched)
    if output.shape != truth.shape:
        misfit += f" of the shape {truth.shape}: {ADVICE}"
        # A widened output must not pass for a classifier's whenever the truth is 0 or 1.
        if is_regression or (history.is_regression and not _watches_classes(watched)):
            raise ValueError(misfit)
        score = _by_class_scores(output, truth, known, misfit, history)
        is_binary = output.size == 2 * truth.size
        return None if is_binary and history.is_ambiguous(truth[known], warn) else score
    output, truth = output[known], truth[known]
    is_binary = output.dtype.kind == "b" or (output.dtype.kind == "f" and _watches_classes(watched))
    if is_binary and history.is_ambiguous(truth, warn):
        return None
    if not is_regression and (void := _void_labels(output, truth, watched, history)):
        known = ~np.isin(truth, list(void))
        output, truth = output[known], truth[known]
    if not truth.size:
        return None
    score = _by_element(output, truth, watched, warn)
    history.is_regression = "accuracy" not in score
    return score


def _watches_classes(watched: Collection[str]) -> bool:
    return "accuracy" in watched or not FROM_COUNTS.isdisjoint(watched)


def _by_class_scores(
    output: Any, truth: Any, known: Any, misfit: str, history: OutputHistory
) -> Score | None:
    shape, order = output.shape, (output.ndim - 1, *range(output.ndim)) if output.ndim else ()
    axes = [axis for axis in order if shape[:axis] + shape[axis + 1 :] == truth.shape]
    labels = _labels_among(truth, known)
    named = labels - VOID_LABELS
    fitting = [axis for axis in axes if all(_is_class(each, shape[axis]) for each in named)]
    # Among sound labels, one for which the model has no class is a wrong prediction.
    if not (fitting := fitting or [axis for axis in axes if axis == history.class_axis]):
        raise (OutputError if axes else ValueError)(misfit)
    history.class_axis = axis = fitting[0]
    void = {each for each in labels - named if not _is_class(each, shape[axis])}
    if void == labels:
        return None
    for label in void:
        known = known & (truth != label)
    is_binary = shape[axis] == 2 and labels - void <= {0, 1}
    return _classified(_best_classes(output, axis)[known], truth[known], is_binary=is_binary)


def _labels_among(truth: Any, known: Any) -> set[Any]:
    """Return the different values among the ``known`` elements of a truth."""
    values = truth[known]
    if values.size > FEW_VALUES:
        is_bytes = values.dtype == np.uint8  # Counting them is faster than sorting them.
        values = np.bincount(values).nonzero()[0] if is_bytes else np.unique(values)
    return set(values.tolist())


def _is_class(label: Any, num_classes: int) -> bool:
    return not isinstance(label, str) and 0 <= label < num_classes and label % 1 == 0


def _best_classes(scores: Any, axis: int) -> Any:
    """Return ``scores.argmax(axis)`` for finite scores.

    NumPy would first move the axis to the end, and then search each pixel by itself. For a mask,
    comparing whole planes is several times as fast.
    """
    if axis == scores.ndim - 1 or scores.size < PLANE_VALUES_MIN * scores.shape[axis]:
        return scores.argmax(axis)
    planes = np.moveaxis(scores, axis, 0)
    best = planes.max(0)
    is_later = np.ones(best.shape, bool)
    classes = np.zeros(best.shape, np.min_scalar_type(len(planes)))
    for plane in planes[:-1]:
        is_later &= plane != best
        classes += is_later
    return classes


def _void_labels(
    output: Any, truth: Any, watched: Collection[str], history: OutputHistory
) -> Collection[int]:
    """Return the values that are void in a truth of the output's own shape."""
    kind = output.dtype.kind
    if kind == "U" or (kind == "f" and not _watches_classes(watched)):
        return ()
    if is_integer := kind in "iu":
        history.classes.update(each for each in VOID_LABELS if (output == each).any())
    labels, void = set(np.unique(truth).tolist()), VOID_LABELS - history.classes
    if is_integer and (labels <= {-1, 1} or labels <= {0, 255}):  # Usual codes of two classes.
        return ()
    return (
        labels & void
        if labels - void <= set(range(masks.MANY_CLASSES if is_integer else 2))
        else ()
    )


def _by_element(output: Any, truth: Any, watched: Collection[str], warn: Warnings) -> Score:
    kinds = output.dtype.kind + truth.dtype.kind
    is_detector = "b" in kinds or not FROM_COUNTS.isdisjoint(watched)
    has_classes = is_detector or "accuracy" in watched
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
            if known := [each for each in map(float, values) if not is_placeholder(name, each)]:
                report[name] = sum(known) / (1 if name in COUNTS else len(known))
        elif not math.isnan(value := float(sum(values))):
            report[name] = value
    for name in COSTS:
        if (counts := Detections.of(name, report)) and counts.size:
            report[name] = counts.score
    return report
