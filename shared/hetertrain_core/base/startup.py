"""Faster start of a process of our own that imports large libraries.

``python -m hetertrain_core.base.startup MODULE`` runs a program that needs PyTorch.
"""

import gc
import runpy
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module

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


def preload(*names: str) -> None:
    """Import libraries within ``large_imports``. A missing one is left to its user to report."""
    gc.collect()  # Garbage that exists now would otherwise be frozen too.
    with large_imports(), suppress(ImportError):
        for name in names:
            import_module(name)


def fork_by_default() -> None:
    """Let ``DataLoader`` workers be forked on Linux.

    A fork server needs a data set that can be pickled, and imports PyTorch again in each epoch.
    ``set_start_method`` would make a task's own call of it fail, so only the default changes.
    """
    if sys.platform == "linux":
        from multiprocessing import context, get_context

        chooser = vars(context._default_context)
        if chooser["_actual_context"] is chooser["_default_context"]:  # A mere query sets it.
            chooser["_actual_context"] = None
        chooser["_default_context"] = get_context("fork")


if __name__ == "__main__":
    preload("torch")
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
