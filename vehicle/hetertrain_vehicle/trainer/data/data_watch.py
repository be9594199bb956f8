"""Notices that a vehicle's data or recordings have changed, by names, sizes and times."""

import os
import time
import zlib
from contextlib import suppress
from itertools import chain
from pathlib import Path

SCAN_SECONDS, RELOAD_SECONDS = 10.0, 60.0
"""The least time between two scans, and after a change: a recorder may append all the time."""
TIME_SHARE = 0.05
"""Scanning, and loading the task again, take at most this share of a trainer's time."""


class DataWatch:
    """Create it before the task reads its data, so that no change falls in between."""

    def __init__(self, *directories: Path | None) -> None:
        self._directories = list(filter(None, directories))
        self._state = self._scan()
        self._due_at = time.monotonic() + SCAN_SECONDS

    @property
    def stamp(self) -> str:
        """Names the files of the last scan, alike in every process."""
        return f"{self._state:x}"

    def has_changed(self) -> bool:
        """Tell whether a scan is due, and finds other files than the one before."""
        began = time.monotonic()
        if began < self._due_at:
            return False
        before, self._state = self._state, self._scan()
        self._due_at = began + max(SCAN_SECONDS, (time.monotonic() - began) / TIME_SHARE)
        return self._state != before

    def reloaded(self, seconds: float) -> None:
        """Note that loading the changed data took so long."""
        pause = max(RELOAD_SECONDS, seconds / TIME_SHARE)
        self._due_at = max(self._due_at, time.monotonic() + pause)

    def _scan(self) -> int:
        state = 0
        for parent, _, names in chain(*map(os.walk, self._directories)):
            for name in names:
                with suppress(OSError):  # It went while we looked.
                    found = Path(parent, name).stat()
                    state += zlib.crc32(
                        os.fsencode(f"{parent}/{name} {found.st_size} {found.st_mtime_ns}")
                    )
        return state
