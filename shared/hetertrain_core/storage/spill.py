"""Keeps large vectors that are rarely read on the disk instead of in memory.

A spilled vector is an ordinary read-only array, mapped from a file without a name. The kernel can
evict its pages whenever memory is short. The file ends with the array or with the process, so no
recovery and no backup ever sees it. In a tmpfs, such a file is still memory.
"""

import ctypes
import mmap
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any
from weakref import WeakSet

import numpy as np
from numpy.typing import NDArray

SPILL_BYTES_MIN = 32 << 20
"""A smaller vector saves too little memory to be worth a write."""
ROOM_VECTORS = 8
"""The disk must have room for this many such vectors, so that journals and checkpoints fit."""
_UNTRACKED: dict[str, Any] = {} if sys.platform == "win32" else {"trackfd": False}
"""Otherwise each map keeps a descriptor, of which a process has 1,024."""


class Spill:
    """The spilled vectors of one owner. Any thread may read them, but only one may call this."""

    def __init__(self, directory: Path | None = None) -> None:
        """Without a ``directory`` for the files, every vector stays in memory."""
        self._directory = directory
        self._maps: WeakSet[mmap.mmap] = WeakSet()

    def put[T: np.generic](self, vector: NDArray[T], bytes_min: int | None = None) -> NDArray[T]:
        """Return a read-only copy on the disk of a vector of shape ``(size,)``.

        The vector itself is returned if it is below ``bytes_min``, by default ``SPILL_BYTES_MIN``,
        or already spilled, or if the disk is nearly full or fails. Nobody may write to it later.
        """
        is_small = vector.nbytes < (bytes_min or SPILL_BYTES_MIN)
        if self._directory is None or is_small or self._has(vector):
            return vector
        self.release()
        trim_heap()  # The work that made this vector has left blocks there.
        try:
            if shutil.disk_usage(self._directory).free < ROOM_VECTORS * vector.nbytes:
                return vector
            with tempfile.TemporaryFile(dir=self._directory) as file:
                file.write(np.ascontiguousarray(vector).data)
                file.flush()
                mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ, **_UNTRACKED)
        except OSError:
            return vector
        self._maps.add(mapped)
        return np.ndarray(vector.shape, vector.dtype, mapped)

    def release(self) -> None:
        """Hand the pages that were read back to the kernel's cache. The vectors stay valid."""
        if hasattr(mmap, "MADV_DONTNEED"):  # Windows lacks it.
            for mapped in self._maps:
                mapped.madvise(mmap.MADV_DONTNEED)

    def _has(self, vector: NDArray[np.generic]) -> bool:
        owner: object = vector.base
        return any(owner is mapped for mapped in self._maps)


def trim_heap() -> None:
    """Give the free parts of glibc's heap back to the kernel; elsewhere, do nothing."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(0)
