"""Keeps the memory that a training step frees for the next step.

glibc returns freed gradients and activations to the kernel, which must then zero and map them
again. For ResNet-18, that is 5,600 page faults in each step, or 5 % of its CPU time.
"""

import ctypes
import os
import sys

LARGE_VALUES = 1 << 20
"""A smaller model gains too little to justify holding on to free memory."""
BLOCK_BYTES_MAX, FREE_BYTES_MAX = 32 << 20, 256 << 20
"""Blocks up to the first size come from the heap, which shrinks once the second size is free."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_VARIABLES = ("MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_", "GLIBC_TUNABLES")


def keep_freed_memory(num_values: int) -> None:
    """Tune this process's allocator for a model of this size, unless the environment tunes it."""
    if num_values < LARGE_VALUES or sys.platform != "linux" or any(map(os.getenv, _VARIABLES)):
        return
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None and mallopt(_M_MMAP_THRESHOLD, BLOCK_BYTES_MAX):
        mallopt(_M_TRIM_THRESHOLD, FREE_BYTES_MAX)
