"""Finds out whether boxes are in another convention or scale than the mAP takes.

True boxes show that by themselves, since an inverted box is no object. Detections do not,
because an untrained model may predict anything. They are refused only if they find far more objects
once they are converted, and find these in their own frames and not in any frame alike.
"""

from collections.abc import Callable, Iterator, Sequence
from math import sqrt

import numpy as np

from hetertrain._metrics.boxes import Boxes
from hetertrain_core.base.errors import TrainError
from hetertrain_core.evaluation.average_precision import Table

FRAMES_MAX, BOXES_MAX = 64, 12
"""The size of a sample: its frames, and the detections and the objects of each."""
EMPTY_SHARE_MAX = 0.1
"""So many true boxes may be damaged annotations."""
LOOSE, TIGHT, TIGHT_WEIGHT = 0.5, 0.9, 4
"""A find needs the first IoU. One with the second is so rare by chance that it weighs more."""
DEVIATIONS = 4
"""A conversion must add this many standard deviations of chance finds."""
_CONVERSIONS: dict[str, Callable[[Table, Table], tuple[Table, Table]]] = {
    "x, y, width and height": lambda first, second: (first, first + second),
    "a centre, a width and a height": lambda at, size: (at - size / 2, at + size / 2),
    "x1, x2, y1 and y2": lambda xs, ys: tuple(np.moveaxis(np.stack([xs, ys], -1), -2, 0)),
    "y before x": lambda first, second: (first[..., ::-1], second[..., ::-1]),
}
_REMEDY = "mean_average_precision takes both as x1, y1, x2 and y2, in one scale"


def sample_of(pairs: Sequence[tuple[Boxes, Boxes]]) -> Table:
    """Return the best detections and the objects of the first frames that have both.

    The shape is (frames, 2, ``BOXES_MAX``, 4), and NaN fills the rest.
    """
    pairs = [pair for pair in pairs if all(len(each.labels) for each in pair)][:FRAMES_MAX]
    sample = np.full((len(pairs), 2, BOXES_MAX, 4), np.nan)
    for row, (found, true) in zip(sample, pairs, strict=True):
        objects = true.corners[:BOXES_MAX]
        best = found.corners[np.argsort(-found.values, kind="stable")[: len(objects)]]
        row[0, : len(best)], row[1, : len(objects)] = best, objects
    return sample


def num_empty(true: Boxes) -> int:
    """Count the boxes that are inverted, or padding. Rounding may make a small object's flat."""
    is_padding = (true.corners == true.corners[:, :1].clip(max=0)).all(1)
    return int((is_padding | (true.corners[:, 2:] < true.corners[:, :2]).any(1)).sum())


def check(sample: Table, objects: float, empty: float) -> None:
    """Refuse an evaluation with a ``sample``, in which ``empty`` of the ``objects`` are no boxes.

    Raises:
        TrainError: the boxes have another convention or scale.
    """
    if empty > EMPTY_SHARE_MAX * objects:
        raise TrainError(
            "more than a tenth of the true boxes have x2 < x1 or y2 < y1 or are padding, so they "
            "are no corners. Convert widths and heights or centres to x1, y1, x2 and y2, as "
            "torchvision's box_convert does, and give padding the label -1"
        ).data_free()
    found, true = sample[:, 0], sample[:, 1]
    most = TIGHT_WEIGHT * int(np.isfinite(true[..., 0]).sum())
    if not _is_far_more(most, given := _finds(found, true)):
        return
    text, ours, theirs = max(_readings(found, true), key=lambda each: _finds(*each[1:]))
    finds = _finds(ours, theirs)
    others = np.roll(theirs, len(sample) // 2, axis=0)
    if _is_far_more(finds, max(given, _finds(ours, others) if len(sample) > 1 else 0)):
        raise TrainError(f"the boxes match only if {text}: {_REMEDY}").data_free()


def _is_far_more(finds: float, usual: float) -> bool:
    return finds > 2 * usual and finds - usual >= DEVIATIONS * sqrt(finds + usual)


def _readings(found: Table, true: Table) -> Iterator[tuple[str, Table, Table]]:
    """Yield the detections and the objects after each conversion, with its description."""
    scaled = "another scale, such as shares of the frame or a resized frame's pixels"
    yield f"the detections have {scaled}", _rescaled(found, true), true
    for name, convert in _CONVERSIONS.items():
        ours, theirs = (np.concatenate(convert(b[..., :2], b[..., 2:]), -1) for b in (found, true))
        yield f"the detections have {name}", ours, true
        yield f"the true boxes have {name}", found, theirs
        yield f"the detections have {name}, and {scaled}", _rescaled(ours, true), true
        yield f"the true boxes have {name}, and {scaled}", _rescaled(found, theirs), theirs


def _rescaled(found: Table, true: Table) -> Table:
    """Scale both axes by the median factors of the pairs that some factors would make alike."""
    ours, theirs = found[:, :, None], true[:, None]
    with np.errstate(all="ignore"):
        factors = np.tile(theirs[..., 2:] / ours[..., 2:], 2)
        alike = factors[_overlaps(ours * factors, theirs) >= LOOSE]
        return found * np.median(alike, 0) if len(alike) else found


def _finds(found: Table, true: Table) -> float:
    """Count the objects that a detection of their frame overlaps, whatever its class."""
    overlaps = _overlaps(found[:, :, None], true[:, None])
    loose, tight = ((overlaps >= each).any(1).sum() for each in (LOOSE, TIGHT))
    return float(loose + (TIGHT_WEIGHT - 1) * tight)


def _overlaps(ours: Table, theirs: Table) -> Table:
    with np.errstate(all="ignore"):
        ends = np.minimum(ours[..., 2:], theirs[..., 2:])
        common = (ends - np.maximum(ours[..., :2], theirs[..., :2])).clip(0).prod(-1)
        own, other = ((each[..., 2:] - each[..., :2]).prod(-1) for each in (ours, theirs))
        shares: Table = common / (own + other - common)
    return shares
