"""Counts the pixels of predicted and true masks by class, a small piece at a time."""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain._metrics import ambiguities
from hetertrain_core.base.errors import TrainError
from hetertrain_core.evaluation.pooling import CLASSES_MAX, Floats

Array = NDArray[Any]
VOID, NEGATIVE_VOIDS = 255, (-1, -100)
"""The labels that data sets and PyTorch's losses give to elements without a class."""
VOID_LABELS = (VOID, *NEGATIVE_VOIDS)
MANY_CLASSES = 200
"""Beside a class from this one on, ``VOID`` is an ordinary class."""
PIECE_VALUES = 1 << 17
HITS, PREDICTED, TRUE, ON_VOID, ON_MINUS_ONE, KNOWN = range(6)
"""The rows of the counts. The fourth and fifth have the predictions for ``VOID`` and for -1, which
the first three leave out. The last is positive for the classes for which the model has a score."""


def has_void_class(predicted: Array, true: Array) -> bool:
    """Tell by the classes that were predicted and those that were true whether 255 is a class."""
    is_high = (true >= MANY_CLASSES) & (true != VOID) & np.isfinite(true)
    return bool((predicted >= MANY_CLASSES).any() or is_high.any())


def aligned(outputs: Array, masks: Array) -> tuple[Array, Array]:
    """Return views in which the outputs have the masks' shape, and perhaps a last axis of scores.

    Raises:
        TrainError: the shapes do not fit.
    """
    wanted = masks.squeeze().shape
    if outputs.squeeze().shape == wanted:
        return outputs.reshape(masks.shape), masks
    for axis in (1, 0, -1) if outputs.ndim > 1 else (0,):
        moved = np.moveaxis(outputs, axis, -1)
        if tuple(size for size in moved.shape[:-1] if size != 1) == wanted and moved.shape[-1]:
            return moved.reshape(*masks.shape, moved.shape[-1]), masks
    raise TrainError(
        "iou takes scores of the shape (frames, classes, height, width), or classes in the masks' "
        f"shape, not {outputs.shape} for masks of {masks.shape}"
    )


def count(outputs: Array, masks: Array) -> tuple[Floats, int]:
    """Return the counts of ``aligned`` arrays, and the number of labels that are not finite.

    The counts are NaN if a prediction is.

    Raises:
        TrainError: a value is no class.
    """
    counts, unlabelled = np.zeros((KNOWN + 1, CLASSES_MAX)), 0
    num_scores = outputs.shape[-1] if outputs.ndim > masks.ndim else 0
    counts[KNOWN, :num_scores] = 1
    for output, mask in _pieces(outputs, masks):
        if np.isnan(output).any() or not (num_scores or np.isfinite(output).all()):
            return counts * np.nan, 0
        predicted = _classes(output.argmax(-1) if num_scores else output)
        is_finite = np.isfinite(mask)
        unlabelled += mask.size - int(is_finite.sum())
        counts[ON_MINUS_ONE] += np.bincount(predicted[mask == -1], minlength=CLASSES_MAX)
        is_kept = is_finite & ~np.isin(mask, NEGATIVE_VOIDS)
        predicted, true = predicted[is_kept], _classes(mask[is_kept])
        is_void = true == VOID
        counts[ON_VOID] += np.bincount(predicted[is_void], minlength=CLASSES_MAX)
        predicted, true = predicted[~is_void], true[~is_void]
        for row, classes in enumerate((true[predicted == true], predicted, true)):
            counts[row] += np.bincount(classes, minlength=CLASSES_MAX)
    if num_scores and counts[TRUE, num_scores:].any():
        raise TrainError(
            f"the masks have a class beyond the {num_scores} that the outputs have scores for: "
            f"give pixels without a class the label {VOID}"
        ).data_free()
    return counts, unlabelled


def check(counts: Floats, *, has_channels: bool) -> None:
    """Refuse an evaluation's counts if its masks are ambiguous.

    Args:
        counts: the sums of ``count``.
        has_channels: whether the masks have an axis that frames of pixels lack.

    Raises:
        TrainError: that axis may hold classes, or a void label may be one of two classes.
    """
    classes = np.flatnonzero(counts[TRUE]).tolist()
    is_binary = not counts[PREDICTED : TRUE + 1, 2:].any()
    if has_channels and is_binary:
        raise TrainError(
            "iou got masks of 0 and 1 with an axis that may be neither height nor width. If it has "
            "a place for each class, pass argmax(1) of both. If the classes overlap, return "
            'iou(outputs[:, n], masks[:, n], "binary") for each. If it is time or depth, pass '
            "flatten(0, 1) of both"
        ).data_free()
    if not _is_void_a_class(counts):
        voids = {VOID: counts[ON_VOID].sum(), -1: counts[ON_MINUS_ONE].sum() * is_binary}
        ambiguities.check_voids("iou", classes, voids)


def _is_void_a_class(counts: Floats) -> bool:
    seen = np.flatnonzero(counts[PREDICTED] + counts[ON_VOID]), np.flatnonzero(counts[TRUE])
    return bool(counts[KNOWN, VOID]) if counts[KNOWN].any() else has_void_class(*seen)


def hits_and_mistakes(counts: Floats) -> Floats:
    """Return each class's intersection, and the rest of its union, in two columns."""
    hits, predicted, true, on_void, *_ = counts.copy()
    if _is_void_a_class(counts):
        hits[VOID], true[VOID] = on_void[VOID], on_void.sum()
        predicted += on_void
    return np.column_stack([hits, predicted + true - 2 * hits])


def _pieces(outputs: Array, masks: Array) -> Iterator[tuple[Array, Array]]:
    if outputs.size <= PIECE_VALUES or masks.size == 1:
        yield outputs, masks
    elif len(masks) == 1:
        yield from _pieces(outputs[0], masks[0])
    else:
        step = max(PIECE_VALUES * len(masks) // outputs.size, 1)
        for start in range(0, len(masks), step):
            yield from _pieces(outputs[start : start + step], masks[start : start + step])


def _classes(values: Array) -> NDArray[np.intp]:
    is_in_range = not values.size or 0 <= int(values.min()) <= int(values.max()) < CLASSES_MAX
    if not is_in_range or ((classes := values.astype(np.intp)) != values).any():
        raise TrainError(
            f"iou takes classes from 0 to {CLASSES_MAX - 1}, as logits.argmax(1) or scores > 0.5, "
            "or else a score for each class"
        ).data_free()
    return classes
