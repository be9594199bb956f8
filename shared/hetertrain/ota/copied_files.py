"""Lets ``DataLoader`` workers deliver batches in a sandbox that connects to no socket.

A worker puts each tensor into a memory file. The trainer usually fetches that file's descriptor
from a socket of the worker. Here the file's bytes travel through the loader's queue instead.
"""

from __future__ import annotations

import multiprocessing
import os
from multiprocessing import resource_sharer


class CopiedFile:
    """Stands in for ``multiprocessing.resource_sharer.DupFd``; the receiver gets a copy."""

    def __init__(self, descriptor: int) -> None:
        with open(descriptor, "rb", closefd=False) as file:
            file.seek(0)
            self._content = file.read()

    def detach(self) -> int:
        """Return the descriptor of a new memory file with the same bytes."""
        descriptor = os.memfd_create("batch")
        with open(descriptor, "wb", closefd=False) as file:
            file.write(self._content)
        return descriptor


def send_files_as_copies() -> None:
    """From now on, this process and its forks pass files to each other without connecting."""
    resource_sharer.DupFd = CopiedFile  # type: ignore[misc, assignment]
    if multiprocessing.get_all_start_methods()[0] == "forkserver":  # From Python 3.14 on.
        multiprocessing.set_start_method("fork", force=True)
