"""Local copies of a bucket's objects, by SHA-256, so that none is ever stale."""

import os
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

FILES, MODELS = "files", "models"
"""Its folders: for the control plane's files, and for the jobs' models."""
IN_USE_SECONDS = 60.0
"""A file that was handed out this recently may not have been opened yet."""
ABANDONED_SECONDS = 86_400.0


@dataclass(frozen=True, slots=True)
class ObjectCache:
    """Evicts the least recently used files above ``bytes_max``; processes may share it."""

    directory: Path
    bytes_max: int

    def find(self, path: Path, written_at: datetime) -> bool:
        """Tell whether a file is here, and count that as a use."""
        try:
            # The time of modification makes a download's ETag, the same at every replica.
            os.utime(path, (time.time(), written_at.timestamp()))
        except FileNotFoundError:
            return False
        return True

    def add(self, path: Path, draft: Path, written_at: datetime) -> None:
        """Take a verified file, and make room; raises ``OSError``."""
        self.find(draft, written_at)
        draft.replace(path)
        now, found = time.time(), []
        for each in (*self.directory.glob(f"{FILES}/*"), *self.directory.glob(f"{MODELS}/*")):
            with suppress(FileNotFoundError):  # Another process was first.
                status = each.stat()
                if each.suffix != ".tmp":
                    found.append((status.st_atime, status.st_size, each))
                elif status.st_ctime < now - ABANDONED_SECONDS:
                    each.unlink()
        excess = sum(size for _, size, _ in found) - self.bytes_max
        for used_at, size, each in sorted(found):
            if excess <= 0 or used_at > now - IN_USE_SECONDS:
                break
            each.unlink(missing_ok=True)
            excess -= size
