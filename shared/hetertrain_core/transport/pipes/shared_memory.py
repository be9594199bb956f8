"""A vector's memory that two processes have, with no name: it ends with its last user, however that
ends. Its size is sealed, so neither side can pull it from under the other.

One side uses it as a file, a part at a time, so that it takes none of that process's own memory;
the other maps it. They take turns.
"""

import ctypes
import mmap
import os
import sys
from io import FileIO

import numpy as np

from hetertrain_core.base.errors import FrameError
from hetertrain_core.codec.payload import Memory, array
from hetertrain_core.learning.layout import Vector

ITEM_BYTES = np.dtype(np.float32).itemsize
CAN_SHARE_MEMORY = sys.platform == "linux"
# Portable builds of Python, such as conda-forge's, lack os.memfd_create and these names.
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_F_ADD_SEALS, _F_SEAL_SEAL, _F_SEAL_SHRINK, _F_SEAL_GROW = 1033, 1, 2, 4


class SharedMemory:
    """Room for ``size`` float32 numbers, all zeros at first."""

    def __init__(self, size: int) -> None:
        """Make it.

        Raises:
            OSError: there is no room, or a sandbox forbids it.
        """
        import fcntl  # Windows lacks it, and must be able to import this module.

        self.size = size
        libc = ctypes.CDLL(None, use_errno=True)
        descriptor = libc.memfd_create(b"hetertrain-vector", _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
        if descriptor < 0:
            raise OSError(number := ctypes.get_errno(), os.strerror(number))
        self._file = FileIO(descriptor, "r+")
        os.ftruncate(descriptor, size * ITEM_BYTES)
        fcntl.fcntl(descriptor, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL)

    def fileno(self) -> int:
        """Return its descriptor."""
        return self._file.fileno()

    def close(self) -> None:
        """Close its descriptor. Mappings stay valid."""
        self._file.close()

    def __getitem__(self, run: slice, /) -> Vector:
        """Return a copy of a part."""
        start, stop, _ = run.indices(self.size)
        part = np.empty(max(0, stop - start), np.float32)
        left, place = part.data.cast("B"), start * ITEM_BYTES
        while left:  # The system takes 2 GiB at a time.
            num_bytes = os.preadv(self.fileno(), [left], place)
            left, place = left[num_bytes:], place + num_bytes
        return part

    def __setitem__(self, run: slice, values: Vector, /) -> None:
        """Replace a part."""
        left = np.ascontiguousarray(values).data.cast("B")
        place = run.indices(self.size)[0] * ITEM_BYTES
        while left:
            num_bytes = os.pwrite(self.fileno(), left, place)
            left, place = left[num_bytes:], place + num_bytes


def new_memory(size: int) -> Memory:
    """Return memory that can be shared, if this system has any."""
    if CAN_SHARE_MEMORY:
        try:
            return SharedMemory(size)
        except OSError:
            pass
    return array(size)


def map_shared(descriptor: int, size: int) -> Vector:
    """Map another process's ``SharedMemory``; it is freed with the last view.

    Raises:
        FrameError: it has another size.
    """
    found = os.fstat(descriptor).st_size
    if found != size * ITEM_BYTES:
        raise FrameError("size", f"shared memory of {found} bytes for {size} parameters")
    return np.frombuffer(mmap.mmap(descriptor, size * ITEM_BYTES), np.float32)
