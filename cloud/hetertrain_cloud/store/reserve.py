"""A file that holds room on a disk for the few writes that must succeed when the disk is full.

It is lent in parts, each for one attempt, and takes back at once what the attempt has left. So a
writer that fills the disk can take one part if it comes at that moment, but not the reserve.
Several processes may use it: a shared lock keeps them from refilling it while it is lent.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from hetertrain_core.storage.full_disk import is_disk_full

RESERVE_FILE, RESERVE_BYTES = "disk-reserve", 8 << 20
PART_BYTES = 64 << 10
"""The first attempt gets this much, and each further one twice as much as the one before."""


class Reserve:
    """The reserve in a folder; any thread may use it. Until ``keep``, there is nothing to lend."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / RESERVE_FILE

    def keep(self) -> None:
        """Create the reserve if it is missing, and refill it."""
        with suppress(OSError):  # The next call tries again.
            if not self._path.exists():
                self._path.touch(0o600)
        self.refill()

    def refill(self) -> bool:
        """Take back as much room as the disk has; return whether nothing is lacking."""
        import fcntl  # Windows lacks it, and must be able to import this module.

        try:
            if self._path.stat().st_size >= RESERVE_BYTES:
                return True
            with self._path.open("r+b", buffering=0) as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                for start in range(file.seek(0, os.SEEK_END), RESERVE_BYTES, PART_BYTES):
                    os.posix_fallocate(file.fileno(), start, min(PART_BYTES, RESERVE_BYTES - start))
        except OSError as error:
            return not (isinstance(error, BlockingIOError) or is_disk_full(error))
        return True

    def insist[T](self, write: Callable[[], T], kept_bytes: int = 0) -> T:
        """Call ``write``, and again with more room each time that it finds the disk full.

        Its last error is raised once only ``kept_bytes`` of the reserve are left.
        """
        import fcntl

        try:
            return write()
        except Exception as error:  # Each library has its own error for a full disk.
            if not (is_disk_full(error) and os.access(self._path, os.W_OK)):
                raise
            failure = error
        try:
            with self._path.open("r+b", buffering=0) as file:
                fcntl.flock(file, fcntl.LOCK_SH)
                part_bytes = PART_BYTES
                while is_disk_full(failure) and (size := file.seek(0, os.SEEK_END)) > kept_bytes:
                    file.truncate(max(kept_bytes, size - part_bytes))
                    try:
                        return write()
                    except Exception as error:  # It is raised below, unless more room may help.
                        failure, part_bytes = error, 2 * part_bytes
        finally:
            self.refill()
        raise failure
