"""Keeps a SQLite database writable for orders when its disk is full.

A commit only appends to the write-ahead log. So the log holds blocks beyond its end, which no other
writer on the disk can take, and which it uses again after each checkpoint. Only a checkpoint that
enlarges the database needs new room, and gets it from the ``Reserve``.

Room is *short* while the log's blocks or the reserve cannot be replenished. Then a transaction's
``Priority`` decides whether it may use what is left.
"""

import ctypes
import errno
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import cache
from pathlib import Path

from sqlalchemy.exc import OperationalError

from hetertrain_cloud.store.reserve import RESERVE_BYTES, Reserve
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.storage.database import log_of, shorten_log
from hetertrain_core.storage.full_disk import is_disk_full

AHEAD_BYTES, STEP_BYTES = 4 << 20, 1 << 20
"""The log holds this much beyond its end, and takes it in such steps."""
LOG_SECONDS = 60.0
_KEEP_SIZE = 1


class Priority(Enum):
    """How much of the remaining room a transaction may use."""

    BOOKKEEPING = auto()
    """None of it: events, samples and counts wait until there is room."""
    USUAL = auto()
    """Half of it: most requests, and the verdicts that roll a failing release back."""
    URGENT = auto()
    """All of it: a rollback, a revocation, the login before them and the assignments after them."""


class Room:
    """The room of one database; any thread may use it. A server's database has none to manage."""

    def __init__(self, file: Path | None) -> None:
        self._file, self._local = file, threading.local()
        self._reserve = None if file is None else Reserve(file.parent)
        self._logs_at = 0.0
        self.is_short = False
        """As of the last ``admit``."""

    def keep_reserve(self) -> None:
        """Create the reserve if it is missing, and refill it."""
        if self._reserve is not None:
            self._reserve.keep()

    @property
    def _priority(self) -> Priority:
        return getattr(self._local, "priority", Priority.USUAL)

    @contextmanager
    def claim(self, priority: Priority) -> Iterator[None]:
        """Give this priority to the transactions that this thread begins meanwhile."""
        before, self._local.priority = self._priority, priority
        try:
            yield
        finally:
            self._local.priority = before

    def insist[T](self, work: Callable[[], T], priority: Priority = Priority.URGENT) -> T:
        """Do ``work`` with a priority, and repeat it with lent room while the disk is full."""
        with self.claim(priority):
            if self._reserve is None or priority is Priority.BOOKKEEPING:
                return work()
            return self._reserve.insist(work, self._kept_bytes)

    def attempt(self, work: Callable[[], object], priority: Priority = Priority.USUAL) -> bool:
        """Do periodic ``work``; return False if a full disk has put it off, so that the caller can
        go on to more urgent work.
        """
        try:
            self.insist(work, priority)
        except (OperationalError, StoreError, OSError) as error:
            if not is_disk_full(error):
                raise
            if time.monotonic() >= self._logs_at:
                self._logs_at = time.monotonic() + LOG_SECONDS
                get_logger(part="control").error("upkeep_postponed", reason="the disk is full")
            return False
        return True

    @property
    def _kept_bytes(self) -> int:
        return 0 if self._priority is Priority.URGENT else RESERVE_BYTES // 2

    def admit(self) -> None:
        """Make room for a transaction that is about to begin.

        Raises:
            OperationalError: the disk is full, and the rest is kept for higher priorities.
        """
        if self._file is None or self._reserve is None:
            return
        log = log_of(self._file)
        try:
            status = log.stat()
        except OSError:  # SQLite reports what is wrong.
            return
        wanted = (status.st_size // STEP_BYTES + 1) * STEP_BYTES + AHEAD_BYTES
        held, has_blocks = 512 * status.st_blocks, True
        try:
            if held < wanted:
                _allocate(log, wanted)
        except OSError:
            has_blocks = False
        self.is_short = not (self._reserve.refill() and has_blocks)
        if not self.is_short:
            return
        if self._priority is Priority.BOOKKEEPING:
            raise _full()
        if held - status.st_size < AHEAD_BYTES // 2:
            try:
                self._reserve.insist(self._rewind, self._kept_bytes)
            except (OSError, StoreError) as error:
                if self._priority is not Priority.URGENT and is_disk_full(error):
                    raise _full() from error

    def _rewind(self) -> None:
        """Let the next commit begin at the log's start, where it has blocks even after a start."""
        assert self._file is not None, "only a file is short of room"
        _allocate(log_of(self._file), AHEAD_BYTES // 2)
        shorten_log(self._file)


def _full() -> OperationalError:
    return OperationalError(None, None, OSError(errno.ENOSPC, "the disk is full"))


def _allocate(log: Path, num_bytes: int) -> None:
    """Give a log blocks without changing its size, if its file system can do that.

    Closing a file ends this process's POSIX locks on it, but SQLite takes none on the log.

    Raises:
        OSError: the disk is full.
    """
    if sys.platform != "linux":
        return
    with suppress(FileNotFoundError, PermissionError), log.open("r+b", buffering=0) as file:
        if _fallocate()(file.fileno(), _KEEP_SIZE, 0, num_bytes):
            error = OSError(number := ctypes.get_errno(), os.strerror(number))
            if is_disk_full(error):
                raise error


@cache
def _fallocate() -> Callable[[int, int, int, int], int]:
    library = ctypes.CDLL(None, use_errno=True)
    function = getattr(library, "fallocate64", None) or library.fallocate
    function.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64
    return function
