"""The bytes of an encoded delta, and the reader that trusts none of them.

A payload is a header and a body, all little-endian, and says all that a reader needs::

    header  version u8 · form u8 · reserved u16 · size u32 · step f32 · shift f32
    FLOATS  the values, size x float32
    LEVELS  blocks of 2**20 values (``levels``), the last one shorter; nothing: all are zero

Level k stands for ``k · step + shift``, level -k for the same below zero, and level 0 for zero. In
version 1, one step serves the whole vector. Version 3 has ``scales`` before its blocks.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from enum import IntEnum
from math import isfinite
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.base.errors import NonFiniteError, PayloadError
from hetertrain_core.codec.indices import SIZE_MAX
from hetertrain_core.codec.levels import LevelBlock, Levels, Reader
from hetertrain_core.codec.scales import NO_GRID, Scales, read_scales

CODEC_VERSION, SCALED_VERSION = 1, 3
"""Every node reads the first. One that sets ``NodeState.codec`` reads both."""
BLOCK_VALUES = 1 << 20
RUN_VALUES = 1 << 16
"""So many are worked on at a time, to stay in the cache."""
FLOAT_BYTES = 4
LITTLE_FLOAT = np.dtype("<f4")
MAGNITUDE_BITS = np.uint32(0x7FFF_FFFF)
"""Magnitudes order as the integers that their bits spell; infinity and NaN are the largest."""
LARGEST = np.float32(1e38)
"""Magnitudes below this have levels that stay finite."""
LEAST = 1e-30
"""Smaller magnitudes than this count as zero: a step that small could underflow."""
NOT_FINITE = "the delta holds NaN or infinity; lower the learning rate or skip the step"
_MOVED_BYTES = 1 << 20
_HEADER = struct.Struct("<BBHIff")

MINIMUM_BUDGET_BYTES = _HEADER.size
"""The shortest payload: a header that keeps no value. No budget may be below it."""


class Form(IntEnum):
    """How a payload holds its values."""

    FLOATS = 0
    LEVELS = 1


class Floats(Protocol):
    """Float32 numbers, shape (size,), that are read a part at a time; a numpy array is one."""

    @property
    def size(self) -> int:
        """How many numbers."""

    def __getitem__(self, run: slice, /) -> NDArray[np.float32]:
        """Return a part, which the caller does not write to."""


class Memory(Floats, Protocol):
    """Room for a vector; a numpy array is one."""

    def __setitem__(self, run: slice, values: NDArray[np.float32], /) -> None:
        """Replace a part."""


def runs(size: int, length: int = BLOCK_VALUES) -> Iterator[slice]:
    """Return the places of the blocks of a vector, or of its parts of another ``length``."""
    for start in range(0, size, length):
        yield slice(start, min(start + length, size))


def peak_of(values: Floats) -> float:
    """Return the largest magnitude, in one pass: NaN or infinity if a value is, 0 without any."""
    parts = (values[run].view(np.uint32) & MAGNITUDE_BITS for run in runs(values.size, RUN_VALUES))
    return float(np.uint32(max((int(part.max()) for part in parts), default=0)).view(np.float32))


def is_finite(values: NDArray[np.float32]) -> bool:
    """Tell whether no value is NaN or infinite."""
    return isfinite(peak_of(values))


@dataclass(slots=True)
class Decoded:
    """The finite values that a payload keeps of a vector of ``size``; all others are zero.

    They stay levels until they are used, a block at a time, so whatever is done with them takes
    little memory.
    """

    size: int
    floats: NDArray[np.float32] | None = None
    """All values, where they are exact."""
    blocks: tuple[LevelBlock, ...] = ()
    """Else their levels; none: all are zero."""
    step: float = 0.0
    shift: float = 0.0
    _norm: float | None = field(default=None, compare=False)
    scales: Scales | None = None
    """A factor for each tensor's levels, and the literals; None in version 1."""
    _peak: float | None = field(default=None, init=False, compare=False, repr=False)
    _table: NDArray[np.float32] | None = field(default=None, init=False, compare=False, repr=False)

    @property
    def num_kept(self) -> int:
        """How many values the payload keeps."""
        if self.floats is not None:
            return self.size
        num_literals = 0 if self.scales is None else self.scales.places.size
        return num_literals + sum(int(np.count_nonzero(block.levels)) for block in self.blocks)

    @property
    def has_grids(self) -> bool:
        """Whether ``applied_to`` rounds, so that its result is not exactly the sum."""
        return self.scales is not None and bool((self.scales.grids != NO_GRID).any())

    @property
    def num_bytes(self) -> int:
        """How much memory the values take."""
        if self.floats is not None:
            return self.floats.nbytes
        places = (block.places for block in self.blocks if block.places is not None)
        return sum(part.nbytes for part in (*places, *(block.levels for block in self.blocks)))

    def scaled(self, factor: float) -> Decoded:
        """Return all values times ``factor``."""
        floats = None if self.floats is None else self.floats * np.float32(factor)
        step, shift, scales = self.step * factor, self.shift * factor, self.scales
        if scales is not None:
            scales = replace(scales, literals=scales.literals * np.float32(factor))
        return Decoded(self.size, floats, self.blocks, step, shift, scales=scales)

    def values_of(self, levels: NDArray[np.int64]) -> NDArray[np.float32]:
        """Return what levels from 0 up stand for, the same bits on every machine."""
        values = levels.astype(np.float32) * np.float32(self.step)
        values += np.float32(self.shift)
        values[levels == 0] = 0
        return values

    def table(self) -> NDArray[np.float32]:
        """Return the value of each level from -L to L, at its place from 0 on; L is the largest.
        The caller does not write to it.
        """
        if self._table is None:
            largest = max((_peak(block.levels) for block in self.blocks), default=0)
            values = self.values_of(np.arange(largest + 1))
            self._table = np.concatenate((-values[:0:-1], values))
        return self._table

    def norm(self) -> float:
        """Return the Euclidean length, rounded to float32: updates are weighed by it, and machines
        must weigh alike. Of levels it follows from how many there are of each.
        """
        if self._norm is None:
            energy = 0.0
            if self.floats is not None or self.scales is not None:
                for _, _, values in self.parts():
                    energy += float(np.square(values, dtype=np.float64).sum())
            else:
                table = self.table()
                counts = np.zeros(table.size, np.int64)
                for block in self.blocks:
                    levels = block.levels + np.intp(table.size // 2)
                    counts += np.bincount(levels, minlength=table.size)
                energy = float((counts * np.square(table, dtype=np.float64)).sum())
            self._norm = float(np.float32(energy**0.5))
        return self._norm

    def peak(self) -> float:
        """Return the largest magnitude that is kept; 0: none is."""
        if self._peak is None and self.scales is not None:
            self._peak = float(np.max([peak_of(values) for _, _, values in self.parts()]))
        elif self._peak is None:
            self._peak = float(self.table()[-1]) if self.floats is None else peak_of(self.floats)
        return self._peak

    def dense(self) -> NDArray[np.float32]:
        """Return shape (size,); the caller owns it."""
        if self.floats is not None:
            return self.floats.copy()
        vector = np.zeros(self.size, np.float32)
        self.add_to(vector)
        return vector

    def parts(
        self, table: NDArray[Any] | None = None
    ) -> Iterator[tuple[slice, NDArray[np.int32] | None, NDArray[Any]]]:
        """Return for each block its place, the places in it (None: all), and what is there; by
        ``table`` another thing stands for each level than its value, if there are no ``scales``.
        """
        if self.floats is not None:
            for run in runs(self.size):
                yield run, None, self.floats[run]
            return
        known = self.table() if table is None else table
        for run, block in zip(runs(self.size), self.blocks, strict=False):
            places, values = block.places, _look_up(known, block.levels)
            if self.scales is not None:
                places, values = self.scales.apply(run, places, values)
            yield run, places, values

    def reaches_beyond(self, start: int, end: int) -> bool:
        """Tell whether there is something before ``start``, or from ``end`` on."""
        for run, places, values in self.parts():
            first, last = start - run.start, end - run.start
            if places is None:
                beyond = np.concatenate((values[: max(0, first)], values[max(0, last) :]))
            else:
                beyond = values[(places < first) | (places >= last)]
            if beyond.any():
                return True
        return False

    def add_to(self, vector: NDArray[np.float32]) -> None:
        """Add to a vector of shape (size,), in place, touching what is kept only."""
        for run, places, values in self.parts():
            vector[run][... if places is None else places] += values

    def applied_to(self, model: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the model that this difference leads to from ``model``, shape (size,)."""
        if self.floats is None and not self.blocks:
            return model.copy()
        vector = np.empty_like(model)
        for run, places, values in self.parts():
            if places is None:
                np.add(model[run], values, out=vector[run])
            else:
                vector[run] = model[run]
                vector[run][places] += values
            if self.scales is not None:
                self.scales.round_to_grids(vector, run)
        return vector

    def subtract_from(self, vector: NDArray[np.float32]) -> None:
        """Subtract from a vector of shape (size,), in place: what is left is the residual."""
        for run, places, values in self.parts():
            vector[run][... if places is None else places] -= values


def _look_up(table: NDArray[Any], levels: Levels) -> NDArray[Any]:
    """Return the entries of a table that is centred on level 0."""
    found = np.empty(levels.size, table.dtype)
    for run in runs(levels.size, RUN_VALUES):
        table.take(levels[run] + np.intp(table.size // 2), out=found[run], mode="clip")
    return found


def _peak(levels: Levels) -> int:
    return max(int(levels.max(initial=0)), -int(levels.min(initial=0)))


@dataclass(frozen=True, slots=True)
class Encoded:
    """A payload, and what its reader will get from it."""

    payload: bytes
    decoded: Decoded
    """Bit for bit what ``parse(payload, size)`` returns."""


def head(decoded: Decoded) -> bytes:
    """Return what precedes a payload's values: its header, and its scales."""
    form = Form.LEVELS if decoded.floats is None else Form.FLOATS
    fields = (form, 0, decoded.size, decoded.step, decoded.shift)
    if decoded.scales is None:
        return _HEADER.pack(CODEC_VERSION, *fields)
    return _HEADER.pack(SCALED_VERSION, *fields) + decoded.scales.to_bytes()


def whole(vector: NDArray[np.float32]) -> tuple[bytes, memoryview]:
    """Return the payload that is exactly ``vector``, as its head and a view of its values.

    Raises:
        PayloadError: the vector is not finite.
    """
    floats = np.ascontiguousarray(vector, LITTLE_FLOAT)
    if not is_finite(floats):
        raise PayloadError(NOT_FINITE)
    return head(Decoded(floats.size, floats)), floats.view(np.uint8).data


def decode_owned(payload: memoryview, size: int) -> NDArray[np.float32]:
    """Return what ``decode`` does, in the memory of a payload that nobody needs any more, if the
    payload is exact: a model's worth less of memory.

    ``payload`` is writable, and something else afterwards.

    Raises:
        PayloadError: the payload is malformed, or not of a vector of ``size``.
    """
    form, _, _ = _read_header(payload, size)
    if payload.readonly or form is not Form.FLOATS:
        return decode(payload, size)
    code = np.frombuffer(payload, np.uint8)
    # Values begin at a multiple of their size: down by a few bytes, into the header.
    shift = (code.ctypes.data + _HEADER.size) % FLOAT_BYTES
    begin = _HEADER.size - shift
    if shift:
        for start in range(_HEADER.size, code.size, _MOVED_BYTES):
            part = code[start : start + _MOVED_BYTES]
            code[start - shift : start - shift + part.size] = part.copy()
    values = code[begin : begin + FLOAT_BYTES * size].view(LITTLE_FLOAT)
    if not is_finite(values):
        raise NonFiniteError("a value is not finite")
    return values.astype(np.float32, copy=False)


def decode(payload: bytes | memoryview, size: int) -> NDArray[np.float32]:
    """Return the vector of shape ``(size,)`` that ``payload`` stands for; the caller owns it.

    Raises:
        PayloadError: the payload is malformed, or not of a vector of ``size``.
    """
    return parse(payload, size).dense()


def parse(payload: bytes | memoryview, size: int) -> Decoded:
    """Read and check a payload without filling in the values that it leaves out.

    Every value is finite, and every place inside the vector. Exact ones are a view of the payload.

    Raises:
        PayloadError: the payload is malformed, or not of a vector of ``size``.
    """
    code = memoryview(payload).cast("B")
    form, step, shift = _read_header(code, size)
    body = np.frombuffer(code, np.uint8)[_HEADER.size :]
    if form is Form.FLOATS:
        decoded = Decoded(size, body.view(LITTLE_FLOAT).astype(np.float32, copy=False))
    else:
        places, scales = runs(size) if body.size else (), None
        if code[0] == SCALED_VERSION:
            scales, body = read_scales(body, size)
        reader = Reader(body)
        blocks = tuple(reader.block(run.stop - run.start) for run in places)
        if not reader.is_done:
            raise PayloadError("there are bytes behind the last value")
        decoded = Decoded(size, None, blocks, step, shift, scales=scales)
    with np.errstate(over="ignore"):
        peak = decoded.peak()
    if not np.isfinite(peak):
        raise NonFiniteError("a value is not finite")
    return decoded


def announced_size(payload: bytes | memoryview) -> int:
    """Return the length of the vector that a payload says it is of: for who has no layout to know.

    Raises:
        PayloadError: it has no header, or says more than there can be.
    """
    code = memoryview(payload).cast("B")
    if code.nbytes < _HEADER.size:
        raise PayloadError(f"expected a header of {_HEADER.size} bytes, found {code.nbytes}")
    size = int(_HEADER.unpack_from(code)[3])
    if size > SIZE_MAX:
        raise PayloadError(f"a vector of {size} values: at most {SIZE_MAX} can be")
    return size


def _read_header(code: memoryview, size: int) -> tuple[Form, float, float]:
    """Return form, step and shift."""
    if not 0 <= size <= SIZE_MAX:
        raise ValueError(f"size must be in 0 … {SIZE_MAX}, got {size}")
    if code.nbytes < _HEADER.size:
        raise PayloadError(f"expected a header of {_HEADER.size} bytes, found {code.nbytes}")
    version, form, reserved, found_size, step, shift = _HEADER.unpack_from(code)
    versions = (CODEC_VERSION, SCALED_VERSION) if form == Form.LEVELS else (CODEC_VERSION,)
    if version not in versions or reserved or form > Form.LEVELS:
        raise PayloadError(
            f"codec version {version}, form {form}: this node reads versions {CODEC_VERSION} and "
            f"{SCALED_VERSION}; run the same software version on all nodes"
        )
    if found_size != size:
        raise PayloadError(f"expected a vector of {size} values, found one of {found_size}")
    if form == Form.FLOATS:
        if step or shift or code.nbytes != _HEADER.size + FLOAT_BYTES * size:
            raise PayloadError(f"expected {size} values, found {code.nbytes} bytes")
    # Written so that NaN is refused too.
    elif not (0 <= step < LARGEST and abs(shift) <= step):
        raise PayloadError(f"a step of {step}, shifted by {shift}, is none")
    return Form(form), step, shift


def array(size: int) -> Memory:
    """Return memory of this process, all zeros."""
    return np.zeros(size, np.float32)
