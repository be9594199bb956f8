"""Counts the bytes that simulated vehicles write to their real files, as the kernel sees them."""

import os
import weakref
from contextlib import suppress

COUNTERS = "/proc/thread-self/io"


class WriteMeter:
    """Reads Linux's ``wchar`` of the thread that made it. Unlike ``write_bytes``, that also counts
    on a file system in memory; it leaves out a file system's own journal.
    """

    def __init__(self) -> None:
        self._file: int | None = None
        with suppress(OSError):
            self._file = os.open(COUNTERS, os.O_RDONLY)
            weakref.finalize(self, os.close, self._file)

    def read(self) -> int:
        """Return the bytes written so far; always 0 where the system does not count them."""
        return 0 if self._file is None else int(os.pread(self._file, 64, 0).split()[3])
