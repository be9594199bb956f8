"""One recording: a CSV file of gzip members, which other tools read as one.

The first member has the column names, and a gzip comment that marks the file as the recorder's.
Each flush appends a member, and the first of these has a comment that names the trip, the job and
the recipe. The last member is empty, and its comment counts the rows that have every signal, so
that nobody decompresses a file to learn how much it holds.
"""

import csv
import ctypes
import os
import re
import struct
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from hetertrain_core.protocol.rules.recording import RecordPlan
from hetertrain_core.storage.files import sync
from hetertrain_vehicle.recording.sampler import quoted

NAME = re.compile(r"\d{8}-\d{8}T\d{6}Z\.csv\.gz")
"""A recording's file name: a running number, which orders files even if the clock is wrong, and the
start time."""
BLOCK_BYTES = 4096
_GZIP = 31
_HEAD = b"\x1f\x8b\x08\x10\0\0\0\0\0\xff"
"""The header of a gzip member with a comment and without a time (RFC 1952)."""
_MARK = re.compile(re.escape(_HEAD) + rb"hetertrain recording at (\d[\d.]*) Hz for (\d+)\0")
_NOTE = re.compile(re.escape(_HEAD) + rb"trip (\d+) of ([\w.-]+), recipe (\w*)\0")
_FOOTER = re.compile(rb"complete rows: (\d+)\0\x03\0{9}\Z")
_FIRST_BYTES, _LAST_BYTES = 1 << 15, 64
_KEEP_SIZE = 1
_libc = ctypes.CDLL(None)
_fallocate = getattr(_libc, "fallocate64", None) or getattr(_libc, "fallocate", None)
"""The C library's ``fallocate``, which can reserve blocks without changing a file's size.
``os.posix_fallocate`` would extend the file with zeros, which appending then skips."""
if _fallocate is not None:
    _fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


@dataclass(frozen=True)
class Recording:
    """What a file of the recorder holds."""

    path: Path
    instance: int
    """The ``RecordPlan.instance`` of the file's job, which differs between jobs of the same
    name."""
    signals: tuple[str, ...]
    seconds: float
    """The duration of the rows that have every signal, or 0 while the file is open."""
    num_bytes: int
    """The file's size on the disk, rounded up to whole blocks."""
    written_at: float
    """When the file was last written, in seconds since 1970. The clock may have been wrong."""
    trip: int = 0
    """The id of the file's trip, the same in all jobs, or 0 if an agent before 0.5.0 wrote it."""
    origin: str = ""
    """The job that the file was recorded for, if ``trip`` is known."""
    recipe: str = ""
    """The plan's ``sharing.recipe_of``, or an empty text if no other job may read the file."""

    @cached_property
    def job(self) -> str:
        """The job whose folder contains the file."""
        return self.path.parent.name


def read_recording(path: Path) -> Recording | None:
    """Describe a file; None: the recorder did not write it, or it cannot be read."""
    if not NAME.fullmatch(path.name) or path.is_symlink() or not path.is_file():
        return None
    try:
        with path.open("rb") as file:
            status, first = os.fstat(file.fileno()), file.read(_FIRST_BYTES)
            file.seek(max(0, status.st_size - _LAST_BYTES))
            footer = _FOOTER.search(file.read())
        if (mark := _MARK.match(first)) is None:
            return None
        member = zlib.decompressobj(_GZIP)
        header = member.decompress(first, _FIRST_BYTES).decode()
        signals = tuple(name.partition(" ")[0] for name in next(csv.reader([header]))[1:])
        seconds = int(footer[1]) / float(mark[1]) if footer else 0.0
    except OSError, ValueError, zlib.error, csv.Error:
        return None
    note, num_bytes = _NOTE.match(member.unused_data), on_disk(status.st_size)
    noted = (int(note[1]), note[2].decode(), note[3].decode()) if note else (0, "", "")
    return Recording(path, int(mark[2]), signals, seconds, num_bytes, status.st_mtime, *noted)


def may_be_own(path: Path) -> bool:
    """Tell whether a file begins as the recorder's do, as far as a power cut has left it."""
    mark = _HEAD + b"hetertrain"
    with suppress(OSError):
        if NAME.fullmatch(path.name) and path.is_file() and not path.is_symlink():
            with path.open("rb") as file:
                return mark.startswith(file.read(len(mark)).rstrip(b"\0"))
    return False


def on_disk(num_bytes: int, block_bytes: int = BLOCK_BYTES) -> int:
    """Round a file's size up to whole blocks."""
    return -(-num_bytes // block_bytes) * block_bytes


def header_member(plan: RecordPlan, units: Mapping[str, str]) -> bytes:
    """Return a file's first gzip member, with the column names and the recorder's mark."""
    names = (quoted(f"{n} [{units[n][:32]}]") if units.get(n) else n for n in plan.signals)
    mark = f"hetertrain recording at {plan.rate:g} Hz for {plan.instance}"
    return _member(f"time,{','.join(names)}\n".encode(), mark)


def first_rows_member(lines: Sequence[str], trip: int, job: str, recipe: str) -> bytes:
    """Return the gzip member with a file's first rows. Its comment has trip, job and recipe."""
    return _member("".join(lines).encode(), f"trip {trip} of {job}, recipe {recipe}")


def rows_member(lines: Sequence[str]) -> bytes:
    """Return CSV lines as the gzip member that one flush appends."""
    return zlib.compress("".join(lines).encode(), wbits=_GZIP)


def _member(content: bytes, comment: str) -> bytes:
    check = struct.pack("<II", zlib.crc32(content), len(content))
    return _HEAD + comment.encode() + b"\0" + zlib.compress(content, wbits=-15) + check


def count_complete(lines: Sequence[str]) -> int:
    """Count the lines without an empty cell."""
    doubtful = [line for line in lines if ",," in line or line.endswith((",", ",\n"))]
    return len(lines) - sum(not all(row) for row in csv.reader(doubtful))


def append(path: Path, content: bytes, *, is_new: bool = False, step_bytes: int = 0) -> None:
    """Add to a file durably, or not at all; raises ``OSError``.

    Its blocks are allocated ``step_bytes`` at a time, so that most flushes leave the file system's
    allocation tables alone.
    """
    flags = os.O_WRONLY | os.O_APPEND | (os.O_CREAT | os.O_EXCL if is_new else 0)
    with os.fdopen(os.open(path, flags, 0o600), "wb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        if step_bytes and _fallocate is not None:  # Where that fails, writing allocates.
            _fallocate(file.fileno(), _KEEP_SIZE, 0, on_disk(size + len(content), step_bytes))
        try:
            if file.write(content) != len(content):
                raise OSError("the disk took only a part")
            os.fdatasync(file.fileno())
            if is_new:
                sync(path.parent)
        except OSError:
            with suppress(OSError):
                path.unlink() if is_new else file.truncate(size)
            raise


def finish(path: Path, num_complete: int) -> None:
    """Append the footer, and free the blocks beyond it; raises ``OSError``."""
    status = path.stat()
    append(path, _member(b"", f"complete rows: {num_complete}"))
    os.truncate(path, path.stat().st_size)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def repair(path: Path) -> int | None:
    """Cut a file after its last whole rows, as a power cut requires. Return how many rows have
    every signal; None: no row is left. Raises ``OSError``.
    """
    status = path.stat()
    end = num_members = num_complete = 0
    with path.open("r+b") as file, suppress(zlib.error, ValueError, csv.Error):
        while True:
            member, content = zlib.decompressobj(_GZIP), b""
            while not member.eof and (block := file.read(_FIRST_BYTES)):
                content += member.decompress(block)
            if not (member.eof and content):
                break
            num_complete += count_complete(content.decode().splitlines()) if num_members else 0
            end, num_members = file.seek(-len(member.unused_data), os.SEEK_CUR), num_members + 1
    os.truncate(path, end)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    return num_complete if num_members > 1 else None
