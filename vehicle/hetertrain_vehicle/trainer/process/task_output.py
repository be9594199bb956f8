"""Brings what a trainer's process writes to its agent, for an owner who shares the log.

The trainer's standard output and error become one pipe, so the output of native libraries and of
``DataLoader`` workers arrives too. A thread of the agent reads it until its last writer has ended.
"""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe

from hetertrain_core.base.logging import child_line_keeper
from hetertrain_core.link.uplink.log_share import TASK_PREFIX

LINE_BYTES_MAX = 4096
_STDOUT, _STDERR = 1, 2


def collect_output() -> Connection | None:
    """Return the pipe for one trainer's output, or None while no lines may be kept."""
    if (keep := child_line_keeper()) is None:
        return None
    ours, theirs = Pipe(duplex=False)
    threading.Thread(target=_read, args=(ours, keep), name="trainer-output", daemon=True).start()
    return theirs


def redirect_output(pipe: Connection) -> None:
    """Send all that this process and its children write into the pipe of ``collect_output``."""
    with pipe:
        os.dup2(pipe.fileno(), _STDOUT)
        os.dup2(pipe.fileno(), _STDERR)


def _read(pipe: Connection, keep: Callable[[str], None]) -> None:
    with pipe, os.fdopen(pipe.fileno(), "rb", closefd=False) as file:
        begins_line = True
        while piece := file.readline(LINE_BYTES_MAX):
            # A progress bar overwrites its line.
            text = piece.decode(errors="replace").rstrip().rpartition("\r")[2]
            if begins_line and text:
                keep(TASK_PREFIX + text)
            begins_line = piece.endswith(b"\n") or b"\r" in piece
            with suppress(OSError):  # The owner's own log still gets all of it.
                os.write(_STDERR, piece)
