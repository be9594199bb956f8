"""Keeps in memory what was read from files, for as long as they stay unchanged.

A file's size and times show a change, unless it comes within the same tick of the file system's
clock as the one before. A file that was younger than that when it was read is therefore also
compared by a checksum, until it has been found unchanged at a greater age.
"""

import os
import stat
import time
import zlib
from collections.abc import Callable, Hashable
from dataclasses import dataclass, replace
from pathlib import Path

TICK_SECONDS = 3.0
"""FAT's times have steps of two seconds."""
_ENTRY_BYTES = 4096


@dataclass(frozen=True, slots=True)
class _Entry[T]:
    value: T
    stamp: tuple[int, ...]
    checksum: int | None
    size_bytes: int


class RecentFiles[T]:
    """Holds up to ``bytes_max``, and forgets first what was not used for longest.

    It takes no lock, which a forked loader could inherit. Two threads may thus both read a file.
    """

    def __init__(self, bytes_max: int, size_of: Callable[[T], int]) -> None:
        self._bytes_max, self._size_of = bytes_max, size_of
        self._entries: dict[tuple[Path, Path, Hashable], _Entry[T]] = {}

    def get(self, path: Path, options: Hashable, read: Callable[[], T]) -> T:
        """Return what ``read`` gave for this file and these options, or call it."""
        entry = self._entries.pop(key := (path, path.absolute(), options), None)
        try:
            stamp, checksum, is_young = _inspect(path, entry)
        except OSError:
            return read()  # It names the cause, or reads what is no regular file.
        if entry and entry.stamp == stamp and entry.checksum in (None, checksum):
            self._entries[key] = entry if is_young else replace(entry, checksum=None)
            return entry.value
        del entry  # Its memory is free for the new one.
        value = read()
        if (size := self._size_of(value) + _ENTRY_BYTES) <= self._bytes_max:
            self._entries[key] = _Entry(value, stamp, checksum if is_young else None, size)
            self._trim()
        return value

    def _trim(self) -> None:
        entries = self._entries.copy()
        excess = sum(each.size_bytes for each in entries.values()) - self._bytes_max
        for key, entry in entries.items():
            if excess <= 0:
                break
            self._entries.pop(key, None)
            excess -= entry.size_bytes


def _inspect[T](path: Path, entry: _Entry[T] | None) -> tuple[tuple[int, ...], int | None, bool]:
    """Return a file's stamp, its checksum if that is needed, and whether it is young."""
    if not stat.S_ISREG(path.stat().st_mode):
        raise OSError("only a regular file has a stamp")
    with path.open("rb", buffering=0) as file:  # No entry replaces the right to read it.
        found, checksum = os.fstat(file.fileno()), None
        now = time.time()
        is_young = any(abs(now - each) < TICK_SECONDS for each in (found.st_mtime, found.st_ctime))
        if is_young or (entry and entry.checksum is not None):
            checksum = 0
            while block := file.read(1 << 18):
                checksum = zlib.crc32(block, checksum)
    stamp = found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
    return stamp, checksum, is_young
