"""Computes COCO's mean average precision from tables of detections, and makes such tables small.

A *table* has a row for each group of detections of one class that are neighbours by score. Its
columns are the class, the score, the true objects, the detections, and then for each IoU threshold
the hits, and the detections that count neither way because they lie in a crowd. A class's objects
are in a row without detections. Tables are pooled by joining their rows.

The result depends on the order of all nodes' detections, so groups are cut by rank and keep a real
score. The error is then the same for any scale of the scores, unlike that of a histogram.
"""

import zlib
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from math import nan

import numpy as np
from numpy.typing import NDArray

Table = NDArray[np.float64]
Indices = NDArray[np.int64]
CLASS, SCORE, OBJECTS, DETECTIONS, HITS = range(5)
CLASSES_MAX, ROWS_MAX = 4096, 2048
"""The second limits a table that is sent."""
FEW_OBJECTS = 20.0
"""With fewer objects, a sound node may have any precision."""
POINTS = 96
"""A group is spread over this many scores, divided by the number of nodes."""
HITS_WEIGHT = 4.0
"""All hits of a class get as many groups as false detections that raise the rank by e⁴."""
_HUNDREDTHS = np.float64(np.float32(0.01)) * np.arange(51)
_RECALLS = np.append(_HUNDREDTHS[:50], 1 - _HUNDREDTHS[::-1]).astype(np.float32).astype(np.float64)
"""These are rounded as in torchmetrics, which matters where a recall is exactly one of them."""
_THRESHOLDS = np.linspace(0.5, 0.95, 10).astype(np.float32).astype(np.float64)
_STEPS = 2.0 ** (np.arange(-64, 33) / 4)
_TOP = (1 << 31) - 1


def thresholds_of(argument: float) -> Table:
    """Return the IoU thresholds: the argument, or COCO's ten if that is 0."""
    return np.array([argument]) if argument else _THRESHOLDS


def width_of(argument: float) -> int:
    """Return the number of a table's columns."""
    return HITS + 2 * len(thresholds_of(argument))


def body_bytes_max(argument: float) -> int:
    """Return the room for a table. Both sizes fit into one evaluation, together with an IoU."""
    return 2400 if argument else 3150


def ordered(table: Table) -> Table:
    """Sort rows by class and falling score, after the class's objects. Ties keep their order."""
    return table[_order(table)]


def _order(table: Table) -> Indices:
    return np.lexsort((-table[:, SCORE], table[:, DETECTIONS] > 0, table[:, CLASS]))


def _classes(table: Table) -> Iterator[slice]:
    starts = np.flatnonzero(np.diff(table[:, CLASS], prepend=-1)).tolist()
    return (slice(*each) for each in pairwise([*starts, len(table)]))


def _outcomes(table: Table) -> tuple[Table, Table]:
    """Return the hits and the false detections, with a column for each threshold."""
    hits, ignored = np.hsplit(table[:, HITS:], 2)
    return hits, table[:, DETECTIONS, None] - hits - ignored


def mean_precision(table: Table) -> float:
    """Return an ordered table's mAP over the classes that have objects; NaN if none has."""
    found = [_precision(table[rows]) for rows in _classes(table) if table[rows, OBJECTS].any()]
    return float(np.mean(found)) if found else nan


def _precision(rows: Table, *, is_area: bool = False) -> float:
    hits, false = (each.T.cumsum(1) for each in _outcomes(rows))
    precisions = hits / np.maximum(hits + false.clip(0), 1e-300)
    best = np.maximum.accumulate(precisions[:, ::-1], 1)[:, ::-1]
    if is_area:
        return float((np.diff(hits, prepend=0) * best).sum(1).mean() / rows[:, OBJECTS].sum())
    # Sums of fractions must not miss a recall by rounding.
    needed = _RECALLS * rows[:, OBJECTS].sum() * (1 - 1e-10)
    places = (each.searchsorted(needed) for each in hits)
    total = sum(own[at[at < len(rows)]].sum() for own, at in zip(best, places, strict=True))
    return float(total / (len(hits) * len(_RECALLS)))


class Ranking:
    """Several nodes' tables in one order. Weights have the shape (nodes, classes)."""

    def __init__(self, tables: Sequence[Table], classes: Table | None = None) -> None:
        """``classes`` are the sorted classes of the weights, by default those of the tables."""
        spread = [_spread(each, max(POINTS // len(tables), 2)) for each in tables]
        table = np.concatenate(spread)
        order = _order(table)
        owners = np.arange(len(tables)).repeat(list(map(len, spread)))[order]
        del spread
        self._table = table[order]
        classes = np.unique(table[:, CLASS]) if classes is None else classes
        self.shape = len(tables), len(classes)
        self._cells = owners * len(classes) + classes.searchsorted(self._table[:, CLASS])
        self._hits, self._false = (each.mean(1) for each in _outcomes(self._table))
        self.objects, self.hits = self._by_node(self._table[:, OBJECTS]), self._by_node(self._hits)

    def _by_node(self, values: Table) -> Table:
        sums = np.bincount(self._cells, values, self.shape[0] * self.shape[1])
        return sums.astype(np.float64).reshape(self.shape)

    def value(self, weights: Table, *, is_area: bool = False) -> float:
        """Return the mAP, or NaN without objects.

        ``is_area`` takes the area under each curve in place of COCO's 101 points, one of which a
        single object can add or remove.
        """
        of_rows, found = weights.ravel()[self._cells], []
        for rows in _classes(self._table):
            weighted = self._table[rows] * of_rows[rows, None]
            if weighted[:, OBJECTS].any():
                found.append(_precision(weighted, is_area=is_area))
        return float(np.mean(found)) if found else nan

    def errors(self, weights: Table) -> Table:
        """Return each node's misses plus its false detections, before its own weight. A false one
        counts by the share of its class's hits that it outranks.
        """
        hits, shares = self._hits * weights.ravel()[self._cells], np.zeros(len(self._hits))
        for rows in _classes(self._table):
            below = hits[rows][::-1].cumsum()[::-1]
            shares[rows] = below / (below[0] or 1.0)
        return self.objects - self.hits + self._by_node(self._false * shares)


def _spread(table: Table, points_max: int) -> Table:
    """Divide each group evenly among scores from the previous row's down to its own."""
    codes, detections = _codes(table[:, SCORE]), table[:, DETECTIONS]
    follows = np.append(False, detections[:-1] > 0)[: len(table)] & (detections > 0)
    gaps = np.where(follows, np.diff(codes, prepend=0), 0)
    points = np.clip(np.ceil(detections), 1, points_max).astype(np.int64)
    rows = np.arange(len(table)).repeat(points)
    later = points.cumsum()[rows] - 1 - np.arange(len(rows))
    # A point stands in the middle of its detections, and the last detection has the row's score.
    shares = (later + 0.5) / points[rows] - 0.5 / np.maximum(detections[rows], 1)
    spread = (table / points[:, None])[rows]
    # Hits stay whole. A recall would otherwise be reached later, and at a lower precision.
    if not (table[:, DETECTIONS:] % 1).any():
        counts, done = table[rows, DETECTIONS:], (points[rows] - later)[:, None]
        before, after = (np.rint(counts * n / points[rows, None]) for n in (done - 1, done))
        spread[:, DETECTIONS:] = after - before
    spread[:, CLASS] = table[rows, CLASS]
    spread[:, SCORE] = _scores(codes[rows] - (gaps[rows] * shares.clip(0)).astype(np.int64))
    return spread


def _codes(scores: Table) -> Indices:
    """Number the float32 values from the highest down."""
    bits = (scores + 0.0).astype(np.float32).view(np.int32).astype(np.int64)
    return _TOP - np.where(bits < 0, bits ^ _TOP, bits)


def _scores(codes: Indices) -> Table:
    bits = _TOP - codes
    with np.errstate(invalid="ignore"):
        return np.where(bits < 0, bits ^ _TOP, bits).astype(np.int32).view(np.float32).astype(float)


def compacted(table: Table, rows_max: int) -> Table:
    """Return an ordered table with fewer rows, to which further ones can be added."""
    starts = _finest(table, lambda starts: len(starts) <= rows_max)
    merged = _merged(table, starts)
    # The lowest score would drift downwards with each compaction.
    sums = np.add.reduceat(table[:, SCORE] * table[:, DETECTIONS], starts)
    merged[:, SCORE] = (sums / np.maximum(merged[:, DETECTIONS], 1)).astype(np.float32)
    return merged


def encode(table: Table, bytes_max: int) -> bytes:
    """Encode an ordered table as finely as fits. With hundreds of classes, nothing may fit."""

    def fits(starts: Indices) -> bool:
        return len(starts) <= ROWS_MAX and len(_packed(_merged(table, starts))) <= bytes_max

    return _packed(_merged(table, _finest(table, fits)))


def _finest(table: Table, fits: Callable[[Indices], bool]) -> Indices:
    """Return the first row of each group, for the smallest step that fits, or else the largest."""
    is_detection = table[:, DETECTIONS] > 0
    is_first = np.diff(2 * table[:, CLASS] + is_detection, prepend=-1) != 0
    if fits(starts := np.flatnonzero(is_first | is_detection)):
        return starts
    # A class's best detection stays alone, since the next group is spread from its score.
    is_first[1:] |= (is_first & is_detection)[:-1]
    places = np.concatenate([_places(table[rows]) for rows in _classes(table)])

    def cut(index: int) -> Indices:
        return np.flatnonzero(is_first | (np.diff(places // _STEPS[index], prepend=0) != 0))

    low, high = 0, len(_STEPS) - 1
    while low < high:
        middle = (low + high) // 2
        low, high = (low, middle) if fits(cut(middle)) else (middle + 1, high)
    return cut(high)


def _places(rows: Table) -> Table:
    """Place one class's rows on a scale on which equal steps matter about equally to its AP."""
    objects, ranks = rows[:, OBJECTS].sum(), rows[:, DETECTIONS].cumsum()
    hits, false = (each.mean(1) for each in _outcomes(rows))
    steps = HITS_WEIGHT * np.diff(np.sqrt(hits.cumsum() / max(objects, 1)), prepend=0)
    steps += false / (ranks + 1 + objects / 4)
    # Little is left to gain where the precision is low.
    steps *= np.sqrt((hits.cumsum() + 1) / (ranks + 1))
    middles: Table = steps.cumsum() - steps / 2
    return middles


def _merged(table: Table, starts: Indices) -> Table:
    merged = np.add.reduceat(table, starts)
    merged[:, :OBJECTS] = np.minimum.reduceat(table[:, :OBJECTS], starts)
    return merged


def _packed(table: Table) -> bytes:
    numbers, is_detection = table.copy(), table[:, DETECTIONS] > 0
    numbers[:, SCORE] = _codes(table[:, SCORE]) * is_detection
    numbers[:, :OBJECTS] = np.diff(numbers[:, :OBJECTS], axis=0, prepend=0)
    whole = numbers.astype(np.int64)
    whole[:, SCORE] *= is_detection
    # Neighbouring thresholds have similar counts.
    changes = np.diff(whole[:, DETECTIONS:], axis=1)
    changes[:, changes.shape[1] // 2] = whole[:, HITS + changes.shape[1] // 2]
    whole[:, HITS:] = np.where(changes > 0, 2 * changes - 1, -2 * changes)
    planes = whole.astype("<u4").view(np.uint8).reshape(*whole.shape, 4).transpose(1, 2, 0)
    packer = zlib.compressobj(9, wbits=-15)
    # The scores are nearly random, and would spoil the counts' Huffman code.
    head = packer.compress(planes[:OBJECTS].tobytes()) + packer.flush(zlib.Z_SYNC_FLUSH)
    return head + packer.compress(planes[OBJECTS:].tobytes()) + packer.flush()


def decode(body: bytes, width: int) -> Table:
    """Undo ``encode``.

    Raises:
        ValueError: no detections have such a table.
    """
    unpacker = zlib.decompressobj(-15)
    try:
        content = unpacker.decompress(body, 4 * width * ROWS_MAX + 1)
    except zlib.error as error:
        raise ValueError("the table is damaged") from error
    if not unpacker.eof or unpacker.unused_data or len(content) % (4 * width):
        raise ValueError("the table has a wrong length")
    planes = np.frombuffer(content, np.uint8).reshape(width, 4, -1).astype(np.int64)
    whole = (planes << np.arange(0, 32, 8)[:, None]).sum(1).T
    changes = np.where(whole[:, HITS:] % 2, (whole[:, HITS:] + 1) // 2, -whole[:, HITS:] // 2)
    hits, ignored = (each.cumsum(1) for each in np.hsplit(changes, 2))
    hits += whole[:, DETECTIONS, None]
    whole[:, CLASS] = whole[:, CLASS].cumsum()
    is_detection, sums = whole[:, DETECTIONS] > 0, whole[:, SCORE].cumsum()
    codes = sums - np.maximum.accumulate(sums * ~is_detection)
    table = np.column_stack([whole[:, :HITS], hits, ignored]).astype(np.float64)
    table[:, SCORE] = np.where(is_detection, _scores(codes), 0)
    if codes.max(initial=0) >> 32 or not _is_possible(table):
        raise ValueError("the numbers are impossible")
    return table


def _is_possible(table: Table) -> bool:
    if not np.isfinite(table).all() or table[:, CLASS].max(initial=0) >= CLASSES_MAX:
        return False
    hits, false = _outcomes(table)
    is_first = np.diff(table[:, CLASS], prepend=-1) > 0
    starts = np.flatnonzero(is_first)
    return bool(
        (table[:, HITS:] >= 0).all()
        and (false >= 0).all()
        and (is_first == (table[:, DETECTIONS] == 0)).all()
        and not table[~is_first, OBJECTS].any()
        and (np.add.reduceat(hits, starts) <= table[starts, OBJECTS, None]).all()
    )
