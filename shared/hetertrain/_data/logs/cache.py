"""Keeps each file's resampled rows on disk, and maps them into memory.

An entry has a line with its source's path, a line of JSON, the float32 rows and a CRC-32. It is not
synced: one that a power cut tore fails its checksum, and is decoded again.
"""

import ctypes
import hashlib
import json
import mmap
import os
import shutil
import tempfile
import time
import weakref
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.logs import cache_files
from hetertrain._data.logs.log import Rows

FORMAT = 11
"""Raise it when a file would be decoded differently."""
FREE_BYTES_MIN = 256 << 20
"""The cache leaves this much of a disk to others."""
GROWING_SECONDS = 60.0
_ENTRY_BYTES_MIN = 1 << 16
"""What a vehicle counts for a file in its scratch folder."""
_CHECKSUM_RESIDUE = 0x2144DF1C
"""The CRC-32 of any bytes that end in their own."""
_NOWHERE = Path(os.devnull)
"""No file can be read or made below it."""

Content = NDArray[np.uint8]
Decoded = tuple[dict[str, Any], Rows]
"""What JSON can hold about a file, and its rows one after the other."""

_in_use: weakref.WeakValueDictionary[tuple[Path, str], Content] = weakref.WeakValueDictionary()


class LogCache:
    """The entries of one request. Without room or permission, rows stay in memory."""

    def __init__(self, request: object, sources: Sequence[Path], *, is_of_node: bool) -> None:
        """``request``: all that the rows depend on beside their file, for JSON."""
        self._folder, self._bytes_max = cache_files.location(is_of_node=is_of_node) or (_NOWHERE, 0)
        digest = hashlib.sha256(json.dumps([FORMAT, request]).encode()).hexdigest()
        self._suffix = f"-{digest[:24]}{cache_files.SUFFIX}"
        self._sizes: dict[Path, int] | None = None
        self._used = 0
        with suppress(OSError):
            cache_files.sweep(self._folder, sources)

    def get(self, source: Path, decode: Callable[[Path], Decoded], context: str = "") -> Decoded:
        """Return what ``decode`` gave for a file as it is, and in this ``context`` of other files.

        Raises:
            OSError: the file is gone, or may not be read.
        """
        stamp, found = stamp_of(source), source.stat()
        if context:
            stamp += f" {hashlib.sha256(ascii(context).encode()).hexdigest()}"
        path = self._folder / (cache_files.prefix_of(source) + self._suffix)
        content = _in_use.get((path, stamp))
        if content is None:
            content = _load(path, stamp)
        if content is None:
            parts = _encode(source, stamp, *decode(source))
            if abs(time.time() - found.st_mtime) < GROWING_SECONDS and _is_stale(path, stamp):
                # Rewriting all rows of a file that still grows would only wear out the flash.
                self._store(path, [parts[0].partition(b"\n")[0], b"\ngrowing\n"])
            else:
                content = self._store(path, parts)
            if content is None:
                content = np.frombuffer(b"".join(parts), np.uint8)
            if not source.exists():  # It was erased meanwhile.
                with suppress(OSError):
                    path.unlink()
        _in_use[path, stamp] = content
        return _decode(content)

    def _store(self, path: Path, parts: list[Any]) -> Content | None:
        with suppress(OSError):
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            if self._make_room(path, max(sum(map(len, parts)) + 4096, _ENTRY_BYTES_MIN)):
                descriptor, name = tempfile.mkstemp("", cache_files.TEMPORARY_PREFIX, self._folder)
                try:
                    with os.fdopen(descriptor, "w+b") as file:
                        file.writelines(parts)
                        file.flush()
                        Path(name).replace(path)
                        return _map(file)
                finally:
                    Path(name).unlink(missing_ok=True)
        return None

    def _make_room(self, path: Path, size: int) -> bool:
        """Remove the oldest entries of other requests as needed; this one's would only return."""
        if self._sizes is None:
            found = {each: each.stat() for each in self._folder.glob(f"*{cache_files.SUFFIX}")}
            oldest_first = sorted(found, key=lambda each: found[each].st_mtime)
            self._sizes = {p: max(found[p].st_blocks * 512, _ENTRY_BYTES_MIN) for p in oldest_first}
            self._used = sum(self._sizes.values())
        path.unlink(missing_ok=True)
        self._used -= self._sizes.pop(path, 0)
        if self._used + size > self._bytes_max:
            for other in [each for each in self._sizes if not each.name.endswith(self._suffix)]:
                if self._used + size > self._bytes_max:
                    other.unlink(missing_ok=True)
                    self._used -= self._sizes.pop(other)
        free = shutil.disk_usage(self._folder).free - FREE_BYTES_MIN
        if fits := size <= min(free, self._bytes_max - self._used):
            self._used += size
        return fits


def stamp_of(source: Path) -> str:
    """Return a text that changes with a file; raises ``OSError`` as ``LogCache.get`` does."""
    os.close(os.open(source, os.O_RDONLY | os.O_NONBLOCK))  # No entry replaces that right.
    found = source.stat()
    return f"{found.st_size} {found.st_mtime_ns} {found.st_ino}"


def _encode(source: Path, stamp: str, facts: dict[str, Any], rows: Rows) -> list[Any]:
    head = f"{json.dumps(os.path.realpath(source))}\n{stamp}\n".encode()
    text = json.dumps(facts).encode()
    text += b" " * (-len(head + text) % 8)
    body = np.ascontiguousarray(rows).reshape(-1).view(np.uint8).data
    parts: list[Any] = [head, text, body, np.array([len(head), len(text)], "<u4").tobytes()]
    checksum = 0
    for part in parts:
        checksum = zlib.crc32(part, checksum)
    return [*parts, checksum.to_bytes(4, "little")]


def _decode(content: Content) -> Decoded:
    head, text = content[-12:-4].view("<u4").tolist()
    facts = json.loads(content[head : head + text].tobytes())
    return facts, content[head + text : -12].view(np.float32)


def _is_stale(path: Path, stamp: str) -> bool:
    with suppress(OSError), path.open("rb") as file:
        return not _has_stamp(file, stamp)
    return False


def _has_stamp(file: BinaryIO, stamp: str) -> bool:
    file.readline(1 << 16)
    return file.readline(256) == f"{stamp}\n".encode()


def _load(path: Path, stamp: str) -> Content | None:
    with suppress(OSError), path.open("rb") as file:
        if _has_stamp(file, stamp):
            checksum = file.seek(0)
            while block := file.read(1 << 18):
                checksum = zlib.crc32(block, checksum)
            return _map(file) if checksum == _CHECKSUM_RESIDUE else None
    return None


@cache
def _libc() -> ctypes.CDLL:
    """Load the C library on first use, so that Windows can import this module."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long)
    libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
    return libc


def _map(file: BinaryIO) -> Content:
    """Map a file. Python's mmap would keep a descriptor for each, and a process has 1,024."""
    size = os.fstat(file.fileno()).st_size
    address = _libc().mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(), 0)
    if address == ctypes.c_void_p(-1).value:
        raise OSError(ctypes.get_errno(), "the entry cannot be mapped")
    memory = (ctypes.c_ubyte * size).from_address(address)
    weakref.finalize(memory, _libc().munmap, address, size).atexit = False
    return np.frombuffer(memoryview(memory).toreadonly(), np.uint8)
