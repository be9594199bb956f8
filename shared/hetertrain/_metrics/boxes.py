"""Matches one frame's detections to its objects, by the rules of COCO (Lin et al. 2014)."""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.evaluation.average_precision import (
    CLASS,
    DETECTIONS,
    HITS,
    OBJECTS,
    SCORE,
    Table,
)

Flags = NDArray[np.bool_]
DETECTIONS_MAX = 100
"""Only the best detections of each class in a frame count."""


class Boxes(NamedTuple):
    """The detections or the objects of one frame."""

    corners: Table
    """x1, y1, x2 and y2, with the shape (boxes, 4)."""
    labels: Table
    values: Table
    """A detection's score. For an object, 1 marks a crowd, in which no detection counts."""

    def only(self, rows: Flags | NDArray[np.intp]) -> Boxes:
        """Return some of the boxes."""
        return Boxes(*(each[rows] for each in self))


def match(found: Boxes, true: Boxes, thresholds: Table) -> Table:
    """Return the frame's table (see ``average_precision``), with a row for each detection."""
    found = found.only(np.lexsort((-found.values, found.labels)))
    ranks = np.arange(len(found.labels)) - found.labels.searchsorted(found.labels)
    found, is_crowd = found.only(ranks < DETECTIONS_MAX), true.values != 0
    overlaps = _overlaps(found, true, is_crowd)
    hits = _hits(overlaps[:, ~is_crowd], thresholds)
    ignored = ~hits & (overlaps[:, is_crowd].max(1, initial=0)[:, None] >= thresholds)
    classes = np.union1d(found.labels, true.labels)
    table = np.zeros((len(classes) + len(hits), HITS + 2 * len(thresholds)))
    heads, rows = table[: len(classes)], table[len(classes) :]
    heads[:, CLASS] = classes
    heads[:, OBJECTS] = (true.labels[~is_crowd] == classes[:, None]).sum(1)
    rows[:, CLASS], rows[:, SCORE] = found.labels, found.values.astype(np.float32)
    rows[:, DETECTIONS], rows[:, HITS:] = 1, np.hstack([hits, ignored])
    return table


def _overlaps(found: Boxes, true: Boxes, is_crowd: Flags) -> Table:
    """Return the IoU of each detection with each object of its class, and else 0."""
    ours, theirs = found.corners[:, None], true.corners[None]
    sides = np.minimum(ours[..., 2:], theirs[..., 2:]) - np.maximum(ours[..., :2], theirs[..., :2])
    common = sides.clip(0).prod(2) * (found.labels[:, None] == true.labels)
    own, other = ((each[..., 2:] - each[..., :2]).prod(2) for each in (ours, theirs))
    union = np.where(is_crowd, own, own + other - common)
    shares: Table = np.divide(common, union, out=np.zeros_like(common), where=common > 0)
    return shares


def _hits(overlaps: Table, thresholds: Table) -> Flags:
    """Give each detection in turn the free object that it overlaps most, or the last of equals."""
    hits = np.zeros((len(overlaps), len(thresholds)), bool)
    is_free = np.ones((len(thresholds), overlaps.shape[1]), bool)
    for index in np.flatnonzero(overlaps.max(1, initial=0) >= thresholds[0]):
        offered = overlaps[index, ::-1] * is_free
        hits[index] = is_hit = offered.max(1) >= thresholds
        is_free[is_hit, offered.argmax(1)[is_hit]] = False
    return hits
