"""Keeps a shadow's large inputs in memory that its process maps, so that they are copied only once.

The memory is filled from its start, and is used again once the shadow has answered all inputs. An
input that does not fit gets an ordinary copy, which passes through the socket. So do all inputs on
a system without shared memory. Nothing comes back this way, so the process cannot change an output
after it was checked.
"""

from contextlib import suppress
from typing import Any

import numpy as np

from hetertrain._inference.graph.interface import Arrays, tensors_of
from hetertrain._inference.shadow.shadow_process import JOINED_BYTES_MAX
from hetertrain_core.transport.pipes.shared_memory import (
    CAN_SHARE_MEMORY,
    ITEM_BYTES,
    SharedMemory,
    map_shared,
)

SHARED_BYTES = 1 << 25
"""This holds a frame of 1080p in float32. Only the pages that were used take memory."""
ALIGNMENT_BYTES = 64
STANDARD_STREAMS = range(3)
"""A daemon may have closed these descriptors, and the shadow's process gets other files there."""


class SharedInputs:
    """The copies of one shadow's queued inputs. One thread at a time may call ``copy``."""

    def __init__(self) -> None:
        self._memory: SharedMemory | None = None
        self._used_bytes = 0
        self.region: Any = None
        """The whole memory as an array of bytes, or None if there is none."""
        with suppress(OSError):  # A sandbox may forbid it.
            if CAN_SHARE_MEMORY:
                memory = SharedMemory(SHARED_BYTES // ITEM_BYTES)
                if memory.fileno() in STANDARD_STREAMS:
                    memory.close()
                    return
                self.region = map_shared(memory.fileno(), memory.size).view(np.uint8)
                self._memory = memory

    @property
    def descriptors(self) -> list[int]:
        """The descriptor that the shadow's process must inherit, if there is one."""
        return [] if self._memory is None else [self._memory.fileno()]

    def copy(self, inputs: Arrays, *, is_only: bool) -> Arrays:
        """Copy one call's inputs. If it ``is_only``, no earlier copy is needed any more."""
        if is_only:
            self._used_bytes = 0
        return tensors_of(inputs, self._copied)

    def close(self) -> None:
        """Close the descriptor. The memory ends with the last array that lies in it."""
        if self._memory is not None:
            self._memory.close()

    def _copied(self, array: Any) -> Any:
        fits = JOINED_BYTES_MAX < array.nbytes <= SHARED_BYTES - self._used_bytes
        if self.region is None or not fits or array.dtype.kind not in "biuf":
            return np.array(array)
        copy = np.ndarray(array.shape, array.dtype, self.region, self._used_bytes)
        copy[...] = array
        self._used_bytes += array.nbytes + -array.nbytes % ALIGNMENT_BYTES
        return copy
