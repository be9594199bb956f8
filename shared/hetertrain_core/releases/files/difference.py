"""Files of numbers, compressed for transfer as a difference to a file that the receiver has.

Both files are combined by exclusive or, so what is the same becomes zeros, such as a model's frozen
layers. Of what remains, the first bytes of all numbers of four bytes stand together, then the
second ones, and so on: signs and exponents of weights repeat, their last digits do not. Then all of
it is compressed. Without another file, the same is done with the file alone.

To unpack, decompress with zstd, and take blocks of 4 MiB. A block of n bytes holds four planes of
⌊n/4⌋ bytes, then the remaining bytes; plane p has the bytes at offsets p, p + 4, and so on.
Interleave them, XOR the result with the base as far as that reaches, and check the SHA-256.

Where the base has the same content at other places, spans say where. Such a base is a file of a
package, or another file of this release. ``Release.packed`` names it by the SHA-256 of the word
``spans``, a space and its SHA-256 in hexadecimal, and an agent may ignore such entries. The packed
file begins with a skippable zstd frame (``50 2a 4d 18``) of at most 32,768 spans, in ascending
order. Each is three little-endian 64-bit integers: the start in the file, the start in the base,
and the length. XOR only within the spans.
"""

import struct
from collections.abc import Iterator, Sequence
from io import BytesIO
from itertools import count
from pathlib import Path
from typing import BinaryIO

import numpy as np
import zstandard
from numpy.typing import NDArray

from hetertrain_core.base.errors import PayloadError

BLOCK_BYTES = 1 << 22
LEVEL = 6
SPANS_MAX = 1 << 15
Span = tuple[int, int, int]
"""Its start in the file, its start in the base, and its length, in bytes."""
_WIDTH = 4
_SKIPPABLE, _SPAN = b"\x50\x2a\x4d\x18", struct.Struct("<QQQ")


def pack_file(file: Path, base: Path | None, target: Path, spans: Sequence[Span] = ()) -> int:
    """Write what leads from ``base`` to ``file``; return its bytes. Raises ``OSError``."""
    with (
        file.open("rb") as new,
        _opened(base) as old,
        target.open("wb") as packed,
        zstandard.ZstdCompressor(LEVEL).stream_writer(packed, closefd=False) as writer,
    ):
        if spans:
            table = b"".join(_SPAN.pack(*span) for span in spans)
            packed.write(_SKIPPABLE + len(table).to_bytes(4, "little") + table)
        known = _blocks(old, spans)
        while content := new.read(BLOCK_BYTES):
            mixed = _mixed(content, next(known))
            whole = len(mixed) // _WIDTH * _WIDTH
            writer.write(mixed[:whole].reshape(-1, _WIDTH).T.tobytes())
            writer.write(mixed[whole:].tobytes())
    return target.stat().st_size


def unpack_file(packed: Path, base: Path | None, target: Path, num_bytes: int) -> None:
    """Write the file of ``num_bytes`` to which ``packed`` leads from ``base``.

    Raises:
        PayloadError: it is damaged, or leads to another size.
        OSError: the disk is full or broken.
    """
    left = num_bytes
    with packed.open("rb") as source, _opened(base) as old, target.open("wb") as new:
        known = _blocks(old, _read_spans(source, base.stat().st_size if base else 0))
        reader = zstandard.ZstdDecompressor().stream_reader(source)
        try:
            while left:
                mixed = _read(reader, min(left, BLOCK_BYTES))
                whole = len(mixed) // _WIDTH * _WIDTH
                plain = np.concatenate(
                    (mixed[:whole].reshape(_WIDTH, -1).T.reshape(-1), mixed[whole:])
                )
                new.write(_mixed(plain, next(known)).data)
                left -= len(mixed)
            if reader.read(1):
                raise PayloadError(f"the file has more than {num_bytes} bytes")
        except zstandard.ZstdError as error:
            raise PayloadError(f"the packed file is damaged: {error}") from error


def _opened(base: Path | None) -> BinaryIO:
    return BytesIO() if base is None else base.open("rb")


def _read_spans(source: BinaryIO, base_bytes: int) -> list[Span]:
    """Read the spans at the start of a packed file, if it has any."""
    if source.read(len(_SKIPPABLE)) != _SKIPPABLE:
        source.seek(0)
        return []
    num_bytes = int.from_bytes(source.read(4), "little")
    table = source.read(min(num_bytes, SPANS_MAX * _SPAN.size))
    if len(table) != num_bytes or num_bytes % _SPAN.size:
        raise PayloadError("the packed file's spans are damaged, or too many")
    spans, end = list(_SPAN.iter_unpack(table)), 0
    for start, base_start, length in spans:
        if start < end or base_start + length > base_bytes:
            raise PayloadError("the packed file's spans overlap, or lead out of its base")
        end = start + length
    return spans


def _blocks(base: BinaryIO, spans: Sequence[Span]) -> Iterator[bytes | bytearray]:
    """Yield what is known of each block of the file, without end."""
    while not spans:
        yield base.read(BLOCK_BYTES)
    for begin in count(0, BLOCK_BYTES):
        block = bytearray(BLOCK_BYTES)
        for start, base_start, length in spans:
            first, stop = max(start, begin), min(start + length, begin + BLOCK_BYTES)
            if first < stop:
                base.seek(base_start + first - start)
                content = base.read(stop - first)
                block[first - begin : first - begin + len(content)] = content
        yield block


def _mixed(content: bytes | NDArray[np.uint8], known: bytes | bytearray) -> NDArray[np.uint8]:
    """Combine a block with what is known at its place; beyond the end of that, it stays."""
    mixed = np.frombuffer(content, np.uint8).copy()
    other = np.frombuffer(known[: len(mixed)], np.uint8)
    mixed[: len(other)] ^= other
    return mixed


def _read(reader: zstandard.ZstdDecompressionReader, num_bytes: int) -> NDArray[np.uint8]:
    parts = []
    while num_bytes:
        part = reader.read(num_bytes)
        if not part:
            raise PayloadError("the packed file ends too early")
        parts.append(part)
        num_bytes -= len(part)
    return np.frombuffer(b"".join(parts), np.uint8)
