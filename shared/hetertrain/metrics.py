"""Metrics for ``Task.evaluate`` that are pooled over the examples of all nodes.

The mean of the nodes' RMSE, R², F1, AUC or quantiles is not the fleet's value. Return a ``Metric``
from ``evaluate`` in place of a number, and the cloud computes the value for all examples together.

Arguments are tensors, arrays or lists, with the examples along the first axis. An example whose
target holds NaN, infinity or a magnitude above 1e100 is left out, and is not counted. If a
prediction holds such a value, or more than a tenth of the targets do, the metric is NaN, and the
node is left out of the fleet's value.

Example:
    >>> from hetertrain import metrics
    >>> batches = [([1, 2, 3], [1, 2, 3]), ([4], [8])]
    >>> sum(metrics.rmse(outputs, targets) for outputs, targets in batches)
    <rmse 2>
"""

from __future__ import annotations

from math import inf, nan
from typing import Any, Literal

import numpy as np

from hetertrain.core.results import pooling
from hetertrain.core.results.metrics import Poolable, Reading
from hetertrain.core.results.pooling import Floats, Kind, Statistic
from hetertrain.errors import TrainError

__all__ = ["Metric", "auc", "f1", "quantile", "r2", "rmse"]

_UNLABELLED_SHARE_MAX = 0.1


class Metric(Poolable):
    """A metric that can be pooled over batches and nodes, such as ``metrics.rmse`` returns.

    ``a + b`` and ``sum`` combine batches of the same metric, and ``float`` gives the exact value.
    Return the object itself from ``Task.evaluate``, since a float cannot be pooled. The object
    holds one or two numbers for each example and column.
    """

    def __init__(self, kind: Kind, argument: float, *batches: Floats) -> None:
        """Use the functions of this module instead."""
        self._kind, self._argument, self._batches = kind, float(argument), batches

    def __add__(self, other: Metric | Literal[0]) -> Metric:
        if isinstance(other, int | float) and other == 0:  # Where a sum begins.
            return self
        form = self._kind, self._argument
        if not isinstance(other, Metric) or (other._kind, other._argument) != form:
            raise TrainError(
                f"only further batches of the same metric can be added to {self._kind.name.lower()}"
                ": to calculate with its value, call float() on it"
            )
        return Metric(*form, *self._batches, *other._batches)

    __radd__ = __add__

    def __float__(self) -> float:
        return float(self.reading())

    def __format__(self, specification: str) -> str:
        return format(float(self), specification)

    def __repr__(self) -> str:
        return f"<{self._kind.name.lower()} {float(self):.6g}>"

    @property
    def bytes_max(self) -> int:
        """The largest size of the statistics that a node sends for this metric, in bytes."""
        return pooling.bytes_max(self._kind, self._argument)

    @property
    def examples(self) -> int:
        """The number of examples that the metric was computed on."""
        return len(self._rows())

    @property
    def binary_classes(self) -> Floats | None:
        """The predicted and the true classes of a binary F1, in two rows; otherwise None."""
        return self._rows().T if self._kind is Kind.F1 else None

    def reading(self) -> float:
        """Return the metric's value with its statistics, or NaN without usable examples."""
        rows = self._rows()
        if not len(rows) or np.isnan(rows).any():
            return nan
        statistic = self._statistic(rows)
        return Reading(pooling.pool([statistic]).value(), statistic.to_bytes())

    def _rows(self) -> Floats:
        """Return the examples that count. Infinity marks a bad target, and NaN a bad prediction."""
        rows = np.concatenate(self._batches)
        is_unlabelled = np.isinf(rows).any(tuple(range(1, rows.ndim)))
        if np.isnan(rows).any() or is_unlabelled.sum() > _UNLABELLED_SHARE_MAX * len(rows):
            return np.where(np.isinf(rows), nan, rows)
        return np.compress(~is_unlabelled, rows, 0)

    def _statistic(self, rows: Floats) -> Statistic:
        kind, argument, sizes = self._kind, self._argument, None
        if kind is Kind.RMSE:
            numbers = rows.sum(keepdims=True)
        elif kind is Kind.R2:
            errors, targets = np.hsplit(rows, 2)
            shifted = targets - targets[0]  # A constant cancels exactly.
            mean = shifted.mean(0)
            columns = (targets[0] + mean, ((shifted - mean) ** 2).sum(0), (errors**2).sum(0))
            numbers = np.column_stack(columns).ravel()
        elif kind is Kind.QUANTILE:
            numbers, sizes = np.sort(rows), np.ones(len(rows))
        elif kind is Kind.AUC:
            scores, labels = rows.T
            numbers = scores[np.lexsort((scores, labels))]
            argument, sizes = float(labels.sum()), np.ones(len(rows))
        else:
            classes = rows.astype(np.int64)
            is_right, size = classes[:, 0] == classes[:, 1], max(classes.max() + 1, 2)
            found = (classes[is_right, 0], classes[~is_right].ravel())
            counts = np.column_stack([np.bincount(each, minlength=size) for each in found])
            numbers = (counts[1] if kind is Kind.F1 else counts.ravel()).astype(np.float64)
        return Statistic(kind, len(rows), argument, numbers, sizes)


def rmse(outputs: Any, targets: Any) -> Metric:
    """Return the root mean squared error over all values, as a ``Metric`` that the fleet pools.

    Args:
        outputs: the predictions, as a tensor, array or list of shape (examples, ...).
        targets: the true values, in the same shape and unit.

    Raises:
        TrainError: the shapes differ.
    """
    outputs, targets = _pair("rmse", outputs, targets)
    return Metric(Kind.RMSE, 0, ((outputs - targets) ** 2).mean(1))


def r2(outputs: Any, targets: Any) -> Metric:
    """Return the coefficient of determination, R², as a ``Metric`` that the fleet pools.

    With several columns, the value is the mean of their R². It is NaN while a target is constant.

    Args:
        outputs: the predictions, of shape (examples,) or (examples, columns), with up to 64
            columns.
        targets: the true values, in the same shape.

    Raises:
        TrainError: the shapes differ, or there are too many columns.
    """
    outputs, targets = _pair("r2", outputs, targets)
    if (columns := targets.shape[1]) > pooling.COLUMNS_MAX:
        raise TrainError(f"r2 takes up to {pooling.COLUMNS_MAX} columns, not {columns}")
    return Metric(Kind.R2, columns, np.hstack([outputs - targets, targets]))


def f1(predicted: Any, targets: Any, average: Literal["binary", "macro"] = "binary") -> Metric:
    """Return the F1 score, as a ``Metric`` that the fleet pools.

    The score is NaN while no example is positive or predicted to be positive.

    Args:
        predicted: each example's predicted class, such as ``scores > 0.5`` or ``logits.argmax(1)``.
        targets: each example's true class, in the same shape.
        average: ``"binary"`` scores class 1 against class 0. ``"macro"`` is the mean over those of
            the classes 0 to 255 that occur or are predicted.

    Raises:
        TrainError: the shapes differ, a value is not a valid class, or ``average`` is unknown.
    """
    if average not in ("binary", "macro"):
        raise TrainError(f'the average of f1 is "binary" or "macro", not {average!r}')
    rows = np.column_stack([each.ravel() for each in _pair("f1", predicted, targets)])
    if average == "binary":
        _check_classes(rows, 2, 'f1 takes 0 and 1, as scores > 0.5, or else average="macro"')
        return Metric(Kind.F1, 0, rows)
    text = f"f1 takes classes from 0 to {pooling.CLASSES_MAX - 1}, as logits.argmax(1)"
    _check_classes(rows, pooling.CLASSES_MAX, text)
    return Metric(Kind.MACRO_F1, 0, rows)


def auc(scores: Any, targets: Any) -> Metric:
    """Return the area under the ROC curve, as a ``Metric`` that the fleet pools.

    The fleet's value is accurate to 0.01. The area is NaN while only one class occurs.

    Args:
        scores: each example's score, on any scale, where higher means class 1.
        targets: each example's true class, 0 or 1, in the same shape.

    Raises:
        TrainError: the shapes differ, or a target is neither 0 nor 1.
    """
    rows = np.column_stack([each.ravel() for each in _pair("auc", scores, targets)])
    _check_classes(rows[:, 1], 2, "auc takes scores, and then targets of 0 and 1")
    return Metric(Kind.AUC, 0, rows)


def quantile(values: Any, level: float) -> Metric:
    """Return a quantile of the values, as a ``Metric`` that the fleet pools.

    The share of values beyond the fleet's quantile is accurate to a twentieth. For a level of 0.99,
    that share is between 0.95 and 1.05 %.

    Args:
        values: a tensor, array or list of any shape, such as anomaly scores.
        level: the share of values that lie below the quantile, from 0.0001 to 0.9999.

    Raises:
        TrainError: the level is out of range.
    """
    if not pooling.TAIL_MIN <= level <= 1 - pooling.TAIL_MIN:
        raise TrainError(f"a quantile's level is from 0.0001 to 0.9999, not {level}")
    return Metric(Kind.QUANTILE, level, _numbers("quantile", values).ravel())


def _numbers(name: str, values: Any, unusable: float = nan) -> Floats:
    """Copy values as float64, with ``unusable`` for each that cannot be pooled."""
    try:
        if hasattr(values, "detach"):
            values = values.detach().cpu().double().numpy()
        found = np.atleast_1d(np.asarray(values, np.float64))
    except (TypeError, ValueError, RuntimeError) as error:  # the last is torch's
        raise TrainError(f"{name} takes a tensor, an array or a list of numbers") from error
    return np.where(np.abs(found) <= pooling.MAGNITUDE_MAX, found, unusable)


def _pair(name: str, outputs: Any, targets: Any) -> tuple[Floats, Floats]:
    """Return both with a row for each example. Nothing is broadcast."""
    first, second = _numbers(name, outputs), _numbers(name, targets, inf)
    if len(first) != len(second) or first.squeeze().shape != second.squeeze().shape:
        raise TrainError(
            f"{name} takes two arguments of the same shape, not {first.shape} and {second.shape}"
        )
    shape = len(first), max(int(np.prod(first.shape[1:])), 1)
    if first.size != shape[0] * shape[1]:
        raise TrainError(f"{name} takes examples with values, not the shape {first.shape}")
    return first.reshape(shape), second.reshape(shape)


def _check_classes(values: Floats, count: int, problem: str) -> None:
    if not np.isin(values[np.isfinite(values)], np.arange(count)).all():
        raise TrainError(problem)
