"""Reads files that are named by their SHA-256, and never returns a damaged byte.

A damaged file is renamed to ``NAME.damaged``. From then on it counts as missing: a gateway fetches
it again, and the cloud, which has nobody to ask, raises an alert.
"""

import errno
import hashlib
import zlib
from array import array
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from hetertrain_core.base.errors import StoreError

DAMAGED = ".damaged"
BLOCK_BYTES = 1 << 16


class StoredFile:
    """A file that is hashed once; a checksum per block then verifies each piece that is read.

    Raises:
        StoreError: from every method; the file is missing, unreadable or damaged.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._checksums = array("I")
        digest = hashlib.sha256()
        with self._open() as file:
            while block := file.read(BLOCK_BYTES):
                digest.update(block)
                self._checksums.append(zlib.crc32(block))
            self.size_bytes = file.tell()
        if digest.hexdigest() != path.name:
            raise self._set_aside()

    def read(self, start: int = 0, num_bytes: int | None = None) -> bytes:
        """Return ``num_bytes`` from ``start`` on, or as many as there are."""
        end = self.size_bytes if num_bytes is None else min(start + num_bytes, self.size_bytes)
        if start >= end:
            return b""
        first, skipped = divmod(start, BLOCK_BYTES)
        blocks = []
        with self._open() as file:
            file.seek(start - skipped)
            for checksum in self._checksums[first : (end - 1) // BLOCK_BYTES + 1]:
                blocks.append(file.read(BLOCK_BYTES))
                if zlib.crc32(blocks[-1]) != checksum:
                    raise self._set_aside()
        return b"".join(blocks)[skipped : skipped + end - start]

    @contextmanager
    def _open(self) -> Iterator[BinaryIO]:
        try:
            with self._path.open("rb") as file:
                yield file
        except OSError as error:
            if error.errno == errno.EIO:
                raise self._set_aside() from error
            raise StoreError(f"cannot read {self._path}: {error.strerror}") from error

    def _set_aside(self) -> StoreError:
        with suppress(OSError):  # Another reader was first, or the disk is read-only.
            self._path.replace(self._path.with_suffix(DAMAGED))
        return StoreError(f"{self._path} is damaged: its content no longer has this SHA-256")


def damaged_files(folder: Path) -> list[Path]:
    """Return the files that were found damaged and have not been replaced."""
    found = (path.with_suffix("") for path in sorted(folder.glob(f"*{DAMAGED}")))
    return [path for path in found if not path.exists()]
