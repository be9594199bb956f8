"""Metrics for ``Task.evaluate`` that are pooled over the examples of all nodes.

The mean of the nodes' RMSE, R², F1, AUC, IoU, mAP or quantiles is not the fleet's value. Return a
``Metric`` from ``evaluate`` in place of a number, and the cloud computes the value for all examples
together.

Arguments are tensors, arrays or lists, with the examples along the first axis. An example whose
target holds NaN, infinity or a magnitude above 1e100 is left out, and is not counted. If a
prediction holds such a value, or more than a tenth of the targets do, the metric is NaN, and the
node is left out of the fleet's value.

Where targets are classes, -1, -100 and 255 are *void*: they are left out, however many they are.
255 is a class if the outputs have a score for it. Without scores for each class, it is one if a
node predicts it, or meets another class from 200 on. If an evaluation has only the labels 0
and 255, or 1 and -1, they may be two classes, and the metric raises ``TrainError``.

Example:
    >>> from hetertrain import metrics
    >>> batches = [([1, 2, 3], [1, 2, 3]), ([4], [8])]
    >>> sum(metrics.rmse(outputs, targets) for outputs, targets in batches)
    <rmse 2>
"""

from collections.abc import Mapping
from copy import copy
from math import inf, nan
from typing import Any, Literal

import numpy as np

from hetertrain._metrics import ambiguities, box_conventions, boxes
from hetertrain._metrics import masks as pixels
from hetertrain._metrics.conversion import to_numpy
from hetertrain_core.base.errors import TrainError
from hetertrain_core.evaluation import average_precision, pooling
from hetertrain_core.evaluation.pooling import Floats, Kind, Statistic
from hetertrain_core.learning.metrics import Poolable, Reading

__all__ = ["Metric", "auc", "f1", "iou", "mean_average_precision", "quantile", "r2", "rmse"]

_UNLABELLED_SHARE_MAX = 0.1
_ROWS_MAX, _BATCHES_MAX = 1 << 15, 256
"""An mAP with more detections joins neighbours, and one with more batches joins these."""


class Metric(Poolable):
    """A metric that can be pooled over batches and nodes, such as ``metrics.rmse`` returns.

    ``a + b`` and ``sum`` combine batches of the same metric, and ``float`` gives the exact value.
    Return the object itself from ``Task.evaluate``, since a float cannot be pooled. The object
    holds one or two numbers for each example and column, but an IoU or mAP has a bounded size.

    Some ambiguities show only in all batches together, so ``float`` may raise ``TrainError`` too.
    """

    _is_whole = True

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
        return self._joined(other)

    __radd__ = __add__

    def _joined(self, other: Any) -> Metric:
        return type(self)(self._kind, self._argument, *self._batches, *other._batches)

    def _as_part(self) -> Metric:
        """Return a copy whose value is not judged as that of a whole evaluation."""
        part = copy(self)
        part._is_whole = False
        return part

    def __float__(self) -> float:
        return float(self.reading())

    def __format__(self, specification: str) -> str:
        return format(float(self), specification)

    def __repr__(self) -> str:
        return f"<{self._kind.name.lower()} {float(self._as_part()):.6g}>"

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
        rows = self._all_rows()
        is_unlabelled = np.isinf(rows).any(tuple(range(1, rows.ndim)))
        if np.isnan(rows).any() or is_unlabelled.sum() > _UNLABELLED_SHARE_MAX * len(rows):
            return np.where(np.isinf(rows), nan, rows)
        return np.compress(~is_unlabelled, rows, 0)

    def _all_rows(self) -> Floats:
        return np.concatenate(self._batches)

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
            scores, targets = rows.T
            numbers = scores[np.lexsort((scores, targets))]
            argument, sizes = float(targets.sum()), np.ones(len(rows))
        else:
            classes = rows.astype(np.int64)
            is_right, size = classes[:, 0] == classes[:, 1], classes.max(initial=1) + 1
            found = (classes[is_right, 0], classes[~is_right].ravel())
            counts = np.column_stack([np.bincount(each, minlength=size) for each in found])
            numbers = (counts[1] if kind is Kind.F1 else counts.ravel()).astype(np.float64)
        return Statistic(kind, len(rows), argument, numbers, sizes)


class _OfClasses(Metric):
    """An F1 or AUC. A batch has its arguments' shape, and a last axis of outputs and targets."""

    @property
    def bytes_max(self) -> int:
        # Other data in the same shape may have labels.
        widths = {each.shape[1] for each in self._batches if each.ndim == 3}
        if self._kind is Kind.AUC and (width := max(widths, default=0)):
            return pooling.bytes_max(Kind.LABEL_AUC, min(width, pooling.AUC_LABELS_MAX))
        return super().bytes_max

    @property
    def examples(self) -> int:
        if len(rows := self._rows()) and self._num_labels(rows):
            return int(np.isin(np.concatenate(self._batches)[..., 1], (0, 1)).any(1).sum())
        return len(rows)

    def reading(self) -> float:
        rows = self._rows()
        if not len(rows) or np.isnan(rows).any() or not self._num_labels(rows):
            return super().reading()
        one = Metric(Kind.AUC if self._kind is Kind.AUC else Kind.F1, 0)
        columns = np.concatenate(self._batches).swapaxes(0, 1)
        parts = [one._statistic(each[np.isin(each[:, 1], (0, 1))]) for each in columns]
        whole = Statistic.of_labels(self.examples, parts)
        value, content = pooling.pool([whole]).value(), whole.to_bytes()
        # Scores that differ only beyond float32 cannot be pooled.
        return Reading(value, content) if Statistic.from_bytes(content).admits(value) else value

    def _num_labels(self, rows: Floats) -> int:
        """Return the length of the axis of labels, or 0 if all values are of one label."""
        batches = [each for each in self._batches if len(each)]
        shape, *others = {each.shape[1:-1] for each in batches}
        if others or not shape or (self._kind is Kind.MACRO_F1 and (rows > 1).any()):
            return 0
        if self._kind is Kind.AUC:
            return ambiguities.num_labels("auc", shape, pooling.AUC_LABELS_MAX)
        if self._kind is Kind.MACRO_F1:
            return ambiguities.num_labels("f1", shape, pooling.CLASSES_MAX)
        targets = np.concatenate(batches)[..., 1]
        has_enough = self._is_whole and len(targets) >= ambiguities.ONE_HOT_EXAMPLES_MIN
        if has_enough and (targets.sum(1) == 1).all():
            raise TrainError(
                "f1 got one-hot targets, whose binary F1 would be the accuracy. Pass argmax(1) of "
                'both arguments, or set average="macro". If that axis is time, flatten both'
            ).data_free()
        return 0

    def _all_rows(self) -> Floats:
        """Return a row for each value that is not void."""
        rows = np.concatenate([each.reshape(-1, 2) for each in self._batches])
        predicted, targets = rows.T
        if np.isnan(rows).any():
            return rows
        name, is_macro = "auc" if self._kind is Kind.AUC else "f1", self._kind is Kind.MACRO_F1
        if not is_macro and np.array_equal(np.unique(targets), (-1, 1)):
            raise TrainError(
                f"{name} takes the targets 0 and 1, and -1 is void: if -1 is the negative class, "
                "pass targets > 0"
            ).data_free()
        is_class = is_macro and pixels.has_void_class(predicted, targets)
        is_void = np.isin(targets, pixels.NEGATIVE_VOIDS if is_class else pixels.VOID_LABELS)
        if self._is_whole and is_void.any() and not (is_macro and (predicted > 1).any()):
            voids = {void: int((targets == void).sum()) for void in ambiguities.TWO_CLASS_CODES}
            ambiguities.check_voids(
                name, np.unique(targets[~is_void & np.isfinite(targets)]), voids
            )
        return np.compress(~is_void, rows, 0)


class _OfFrames(Metric):
    """An IoU, whose one batch has counts, or an mAP, whose batches are tables of detections."""

    def __init__(
        self, kind: Kind, argument: float, sizes: Floats, sample: Floats, *batches: Floats
    ) -> None:
        """Join the batches with what shows whether they can be believed.

        ``sizes`` counts the frames, the targets, and the targets that are not finite. It then has
        an mAP's objects and those that are no boxes, or an IoU's batches and those with channels.
        ``sample`` has an mAP's boxes for ``box_conventions``.
        """
        super().__init__(kind, argument, *batches)
        self._sizes, self._sample = sizes, sample

    def _joined(self, other: Any) -> Metric:
        batches = *self._batches, *other._batches
        if self._kind is Kind.IOU:
            batches = (batches[0] + batches[1],)
        elif len(batches) > _BATCHES_MAX or sum(map(len, batches)) > _ROWS_MAX:
            table = average_precision.ordered(np.concatenate(batches))
            batches = (average_precision.compacted(table, _ROWS_MAX // 2),)
        sample = np.concatenate([self._sample, other._sample])[: box_conventions.FRAMES_MAX]
        return _OfFrames(self._kind, self._argument, self._sizes + other._sizes, sample, *batches)

    def __float__(self) -> float:
        return self._value(self._whole())

    @property
    def examples(self) -> int:
        return int(self._sizes[0])

    def reading(self) -> float:
        value = self._value(whole := self._whole())
        if whole is None:
            return value
        content = whole.to_bytes()
        is_sound = len(content) <= self.bytes_max and Statistic.from_bytes(content).admits(value)
        # With too many classes for the table, the fleet's value is a mean, and says so.
        return Reading(value, content) if is_sound else value

    def _value(self, whole: Statistic | None) -> float:
        if whole is not None and self._kind is Kind.MAP:
            return average_precision.mean_precision(whole.table)
        return nan if whole is None else pooling.pool([whole]).value()

    def _whole(self) -> Statistic | None:
        """Return the statistic before it is thinned out, or None without usable examples."""
        _, targets, unlabelled, parts, doubtful = self._sizes
        if not self.examples or not unlabelled <= _UNLABELLED_SHARE_MAX * targets:
            return None
        numbers = np.concatenate(self._batches)
        if self._is_whole and self._kind is Kind.IOU:
            pixels.check(numbers, has_channels=2 * doubtful >= parts)
        elif self._is_whole:
            box_conventions.check(self._sample, parts, doubtful)
        if self._kind is Kind.IOU:
            numbers = pixels.hits_and_mistakes(numbers)
            size = np.flatnonzero(numbers.any(1)).max(initial=0) + 1
            numbers = numbers[1] if self._argument else numbers[:size]
        else:
            classes = numbers[:, average_precision.CLASS]
            predicted = classes[numbers[:, average_precision.DETECTIONS] > 0]
            is_kept = (classes != pixels.VOID) | pixels.has_void_class(predicted, classes)
            numbers = average_precision.ordered(numbers[is_kept])
        return Statistic(self._kind, self.examples, self._argument, numbers.ravel())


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
        targets: each example's true class, in the same shape. A matrix of 0 and 1 has a column for
            each of up to 256 labels. Flatten both arguments if its columns are time steps.
        average: ``"binary"`` scores class 1 against class 0 over all values, which is the micro
            average of several labels. ``"macro"`` is the mean over all labels, as in scikit-learn,
            or over those of the classes 0 to 255 that occur or are predicted.

    Raises:
        TrainError: the shapes differ, a value is not a valid class, or ``average`` is unknown.
    """
    if average not in ("binary", "macro"):
        raise TrainError(f'the average of f1 is "binary" or "macro", not {average!r}')
    rows = _stacked("f1", predicted, targets)
    if average == "binary":
        text = 'f1 takes 0 and 1, as scores > 0.5, or else average="macro"'
        _check_classes(rows[..., 0], 2, text)
        _check_classes(rows[..., 1], 2, text, pixels.VOID_LABELS)
        return _OfClasses(Kind.F1, 0, rows)
    text = f"f1 takes classes from 0 to {pooling.CLASSES_MAX - 1}, as logits.argmax(1)"
    _check_classes(rows[..., 0], pooling.CLASSES_MAX, text)
    _check_classes(rows[..., 1], pooling.CLASSES_MAX, text, pixels.VOID_LABELS)
    return _OfClasses(Kind.MACRO_F1, 0, rows)


def iou(outputs: Any, masks: Any, average: Literal["binary", "macro"] = "macro") -> Metric:
    """Return a segmenter's intersection over union, as a ``Metric`` that the fleet pools.

    Each class's intersection and union are summed over all frames, and the value is exact. Void
    pixels are left out. The metric's examples are the frames.

    Args:
        outputs: a score for each class, of shape (frames, classes, height, width), or the predicted
            classes in the masks' shape, such as ``logits.argmax(1)`` or ``scores > 0.5``.
        masks: each pixel's true class from 0 to 255, of shape (frames, height, width). Both
            arguments may lack the first axis, or be lists of frames of different sizes.
        average: ``"macro"`` is the mean over the classes that occur or are predicted, the mIoU.
            ``"binary"`` is the IoU of class 1 alone.

    Raises:
        TrainError: the shapes do not fit, a value is not a valid class, or ``average`` is unknown.
    """
    if average not in ("binary", "macro"):
        raise TrainError(f'the average of iou is "binary" or "macro", not {average!r}')
    if isinstance(masks, list | tuple) and masks and getattr(masks[0], "ndim", 0) > 1:
        if len(outputs) != len(masks):
            raise TrainError(f"iou takes one output for each of the {len(masks)} masks")
        first, *rest = (iou(*pair, average) for pair in zip(outputs, masks, strict=True))
        return sum(rest, first)
    predicted, true = pixels.aligned(_array("iou", outputs), _array("iou", masks))
    counts, unlabelled = pixels.count(predicted, true)
    frames = len(true) if true.ndim > 2 else min(true.size, 1)
    has_channels = predicted.ndim == true.ndim and sum(size > 1 for size in true.shape[1:]) > 2
    if predicted.ndim == true.ndim == 2:  # A tall and narrow matrix is no frame.
        has_channels = 1 < true.shape[1] < ambiguities.SIDE_MIN <= len(true)
    if has_channels and average == "binary":  # Without a class of background, no axis matters.
        has_channels = any((true.sum(axis) == 1).all() for axis in (1, -1))
    sizes = [frames, true.size, nan if np.isnan(counts).any() else unlabelled, 1, has_channels]
    return _OfFrames(Kind.IOU, average == "binary", np.array(sizes, float), np.zeros(0), counts)


def mean_average_precision(detections: Any, targets: Any, threshold: float | None = None) -> Metric:
    """Return a detector's mean average precision, as a ``Metric`` that the fleet pools.

    This is COCO's mAP, as torchmetrics computes it: the mean over the classes that have objects,
    with the best 100 detections of each class in a frame. For up to 20 classes, the fleet's value
    is accurate to 0.01. It is NaN without objects, but such a node's false detections count for
    the fleet. The metric's examples are the frames.

    Args:
        detections: a dict for each frame, as torchvision's detectors return, or one frame's dict.
            ``boxes`` has x1, y1, x2 and y2 in the shape (boxes, 4), ``scores`` has any scale, and
            ``labels`` has classes from 0 to 4095. A single dict may also have a first axis of
            frames, with the label -1 for padding.
        targets: the same for the true objects, in the same scale and without ``scores``. Detections
            within a box whose optional ``iscrowd`` is 1 count neither way.
        threshold: the IoU from which a detection finds an object, such as 0.5. By default, the
            value is the mean for 0.5, 0.55, … 0.95.

    Raises:
        TrainError: the arguments have another form, or the threshold is out of range.
    """
    if threshold is not None and not (isinstance(threshold, int | float) and 0 < threshold <= 1):
        raise TrainError(f"the threshold of an mAP is an IoU such as 0.5, or None, not {threshold}")
    found, true = _frames(detections, "scores"), _frames(targets, "iscrowd")
    if len(found) != len(true):
        raise TrainError(
            f"mean_average_precision got detections of {len(found)} frames, and targets of "
            f"{len(true)}: give a frame without boxes a dict with empty ones"
        )
    argument = threshold or 0.0
    thresholds = average_precision.thresholds_of(argument)
    tables = [np.zeros((0, average_precision.width_of(argument)))]
    is_sound = all(map(_is_finite, found))
    pairs = [pair for pair in zip(found, true, strict=True) if is_sound and _is_finite(pair[1])]
    tables += [boxes.match(*pair, thresholds) for pair in pairs]
    frames = len(pairs) if is_sound else len(true)
    sizes = [frames, len(true), len(true) - frames if is_sound else nan]
    sizes.append(sum(len(objects.labels) for _, objects in pairs))
    sizes.append(sum(box_conventions.num_empty(objects) for _, objects in pairs))
    sample = box_conventions.sample_of(pairs)
    return _OfFrames(Kind.MAP, argument, np.array(sizes, float), sample, np.concatenate(tables))


def auc(scores: Any, targets: Any) -> Metric:
    """Return the area under the ROC curve, as a ``Metric`` that the fleet pools.

    For up to 20 labels, the fleet's value is accurate to 0.01. The area is NaN while a label has
    only one class.

    Args:
        scores: each example's score, on any scale, where higher means class 1.
        targets: each example's true class, 0 or 1, in the same shape. A matrix has a column for
            each of up to 64 labels, and gives the mean of their areas, as in scikit-learn. Flatten
            both arguments if its columns are time steps.

    Raises:
        TrainError: the shapes differ, or a target is neither 0 nor 1.
    """
    rows = _stacked("auc", scores, targets)
    _check_classes(
        rows[..., 1], 2, "auc takes scores, and then targets of 0 and 1", pixels.VOID_LABELS
    )
    return _OfClasses(Kind.AUC, 0, rows)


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


def _frames(frames: Any, third: str) -> list[boxes.Boxes]:
    """Return each frame's boxes that are not void, with the values of a ``third`` key."""
    name, found = "mean_average_precision", []
    needed = ["boxes", "labels", *["scores"] * (third == "scores")]
    for frame in frames if isinstance(frames, list | tuple) else _unbatched(name, frames, third):
        if not isinstance(frame, Mapping) or not frame.keys() >= set(needed):
            raise TrainError(
                f"{name} takes detections and then targets, each as a list with a dict for each "
                f"frame. One of them lacks {' or '.join(needed)}"
            ).data_free()
        if getattr(getattr(frame["boxes"], "format", None), "name", "XYXY") != "XYXY":
            raise TrainError(
                f"{name} takes boxes in the format XYXY: convert them, as torchvision's "
                'ConvertBoundingBoxFormat("XYXY") does'
            ).data_free()
        corners, labels = _numbers(name, frame["boxes"]), _numbers(name, frame["labels"]).ravel()
        values = _numbers(name, frame.get(third, np.zeros(len(labels)))).ravel()
        has_rows = corners.size == 4 * len(labels) and (corners.shape[-1] == 4 or not corners.size)
        has_rows &= corners.ndim < 3 or len(corners) == 1
        if not has_rows or len(values) != len(labels):
            raise TrainError(
                f"{name} takes boxes of the shape (boxes, 4), with labels and {third} for each, "
                f"not {corners.shape}, {labels.shape} and {values.shape}"
            )
        limit = average_precision.CLASSES_MAX
        _check_classes(
            labels, limit, f"{name} takes labels from 0 to {limit - 1}", pixels.VOID_LABELS
        )
        each = boxes.Boxes(corners.reshape(-1, 4), labels, values)
        found.append(each.only(~np.isin(labels, pixels.NEGATIVE_VOIDS)))
    return found


def _unbatched(name: str, given: Any, third: str) -> list[Any]:
    """Return a dict for each frame of a dict whose boxes may have an axis of frames."""
    if not isinstance(given, Mapping) or getattr(given.get("boxes"), "ndim", 0) != 3:
        return [given]
    arrays = {key: _array(name, given[key]) for key in ("boxes", "labels", third) if key in given}
    if len({len(each) for each in arrays.values()}) > 1:
        return [given]  # The caller names the shapes.
    return [dict(zip(arrays, each, strict=True)) for each in zip(*arrays.values(), strict=True)]


def _is_finite(frame: boxes.Boxes) -> bool:
    return all((np.abs(each) <= np.finfo(np.float32).max).all() for each in frame)


def _array(name: str, values: Any) -> pixels.Array:
    """Return values as an array of their own type, without a copy if they are in main memory."""
    values = to_numpy(values)
    is_array = isinstance(values, np.ndarray) and values.dtype.kind in "biuf"
    found: pixels.Array = np.atleast_1d(values) if is_array else _numbers(name, values)
    return found


def _numbers(name: str, values: Any, unusable: float = nan) -> Floats:
    """Copy values as float64, with ``unusable`` for each that cannot be pooled."""
    try:
        if isinstance(values, list | tuple):  # Of a loop's results, such as each example's score.
            values = [to_numpy(each) for each in values]
        found = np.atleast_1d(np.asarray(to_numpy(values), np.float64))
    except (TypeError, ValueError, RuntimeError) as error:  # the last is torch's
        raise TrainError(f"{name} takes a tensor, an array or a list of numbers") from error
    return np.where(np.abs(found) <= pooling.MAGNITUDE_MAX, found, unusable)


def _pair(name: str, outputs: Any, targets: Any) -> tuple[Floats, Floats]:
    """Return both with a row for each example."""
    rows = _stacked(name, outputs, targets)
    rows = rows.reshape(len(rows), int(np.prod(rows.shape[1:-1])), 2)
    return rows[..., 0], rows[..., 1]


def _stacked(name: str, outputs: Any, targets: Any) -> Floats:
    """Join both along a last axis, without inner axes of length 1. Nothing is broadcast."""
    first, second = _numbers(name, outputs), _numbers(name, targets, inf)
    if len(first) != len(second) or first.squeeze().shape != second.squeeze().shape:
        raise TrainError(
            f"{name} takes two arguments of the same shape, not {first.shape} and {second.shape}"
        )
    if len(first) and not first.size:
        raise TrainError(f"{name} takes examples with values, not the shape {first.shape}")
    shape = len(first), *(size for size in first.shape[1:] if size > 1)
    return np.stack([first.reshape(shape), second.reshape(shape)], -1)


def _check_classes(values: Floats, count: int, problem: str, void: tuple[int, ...] = ()) -> None:
    values = values[np.isfinite(values)]
    if not (((values >= 0) & (values < count) & (values % 1 == 0)) | np.isin(values, void)).all():
        raise TrainError(problem)
