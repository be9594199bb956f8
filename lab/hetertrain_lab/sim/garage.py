"""Keeps the files of a large fleet's parked vehicles on a disk.

A simulation's directory is usually in memory, because its processes sync thousands of files.
"""

import gc
import os
import shutil
import tempfile
from pathlib import Path

from hetertrain_core.base.errors import SettingsError

MEMORY_BYTES = 512 << 20
"""A fleet that needs no more than this stays in memory, which is faster. So does this much of a
larger fleet's files."""
MODEL_COPIES, VEHICLE_BYTES = 15, 1 << 20
"""A vehicle needs about this many times its model, and this much beside it."""
DISK = "/var/tmp"  # noqa: S108  # Unlike /tmp, it is on a disk on all usual systems.


class Garage:
    """Takes the directories of parked vehicles, and has their memory freed."""

    def __init__(self, model_bytes: int) -> None:
        self.vehicles_max = max(MEMORY_BYTES // (MODEL_COPIES * model_bytes + VEHICLE_BYTES), 1)
        """How many vehicles fit into ``MEMORY_BYTES``; at least one."""
        self._folder: tempfile.TemporaryDirectory[str] | None = None
        self._num_dropped = 0
        self._spare_bytes = MEMORY_BYTES
        self._unmoved_bytes: dict[Path, int] = {}

    def put(self, directory: Path) -> None:
        """Move a vehicle's directory to the disk, unless there is memory to spare for it.

        Raises:
            SettingsError: the disk is full or not writable.
        """
        num_bytes = sum(path.stat().st_size for path in directory.rglob("*"))
        if num_bytes <= self._spare_bytes:
            self._spare_bytes -= num_bytes
            self._unmoved_bytes[directory] = num_bytes
            return
        try:
            if self._folder is None:
                parent = DISK if "TMPDIR" not in os.environ and os.access(DISK, os.W_OK) else None
                self._folder = tempfile.TemporaryDirectory(prefix="hetertrain-parked-", dir=parent)
            shutil.move(directory, self._folder.name)
        except OSError as error:
            raise SettingsError(
                f"cannot store the parked {directory.name}: {error}. Set TMPDIR to a disk with room"
            ) from error

    def fetch(self, directory: Path) -> None:
        """Move a vehicle's directory back, if it is here."""
        self._spare_bytes += self._unmoved_bytes.pop(directory, 0)
        if self._folder is not None and (kept := Path(self._folder.name, directory.name)).exists():
            shutil.move(kept, directory)

    def count_dropped(self) -> None:
        """Note that a vehicle's objects are garbage. Python's own collector counts objects, not
        bytes, and would leave gigabytes in cycles.
        """
        self._num_dropped += 1
        if self._num_dropped % (2 * self.vehicles_max) == 0:
            gc.collect()

    def close(self) -> None:
        """Delete all files."""
        if self._folder is not None:
            self._folder.cleanup()
            self._folder = None
