"""A block of levels as bytes, and back: near their entropy whether few or most are zero.

A level is a small whole number; a value is about so many steps (``payload``). A block is written as
its *base* and its *exceptions*::

    width (u8)   0: all are zero in the base; 4 or 8: the bits of a level there
    base         a frame of zstd (RFC 8878), which codes bytes by Huffman's method; none for width 0
    exceptions   levels that the base cannot hold: their places, signs and magnitudes

So a block of mostly zeros is all exceptions, and has no base. Two levels of 4 bits share a byte,
one of the first half of a block and one of the second, which lets Huffman's method spend less than
a bit on a zero.

Magnitudes above the base are written as Elias's gamma code has them (Elias 1975): which of them are
over 1, by their places, the low bit of those, and then the same for their halves; once only a few
are left, with as many bits as the largest has. Numbers of things and bytes are LEB128 (DWARF 5,
section 7.6).
"""

from dataclasses import dataclass, field
from typing import Any

import numpy as np
import zstandard
from numpy.typing import NDArray

from hetertrain_core.base.errors import PayloadError
from hetertrain_core.codec.indices import POWERS_OF_TWO, decode_gaps, encode_gaps, plan_gaps

LEVEL_MAX = (1 << 15) - 1
BASE_MAX = {0: 0, 4: 7, 8: 127}
"""The largest level that a base holds, by its width."""
OVER_MAX = 1 / 64
"""A narrow base may leave so large a share of a block to the exceptions."""
_ZSTD_LEVEL = 1
"""It finds no repetitions in levels: what shortens them is Huffman's method, at any level."""
FEW = 64
LEVEL_BITS = 15

Levels = NDArray[np.signedinteger[Any]]
"""int8 or int16."""


@dataclass(frozen=True, slots=True)
class LevelBlock:
    """Levels of some neighbouring values."""

    size: int
    places: NDArray[np.int32] | None
    """Those that are not zero, strictly increasing; None: ``levels`` are of all values."""
    levels: Levels


@dataclass(slots=True)
class _Writer:
    parts: list[bytes] = field(default_factory=list)

    def number(self, value: int) -> None:
        code = bytearray()
        while value > 0x7F:
            code.append(value & 0x7F | 0x80)
            value >>= 7
        self.parts.append(bytes([*code, value]))

    def data(self, data: bytes) -> None:
        self.number(len(data))
        self.parts.append(data)

    def places(self, places: NDArray[np.int64]) -> None:
        self.number(places.size)
        if places.size:
            self.data(encode_gaps(plan_gaps(places)))

    def bits(self, flags: NDArray[np.bool_]) -> None:
        self.parts.append(np.packbits(flags, bitorder="little").tobytes())


def write_block(block: LevelBlock) -> bytes:
    """Return a block as bytes."""
    writer, levels, width = _Writer(), block.levels, 0
    if block.places is None:
        width = 4 if _num_over(levels, 4) <= OVER_MAX * levels.size else 8
        places = np.flatnonzero(_is_over(levels, width))
        writer.parts.append(bytes([width]))
        base = np.clip(levels, -BASE_MAX[width], BASE_MAX[width]) if places.size else levels
        code = _pack_halves(base) if width == 4 else base.astype(np.int8)
        writer.data(zstandard.ZstdCompressor(level=_ZSTD_LEVEL).compress(code.data))
        levels = levels[places]
    else:
        writer.parts.append(b"\0")
        places = block.places.astype(np.int64)
    writer.places(places)
    writer.bits(levels < 0)
    magnitudes = np.abs(levels.astype(np.int32)) - BASE_MAX[width]
    while magnitudes.size > FEW:
        over = np.flatnonzero(magnitudes > 1)
        magnitudes = magnitudes[over]
        writer.places(over)
        writer.bits(magnitudes & 1 > 0)
        magnitudes >>= 1
    if magnitudes.size:
        magnitudes -= 1
        num_bits = int(magnitudes.max()).bit_length()
        writer.number(num_bits)
        writer.bits(magnitudes[:, np.newaxis] >> np.arange(num_bits) & 1 > 0)
    return b"".join(writer.parts)


def kind_for(largest: int) -> type[np.signedinteger[Any]]:
    """Return the kind of number for levels up to ``largest``."""
    return np.int8 if largest <= BASE_MAX[8] else np.int16


def _is_over(levels: Levels, width: int) -> NDArray[np.bool_]:
    limit = BASE_MAX[width]
    return (levels > limit) | (levels < -limit)


def _num_over(levels: Levels, width: int) -> int:
    return int(np.count_nonzero(_is_over(levels, width)))


def _pack_halves(base: Levels) -> NDArray[np.uint8]:
    shifted = np.full(base.size + base.size % 2, 8, np.uint8)
    np.add(base, 8, out=shifted[: base.size], casting="unsafe")
    half = shifted.size // 2
    return shifted[:half] << np.uint8(4) | shifted[half:]


class Reader:
    """Takes blocks from bytes that it does not trust."""

    def __init__(self, code: NDArray[np.uint8]) -> None:
        self._code, self._bytes = code, code.data
        self._place = 0

    @property
    def is_done(self) -> bool:
        """Whether all bytes were read."""
        return self._place == self._code.size

    def _take(self, num_bytes: int) -> NDArray[np.uint8]:
        part = self._code[self._place : self._place + num_bytes]
        if part.size < num_bytes:
            raise PayloadError(f"{num_bytes} bytes were expected, {part.size} are left")
        self._place += num_bytes
        return part

    def _byte(self) -> int:
        if self.is_done:
            raise PayloadError("1 byte was expected, 0 are left")
        self._place += 1
        return self._bytes[self._place - 1]

    def _number(self) -> int:
        value = 0
        for shift in range(0, 35, 7):
            byte = self._byte()
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                if not byte and shift:
                    break
                return value
        raise PayloadError("a number is too long")

    def _places(self, size: int) -> NDArray[np.int64]:
        count = self._number()
        if count > size:
            raise PayloadError(f"{count} places among {size}")
        if not count:
            return np.empty(0, np.int64)
        num_bytes = self._number()
        # Each takes a bit at least: nothing is allocated for what is not there.
        if 8 * num_bytes < count:
            raise PayloadError(f"{count} places in {num_bytes} bytes")
        return decode_gaps(self._take(num_bytes), count, size)

    def _bits(self, count: int) -> NDArray[np.uint8]:
        code = self._take(-(-count // 8))
        if count % 8 and code[-1] >> count % 8:
            raise PayloadError("there are bits behind the last")
        return np.unpackbits(code, count=count, bitorder="little")

    def _magnitudes(self, count: int) -> NDArray[np.int32]:
        rounds = []
        while count > FEW:
            over = self._places(count)
            rounds.append((count, over, self._bits(over.size)))
            count = over.size
            if len(rounds) > LEVEL_BITS:
                raise PayloadError("a level is too large")
        num_bits = self._number() if count else 0
        if num_bits > LEVEL_BITS:
            raise PayloadError("a level is too large")
        bits = self._bits(count * num_bits).reshape(count, num_bits)
        found: NDArray[np.int32] = bits @ POWERS_OF_TWO[:num_bits] + 1
        for size, over, low in reversed(rounds):
            halves, found = found, np.ones(size, np.int32)
            found[over] = halves << 1 | low
        return found

    def block(self, size: int) -> LevelBlock:
        """Read a block of ``size`` levels.

        Raises:
            PayloadError: it is malformed.
        """
        width = self._byte()
        if width not in BASE_MAX:
            raise PayloadError(f"a level of {width} bits is unknown")
        base = self._base(width, size) if width else None
        places = self._places(size)
        if base is not None and not places.size:
            return LevelBlock(size, None, base)
        signs = 1 - 2 * self._bits(places.size).view(np.int8)
        magnitudes = self._magnitudes(places.size)
        if width:
            magnitudes += BASE_MAX[width]
        largest = int(magnitudes.max(initial=0))
        if largest > LEVEL_MAX:
            raise PayloadError(f"a level is over {LEVEL_MAX}")
        kind = kind_for(largest)
        levels = magnitudes.astype(kind) * signs
        if base is None:
            return LevelBlock(size, places.astype(np.int32), levels)
        base = base.astype(kind, copy=False)
        base[places] = levels
        return LevelBlock(size, None, base)

    def _base(self, width: int, size: int) -> Levels:
        frame, num_bytes = self._take(self._number()), -(-size * width // 8)
        try:
            # Before anything is allocated: a frame is believed when it says how long it is.
            if zstandard.frame_content_size(frame.data) != num_bytes:
                raise PayloadError(f"a base is not of {num_bytes} bytes")
            code = zstandard.ZstdDecompressor().decompress(frame.data, allow_extra_data=False)
        except zstandard.ZstdError as error:
            raise PayloadError(f"a base is malformed: {error}") from error
        packed = np.frombuffer(code, np.uint8)
        if width == 8:
            return packed.view(np.int8).copy()
        halves = np.concatenate((packed >> 4, packed & 15)).view(np.int8)
        halves -= 8
        if halves.size > size and halves[-1]:
            raise PayloadError("there is a level behind the last")
        return halves[:size]
