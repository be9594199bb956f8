"""Faster start of a process of our own that imports large libraries.

``python -m hetertrain.startup MODULE`` runs a short program, whose time is mostly imports, entirely
within ``large_imports``.
"""

from __future__ import annotations

import gc
import runpy
import sys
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


if __name__ == "__main__":
    with large_imports():
        runpy.run_module(sys.argv.pop(1), run_name="__main__")
