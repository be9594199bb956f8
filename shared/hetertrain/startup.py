"""Faster start of a process of our own that imports large libraries."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

OBJECTS_PER_COLLECTION = 100_000


@contextmanager
def large_imports() -> Iterator[None]:
    """Collect garbage rarely in this block, and leave what exists at its end out of all later
    collections. Modules live as long as the process, so scanning them frees nothing.
    """
    usual = gc.get_threshold()
    gc.set_threshold(OBJECTS_PER_COLLECTION)
    try:
        yield
    finally:
        gc.freeze()
        gc.set_threshold(*usual)
