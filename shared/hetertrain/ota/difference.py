"""Files of numbers, packed small for their way: as a difference to a file that the receiver has.

Both files are combined by exclusive or, so what is the same becomes zeros, such as a model's frozen
layers. Of what remains, the first bytes of all numbers of four bytes stand together, then the
second ones, and so on: signs and exponents of weights repeat, their last digits do not. Then all of
it is compressed. Without another file, the same is done with the file alone.
"""

from __future__ import annotations

from io import BytesIO
from pathlib import Path
from typing import BinaryIO

import numpy as np
import zstandard
from numpy.typing import NDArray

from hetertrain.errors import PayloadError

BLOCK_BYTES = 1 << 22
LEVEL = 6
_WIDTH = 4


def pack_file(file: Path, base: Path | None, target: Path) -> int:
    """Write what leads from ``base`` to ``file``; return its bytes. Raises ``OSError``."""
    with (
        file.open("rb") as new,
        _opened(base) as old,
        target.open("wb") as packed,
        zstandard.ZstdCompressor(LEVEL).stream_writer(packed, closefd=False) as writer,
    ):
        while content := new.read(BLOCK_BYTES):
            mixed = _mixed(content, old.read(BLOCK_BYTES))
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
        reader = zstandard.ZstdDecompressor().stream_reader(source)
        try:
            while left:
                mixed = _read(reader, min(left, BLOCK_BYTES))
                whole = len(mixed) // _WIDTH * _WIDTH
                plain = np.concatenate(
                    (mixed[:whole].reshape(_WIDTH, -1).T.reshape(-1), mixed[whole:])
                )
                new.write(_mixed(plain, old.read(BLOCK_BYTES)).data)
                left -= len(mixed)
            if reader.read(1):
                raise PayloadError(f"the file has more than {num_bytes} bytes")
        except zstandard.ZstdError as error:
            raise PayloadError(f"the packed file is damaged: {error}") from error


def _opened(base: Path | None) -> BinaryIO:
    return BytesIO() if base is None else base.open("rb")


def _mixed(content: bytes | NDArray[np.uint8], known: bytes) -> NDArray[np.uint8]:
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
