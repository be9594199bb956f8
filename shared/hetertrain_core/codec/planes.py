"""Rebuilds a model exactly from any similar one, without its sender knowing which.

The values of a *segment* of 256 lie on a grid: each is an integer times a power of two. The sender
offers the bits of those integers in *planes*, the lowest first. After p planes, the receiver takes
for each value the integer with these low bits that is nearest to the value it holds. That is right
once the two models differ by less than 2**(p - 1) grid points, which a checksum tells. So a segment
costs the logarithm of the distance (source coding with side information: Slepian and Wolf 1973).

Each segment goes through *stages* until its checksum matches: ``INDEX`` (its grid and checksum),
planes 1 to ``PLANES_MAX``, and ``FLOATS``. A segment without a grid skips the planes. Checksums
only guide the transfer; the caller verifies the whole model by its digest.
"""

import hashlib
from collections import defaultdict
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.base.errors import PayloadError
from hetertrain_core.codec.balance import Tensor
from hetertrain_core.codec.payload import Floats, Memory, runs
from hetertrain_core.codec.scales import GRID_MAX, NO_GRID, Values, rounder

SEGMENT_VALUES = 256
MODEL_VALUES_MIN = 1 << 18
"""A smaller model, of under 1 MiB, travels whole: it is not worth the round trips."""
PLANES_MAX = 20
INDEX, FLOATS, DONE = 0, PLANES_MAX + 1, PLANES_MAX + 2
DISTANCE_POINTS = 5
"""``near`` leaves a model at most so many grid points from the other: four planes cover eight."""
_BATCH_SEGMENTS = 256
"""So many segments are processed at a time, to stay in the cache."""
_ENTRY = np.dtype([("grid", "i1"), ("checksum", "<u4")])
_MULTIPLIERS = np.frombuffer(hashlib.shake_128(b"hetertrain").digest(8 * SEGMENT_VALUES), "<u8")

Segments = NDArray[np.intp]
"""Numbers of segments, strictly increasing."""


def num_segments(size: int) -> int:
    """Return how many segments a vector of ``size`` values has; the last is padded with zeros."""
    return -(-size // SEGMENT_VALUES)


def stage_bytes(stage: int) -> int:
    """Return how many bytes one segment takes in a stage."""
    return {INDEX: _ENTRY.itemsize, FLOATS: 4 * SEGMENT_VALUES}.get(stage, SEGMENT_VALUES // 8)


def near(
    vector: Values, other: Values, tensors: Sequence[Tensor], points: int = DISTANCE_POINTS
) -> Values:
    """Round a model so that it is cheap to rebuild for a node that holds ``other``.

    Both have shape ``(size,)``. No value moves by more than the largest difference in its segment,
    divided by ``points``. Statistics, small tensors, and what is equal in both stay as they are.
    """
    result, end = vector.copy(), 0
    for tensor in tensors:
        first, end = num_segments(end) * SEGMENT_VALUES, end + tensor.size
        if not tensor.takes_grid:
            continue
        inside = slice(first, end - end % SEGMENT_VALUES)
        own, theirs = (each[inside].reshape(-1, SEGMENT_VALUES) for each in (result, other))
        for batch in runs(len(own), _BATCH_SEGMENTS):
            distances = np.abs(own[batch] - theirs[batch]).max(axis=1, keepdims=True)
            grids = np.frexp(distances / points)[1]
            offsets = rounder(grids.clip(-GRID_MAX, GRID_MAX))
            np.subtract(own[batch] + offsets, offsets, out=own[batch], where=distances > 0)
    return result


class PlaneSource:
    """A model on offer; nobody may write to its vector."""

    def __init__(self, vector: Floats) -> None:
        self.vector = vector
        self._index = np.zeros(num_segments(vector.size), _ENTRY)
        self._is_indexed = np.zeros(self._index.size, np.bool_)

    def read(self, stage: int, segments: Segments) -> bytes:
        """Return one stage of some segments, which must exist."""
        return b"".join(self._read(stage, segments[batch]) for batch in _batches(segments))

    def _read(self, stage: int, segments: Segments) -> bytes:
        is_indexed = self._is_indexed[segments].all()
        if stage == INDEX and is_indexed:
            return self._index[segments].tobytes()
        rows: Values = _rows(self.vector, segments)[segments - segments[0]]
        if stage == FLOATS:
            return rows.astype("<f4", copy=False).tobytes()
        if not is_indexed:
            self._index["grid"][segments] = _grids(rows)
            self._index["checksum"][segments] = _checksums(rows)
            self._is_indexed[segments] = True
        if stage == INDEX:
            return self._index[segments].tobytes()
        points = _points(rows, self._index["grid"][segments])
        return np.packbits(points & (1 << (stage - 1)) != 0, bitorder="little").tobytes()


class PlaneReplica:
    """Turns the model in ``vector`` into a source's, in place."""

    def __init__(self, vector: Memory, first_stage: int = INDEX) -> None:
        self.vector = vector
        count = num_segments(vector.size)
        self.stages = np.full(count, first_stage, np.uint8)
        """The stage that each segment needs next, or ``DONE``."""
        self._index = np.zeros(count, _ENTRY)
        self._planes = defaultdict[int, NDArray[np.uint8]](
            lambda: np.zeros((count, stage_bytes(1)), np.uint8)
        )

    @property
    def is_done(self) -> bool:
        """Whether every segment matches its checksum."""
        return bool(self.stages.min() == DONE)

    def write(self, stage: int, segments: Segments, content: bytes | memoryview) -> bool:
        """Apply what ``PlaneSource.read`` returned; return whether any segment needed this stage.

        Raises:
            PayloadError: the content has the wrong length, or a segment does not exist.
        """
        width = stage_bytes(stage)
        if len(content) != width * segments.size or (segments >= self.stages.size).any():
            raise PayloadError(f"{len(content)} bytes are not stage {stage} of these segments")
        is_due = self.stages[segments] == stage
        code = np.frombuffer(content, np.uint8).reshape(-1, width)[is_due]
        segments = segments[is_due]
        for batch in _batches(segments):
            self._write(stage, segments[batch], code[batch])
        return bool(segments.size)

    def _write(self, stage: int, segments: Segments, code: NDArray[np.uint8]) -> None:
        span, at = _rows(self.vector, segments), segments - segments[0]
        if stage == FLOATS:
            guess, is_right = code.view("<f4"), np.ones(segments.size, np.bool_)
        else:
            if stage == INDEX:
                self._index[segments] = code.view(_ENTRY)[:, 0]
            else:
                self._planes[stage][segments] = code
            index = self._index[segments]
            guess = span[at] if stage == INDEX else self._nearest(span[at], segments, stage)
            is_right = _checksums(guess) == index["checksum"]
            self.stages[segments] = np.where(index["grid"] == NO_GRID, FLOATS, stage + 1)
        self.stages[segments[is_right]] = DONE
        if stage != INDEX and is_right.any():
            span[at[is_right]] = guess[is_right]
            start = int(segments[0]) * SEGMENT_VALUES
            values = span.ravel()[: self.vector.size - start]
            self.vector[start : start + values.size] = values

    def _nearest(self, rows: Values, segments: Segments, num_planes: int) -> Values:
        """Return the grid points nearest to ``rows`` that have the low bits received so far."""
        low = np.zeros(rows.shape, np.uint8 if num_planes <= 8 else np.int32)
        for plane in range(num_planes, 0, -1):
            low += low
            low += np.unpackbits(self._planes[plane][segments], axis=1, bitorder="little")
        grids = self._index["grid"][segments]
        points = _points(rows, grids) - (1 << (num_planes - 1))
        points += (low - points) & ((1 << num_planes) - 1)
        return points.astype(np.float32) * _spacings(grids)


def _batches(segments: Segments) -> list[slice]:
    """Split segments into batches that lie close together."""
    starts = np.flatnonzero(np.diff(segments // _BATCH_SEGMENTS, prepend=-1)).tolist()
    return [slice(*ends) for ends in zip(starts, [*starts[1:], segments.size], strict=False)]


def _rows(vector: Floats, segments: Segments) -> Values:
    """Return all segments from the first to the last of ``segments``, one in each row."""
    values = vector[int(segments[0]) * SEGMENT_VALUES : (int(segments[-1]) + 1) * SEGMENT_VALUES]
    if padding := -values.size % SEGMENT_VALUES:
        values = np.pad(values, (0, padding))
    return values.reshape(-1, SEGMENT_VALUES)


def _spacings(grids: NDArray[np.integer]) -> Values:
    spacings: Values = np.ldexp(np.float32(1), grids.clip(-GRID_MAX, GRID_MAX))[:, np.newaxis]
    return spacings


def _points(rows: Values, grids: NDArray[np.integer]) -> NDArray[np.int32]:
    """Return the nearest grid points. A value out of range gives any, and fails the checksum."""
    with np.errstate(all="ignore"):
        scaled = rows * (1 / _spacings(grids))
        return np.rint(scaled, out=scaled).astype(np.int32)


def _grids(rows: Values) -> NDArray[np.int8]:
    """Return the coarsest grid of each row, if its integers fit into ``PLANES_MAX`` bits."""
    finest = np.frexp(np.abs(rows).max(axis=1))[1] - (PLANES_MAX - 1)
    finest = finest.clip(-GRID_MAX, GRID_MAX - 32)
    points = _points(rows, finest)
    rebuilt = points.astype(np.float32) * _spacings(finest)
    is_on_grid = (rebuilt.view(np.uint32) == rows.view(np.uint32)).all(axis=1)
    # The added bit gives a row of zeros a coarse grid.
    bits = np.bitwise_or.reduce(points, axis=1) | 1 << 30
    return np.asarray(
        np.where(is_on_grid, finest + np.frexp(bits & -bits)[1] - 1, NO_GRID), np.int8
    )


def _checksums(rows: Values) -> NDArray[np.uint32]:
    """Hash each row's bits by multiplying and shifting (Dietzfelbinger 1996)."""
    sums = np.einsum("ij,j", rows.view(np.uint32).astype(np.uint64), _MULTIPLIERS)
    checksums: NDArray[np.uint32] = (sums >> 32).astype(np.uint32)
    return checksums
