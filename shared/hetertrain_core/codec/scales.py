"""The section that version 3 of the codec puts before the levels: a step for each tensor, and
*literals* for the values that no step suits. docs/reference/protocol/codec.md has the byte layout.

The difference between two versions of a large model also names a *grid* for each tensor. The
resulting model is rounded to it, so that any node can fetch that model cheaply (``planes``).
"""

import struct
from dataclasses import dataclass

import numpy as np
import zstandard
from numpy.typing import NDArray

from hetertrain_core.base.errors import PayloadError

NO_GRID, GRID_MAX = -128, 100
"""A grid is the exponent of a power of two, from ``-GRID_MAX`` to ``GRID_MAX``."""
TENSORS_MAX = 1 << 16
TENSOR_BYTES, LITERAL_BYTES = 9, 2
_COUNTS = struct.Struct("<III")
_RUN_VALUES = 1 << 16

Values = NDArray[np.float32]
Places = NDArray[np.int32]


@dataclass(frozen=True, slots=True)
class Scales:
    """The tensors and the literals of one payload."""

    ends: NDArray[np.int64]
    """The index after each tensor's last value, strictly increasing."""
    factors: Values
    """Each tensor's step, as a multiple of the payload's."""
    grids: NDArray[np.int8]
    places: Places
    """The indices of the literals, strictly increasing."""
    literals: Values

    def bounds(self, run: slice) -> NDArray[np.int64]:
        """Return where each tensor starts and the last one ends, limited to ``run``."""
        bounds: NDArray[np.int64] = np.maximum(np.concatenate(([0], self.ends)), run.start)
        np.minimum(bounds, run.stop, out=bounds)
        return bounds

    def _factors_at(self, run: slice, places: Places | None) -> Values:
        """Return the factor of each value in ``run``, or of those at ``places`` within it."""
        bounds = self.bounds(run) - run.start
        if places is not None:
            bounds = places.searchsorted(bounds.astype(places.dtype))
        return self.factors.repeat(bounds[1:] - bounds[:-1])

    def apply(
        self, run: slice, places: Places | None, values: Values
    ) -> tuple[Places | None, Values]:
        """Scale a block's ``values`` in place, and return its places and values with the literals.

        A literal replaces the level at its index. ``places`` is None for a dense block.
        """
        values *= self._factors_at(run, places)
        if not self.places.size:
            return places, values
        inside = slice(*self.places.searchsorted((run.start, run.stop)))
        own, literals = self.places[inside] - np.int32(run.start), self.literals[inside]
        if places is None:
            values[own] = literals
        elif own.size:
            at = np.searchsorted(places, own)
            is_new = at == np.searchsorted(places, own, side="right")
            values[at[~is_new]] = literals[~is_new]
            places = np.insert(places, at[is_new], own[is_new])
            values = np.insert(values, at[is_new], literals[is_new])
        return places, values

    def round_to_grids(self, vector: Values, run: slice) -> None:
        """Round the tensors that have a grid in place, within one ``run`` of a model."""
        bounds = self.bounds(run)
        for index in np.flatnonzero((self.grids != NO_GRID) & (np.diff(bounds) > 0)):
            tensor, offset = vector[bounds[index] : bounds[index + 1]], rounder(self.grids[index])
            for start in range(0, tensor.size, _RUN_VALUES):
                part = tensor[start : start + _RUN_VALUES]
                part += offset
                part -= offset

    def to_bytes(self) -> bytes:
        """Return the section of a payload."""
        gaps = (np.diff(self.places, prepend=-1) - 1).astype("<u4").tobytes()
        gaps = gaps and zstandard.ZstdCompressor(level=1).compress(gaps)
        halves = (self.literals.view(np.uint32) >> 16).astype("<u2")
        arrays = (self.ends.astype("<u4"), self.factors.astype("<f4"), self.grids, halves)
        counts = _COUNTS.pack(self.ends.size, self.places.size, len(gaps))
        return b"".join((counts, *(each.tobytes() for each in arrays), gaps))


def rounder(grids: NDArray[np.int8]) -> Values:
    """Return the number that, added and then subtracted, rounds a float32 to each grid."""
    offsets: Values = np.ldexp(np.float32(1.5 * 2**23), grids)
    return offsets


def as_literals(values: Values) -> Values:
    """Truncate to bfloat16. Rounding up could take a shrinking variance below zero."""
    return (values.view(np.uint32) & np.uint32(0xFFFF_0000)).view(np.float32)


def read_scales(body: NDArray[np.uint8], size: int) -> tuple[Scales, NDArray[np.uint8]]:
    """Read the section at the start of a payload's ``body``, for a vector of ``size`` values.

    Returns:
        The section, and the bytes that follow it.

    Raises:
        PayloadError: the section is malformed.
    """
    if body.size < _COUNTS.size:
        raise PayloadError("the payload ends before its tensors")
    count, num_literals, gap_bytes = _COUNTS.unpack_from(body.data)
    lengths = (_COUNTS.size, 4 * count, 4 * count, count, LITERAL_BYTES * num_literals, gap_bytes)
    if not 0 < count <= TENSORS_MAX or sum(lengths) > body.size:
        raise PayloadError(f"{count} tensors and {num_literals} literals in {body.size} bytes")
    _, ends, factors, grids, halves, gaps, rest = np.split(body, np.cumsum(lengths))
    scales = Scales(
        ends.view("<u4").astype(np.int64),
        factors.view("<f4").astype(np.float32),
        grids.astype(np.int8),
        _read_places(gaps, num_literals, size),
        (halves.view("<u2").astype(np.uint32) << 16).view(np.float32),
    )
    if scales.ends[-1] != size or (np.diff(scales.ends, prepend=0) <= 0).any():
        raise PayloadError(f"the tensors do not divide a vector of {size} values")
    if not (np.isfinite(scales.factors) & (scales.factors > 0)).all():
        raise PayloadError("a tensor's factor is not a positive number")
    if (np.abs(scales.grids[scales.grids != NO_GRID]) > GRID_MAX).any():
        raise PayloadError(f"a tensor's grid is beyond ±{GRID_MAX}")
    return scales, rest


def _read_places(frame: NDArray[np.uint8], count: int, size: int) -> Places:
    if not count and not frame.size:
        return np.empty(0, np.int32)
    try:
        if not count or zstandard.frame_content_size(frame.data) != 4 * count:
            raise PayloadError(f"expected the indices of {count} literals")
        gaps = zstandard.ZstdDecompressor().decompress(frame.data, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise PayloadError(f"the literals' indices are malformed: {error}") from error
    places = np.cumsum(np.frombuffer(gaps, "<u4").astype(np.int64) + 1) - 1
    if places[-1] >= size:
        raise PayloadError(f"a literal is outside the vector of {size} values")
    return places.astype(np.int32)
