"""Strictly increasing indices near their entropy: Golomb-Rice codes of the gaps between them.

A gap is how many places are skipped since the index before (the first counts from the start), so
indices that decode are strictly increasing by construction. Rice's code of a gap with parameter b:
``gap >> b`` in unary (so many zeros, then a one), and the low b bits as they are (Golomb 1966; Rice
and Plaunt 1971). Every group of 1024 gaps has its own b, the best of three, because density varies
by layer. At 1 % density this takes 1.014 bytes an index, where the entropy is 1.010.

Laid out so that whole groups are coded at once, not bit by bit::

    parameters (one byte a group) · low bits, group by group, b planes of one bit a gap · unary bits

All bits go into bytes from the lowest up. Planes and the unary bits each end at a whole byte.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.base.errors import PayloadError

SIZE_MAX = (1 << 31) - 1
"""Vectors are at most this long: a gap fits 31 bits, and sums of gaps cannot wrap in int64."""

GROUP_GAPS = 1024
PLANE_BYTES = GROUP_GAPS // 8
PARAMETER_MAX = 30
POWERS_OF_TWO = 1 << np.arange(PARAMETER_MAX, dtype=np.int32)
_PLANE_SHIFTS = np.arange(8, dtype=np.uint64)[:, np.newaxis]
_NEIGHBOURS = np.array([[-1], [0], [1]], np.int32)
_HALF_LIFE = 0.6931
"""ln 2: gaps at random have their best parameter near log2(ln 2 · mean)."""


@dataclass(frozen=True, slots=True)
class GapCode:
    """Gaps, and the parameters by which they take the fewest bits."""

    gaps: NDArray[np.int32]
    """Shape (groups, GROUP_GAPS), zeros behind the last."""
    count: int
    parameters: NDArray[np.uint8]
    """Shape (groups,)."""
    unary_bits: int

    @property
    def num_bytes(self) -> int:
        """How many bytes ``encode_gaps`` takes."""
        low_bytes = _low_bytes(self.parameters.tolist(), self.count)
        return self.parameters.size + low_bytes + -(-self.unary_bits // 8)


def plan_gaps(indices: NDArray[np.int64]) -> GapCode:
    """Choose the parameters for strictly increasing ``indices`` in 0 … ``SIZE_MAX`` - 1."""
    num_groups = -(-indices.size // GROUP_GAPS)
    gaps = np.zeros((num_groups, GROUP_GAPS), np.int32)
    flat = gaps.reshape(-1)[: indices.size]
    if indices.size:
        flat[0] = indices[0]
        np.subtract(indices[1:], indices[:-1] + 1, out=flat[1:], casting="same_kind")
    counts = np.full(num_groups, GROUP_GAPS, np.int64)
    counts[-1:] -= num_groups * GROUP_GAPS - indices.size
    means = gaps.sum(axis=1, dtype=np.int64) / counts
    near = np.log2(np.maximum(means * _HALF_LIFE, 1.0)).astype(np.int32)
    candidates = np.minimum(np.maximum(near + _NEIGHBOURS, 0), PARAMETER_MAX)
    quotients = np.array(
        [(gaps >> each[:, np.newaxis]).sum(axis=1, dtype=np.int64) for each in candidates]
    )
    best = (quotients + counts * candidates).argmin(axis=0), np.arange(num_groups)
    unary_bits = int(quotients[best].sum()) + indices.size
    return GapCode(gaps, indices.size, candidates[best].astype(np.uint8), unary_bits)


def encode_gaps(code: GapCode) -> bytes:
    """Write ``code`` in ``code.num_bytes`` bytes."""
    if not code.count:
        return b""
    parameters = code.parameters[:, np.newaxis]
    quotients = (code.gaps >> parameters).reshape(-1)[: code.count]
    unary = np.zeros(code.unary_bits, np.uint8)
    unary[(quotients + np.int64(1)).cumsum() - 1] = 1
    num_planes = int(parameters.max())
    planes = np.empty((parameters.size, num_planes, PLANE_BYTES), np.uint8)
    for first in range(0, num_planes, 8):
        octets = (code.gaps >> first).astype(np.uint8)
        for place in range(first, min(first + 8, num_planes)):
            plane = octets & np.uint8(1 << (place - first))
            planes[:, place] = np.packbits(plane, axis=1, bitorder="little")
    low = planes[:-1][np.arange(num_planes) < parameters[:-1]]
    last = planes[-1, : code.parameters[-1], : PLANE_BYTES - _unused_bytes(code.count)]
    parts = (parameters, low, last, np.packbits(unary, bitorder="little"))
    return b"".join([part.tobytes() for part in parts])


def decode_gaps(code: NDArray[np.uint8], count: int, size: int) -> NDArray[np.int64]:
    """Return the ``count`` indices of ``code``, strictly increasing and below ``size``.

    Time and memory are in proportion to the length of ``code``.

    Raises:
        PayloadError: ``code`` is shorter or longer than ``count`` gaps, a parameter is too large,
            or an index is outside the vector.
    """
    num_groups = -(-count // GROUP_GAPS)
    parameters = code[:num_groups]
    listed = parameters.tolist()
    if len(listed) < num_groups or max(listed, default=0) > PARAMETER_MAX:
        raise PayloadError(f"expected {num_groups} parameters of at most {PARAMETER_MAX}")
    unary_start = num_groups + _low_bytes(listed, count)
    if unary_start > code.size:
        raise PayloadError(f"the low bits of {count} gaps are cut off")
    ends = _read_unary(code[unary_start:], count)
    if not count:
        return ends
    # This bounds the sum of the quotients, so neither a shift nor a sum can wrap to a valid index.
    if ends[-1] >= size:
        raise PayloadError(f"a gap reaches outside the vector of {size}")
    steps = np.empty(count, np.int64)
    np.subtract(ends[1:], ends[:-1], out=steps[1:])
    steps -= 1
    steps[0] = ends[0]
    # The last group may be short, and in a small update it is the only one.
    last, border = (num_groups - 1) * GROUP_GAPS, num_groups + PLANE_BYTES * sum(listed[:-1])
    if last:
        gaps = steps[:last].reshape(-1, GROUP_GAPS)
        _append_to_groups(gaps, code[num_groups:border], parameters[:-1])
    _append_to_group(steps[last:], code[border:unary_start], listed[-1])
    steps[1:] += 1
    indices = steps.cumsum(out=steps)
    if indices[-1] >= size:
        raise PayloadError(f"index {indices[-1]} is outside the vector of {size}")
    return indices


def _read_unary(code: NDArray[np.uint8], count: int) -> NDArray[np.int64]:
    """Return the places of the ``count`` ones, each of which ends a quotient."""
    # As booleans, numpy finds them several times as fast.
    (ends,) = np.unpackbits(code, bitorder="little").view(np.bool_).nonzero()
    if ends.size != count or (ends[-1] // 8 + 1 if count else 0) != code.size:
        raise PayloadError(f"expected {count} whole gaps, found {ends.size} in {code.size} bytes")
    return ends


def _append_to_group(gaps: NDArray[np.int64], code: NDArray[np.uint8], parameter: int) -> None:
    """Turn one group's quotients into its gaps, in place; ``code`` has its planes."""
    planes = code.reshape(parameter, -(-gaps.size // 8))
    bits = np.unpackbits(planes, axis=1, count=gaps.size, bitorder="little")
    gaps <<= parameter
    gaps |= POWERS_OF_TWO[:parameter] @ bits


def _append_to_groups(
    gaps: NDArray[np.int64], code: NDArray[np.uint8], parameters: NDArray[np.uint8]
) -> None:
    """Do the same for whole groups, shape (groups, GROUP_GAPS), all at once."""
    listed = parameters.tolist()
    shape = (len(listed), max(listed), PLANE_BYTES)
    if min(listed) == max(listed):
        gaps <<= listed[0]
        planes = code.reshape(shape)
    else:
        gaps <<= parameters.astype(np.int64)[:, np.newaxis]
        planes = np.zeros(shape, np.uint8)
        planes[np.arange(shape[1]) < parameters[:, np.newaxis]] = code.reshape(-1, PLANE_BYTES)
    for first in range(0, shape[1], 8):
        octets = _join_planes(planes[:, first : first + 8])
        gaps |= octets.astype(np.int64) << first if first else octets


def _join_planes(planes: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return the bytes, shape (groups, GROUP_GAPS), whose bits up to eight planes hold."""
    # Eight gaps to a word: a bit that moves by less than eight places stays in its byte.
    words = np.unpackbits(planes, axis=2, bitorder="little").view(np.uint64)
    words <<= _PLANE_SHIFTS[: planes.shape[1]]
    octets: NDArray[np.uint8] = np.bitwise_or.reduce(words, axis=1).view(np.uint8)
    return octets


def _low_bytes(parameters: list[int], count: int) -> int:
    """Return the bytes of all planes of ``count`` gaps."""
    return PLANE_BYTES * sum(parameters) - _unused_bytes(count) * sum(parameters[-1:])


def _unused_bytes(count: int) -> int:
    """Return how much shorter the planes of the last group are."""
    return -count % GROUP_GAPS // 8
