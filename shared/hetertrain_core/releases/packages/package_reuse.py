"""Spares a package's download the large files that the node has from another package.

A package is an uncompressed ZIP archive behind a frame's header, and each file's size and CRC-32
precede it. So a node can write such a file itself, and ask for what follows: the server need not
know what it has. The package's SHA-256 then proves the whole.
"""

import struct
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from hetertrain_core.protocol.exchanges.files import PIECE_BYTES_MAX
from hetertrain_core.protocol.frames import HEAD, carries
from hetertrain_core.releases.messages import TaskPackage

AHEAD_BYTES = 1 << 17
"""So much is asked for beyond the file that is arriving: the next may be one that is at hand."""
ENTRY, _SIGNATURE = struct.Struct("<4s10xI4xIHH"), b"PK\x03\x04"
"""A ZIP entry's header: signature, CRC-32, and the lengths of content, name and extra field."""
_BLOCK_BYTES = 1 << 20


class PackageReuse:
    """Continues downloads from the files that ``own_files`` returns."""

    def __init__(self, own_files: Callable[[], Iterable[str]]) -> None:
        self._own_files = own_files
        self._lacking: tuple[Path, int] | None = None
        """The part and the place of the last entry that is not at hand."""

    def extend(self, part: Path, num_bytes: int) -> tuple[int, int]:
        """Complete the entry in which a download stands, if that is at hand.

        Args:
            part: what has come of any file; it need not exist.
            num_bytes: how much of it counts.

        Returns:
            How much of it counts now, and the most bytes to ask for next.
        """
        own = [Path(each) for each in self._own_files()]
        if not own:
            return num_bytes, PIECE_BYTES_MAX
        with suppress(OSError, struct.error), part.open("r+b") as file:
            head = file.read(HEAD.size)
            if not carries(head, TaskPackage):
                return num_bytes, PIECE_BYTES_MAX
            start, size, checksum = _entry_at(file, HEAD.size + HEAD.unpack(head)[3], num_bytes)
            if start <= num_bytes and self._lacking != (part, start):
                for path in own:
                    if path.stat().st_size == size and _crc32(path) == checksum:
                        _copy(path, num_bytes - start, file, num_bytes)
                        return start + size, AHEAD_BYTES
                self._lacking = part, start
            if start <= num_bytes:
                return num_bytes, start + size - num_bytes + AHEAD_BYTES
        return num_bytes, AHEAD_BYTES


def _entry_at(file: BinaryIO, first: int, place: int) -> tuple[int, int, int]:
    """Return start, size and CRC-32 of the first entry's content that ends after ``place``.

    Raises:
        struct.error: its header has not come, or the archive has no further entry.
    """
    while True:
        file.seek(first)
        signature, checksum, size, name, extra = ENTRY.unpack(file.read(ENTRY.size))
        if signature != _SIGNATURE:
            raise struct.error("no further entry")
        first += ENTRY.size + name + extra + size
        if first > place:
            return first - size, size, checksum


def _crc32(path: Path) -> int:
    checksum = 0
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            checksum = zlib.crc32(block, checksum)
    return checksum


def _copy(source: Path, start: int, target: BinaryIO, place: int) -> None:
    with source.open("rb") as file:
        file.seek(start)
        target.seek(place)
        while block := file.read(_BLOCK_BYTES):
            target.write(block)
    target.truncate()
