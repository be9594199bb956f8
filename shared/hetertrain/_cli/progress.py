"""How far long work is, on standard error: a bar in a terminal, else a line for each tenth.

Both say how much time is left, from the pace so far.
"""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import (
    BarColumn,
    Progress,
    SpinnerColumn,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)

from hetertrain_core.base.text import duration

NOTEBOOK_COLUMNS = 90
SILENCE_SECONDS = 10.0
"""Outside a terminal, a line is written at least this often."""


@contextmanager
def track(title: str, total: float) -> Iterator[Callable[[float], None]]:
    """Show how far something is; call what it yields with how much of ``total`` is done."""
    console = Console(file=sys.stderr)
    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        TextColumn("{task.percentage:>3.0f} %"),
        TimeElapsedColumn(),
        TimeRemainingColumn(),
    )
    if console.is_jupyter or not console.is_terminal:
        with _lines(title, total) as tell:
            yield tell
        return
    with Progress(*columns, console=console) as progress:
        task = progress.add_task(title, total=total)
        yield lambda done: progress.update(task, completed=done)


@contextmanager
def working(title: str) -> Iterator[None]:
    """Show that work of unknown length goes on. It must not write to standard output."""
    console = Console(file=sys.stderr)
    if console.is_terminal and not console.is_jupyter:
        columns = (SpinnerColumn(), TextColumn("{task.description}", markup=False))
        with Progress(*columns, TimeElapsedColumn(), console=console, transient=True) as progress:
            progress.add_task(title, total=None)
            yield
    else:
        _say(f"{title} …")
        with _lines(title, 1.0):
            yield


@contextmanager
def _lines(title: str, total: float) -> Iterator[Callable[[float], None]]:
    told, share, has_ended = 0, 0.0, threading.Event()
    began = told_at = time.monotonic()

    def time_left() -> str:
        seconds = (time.monotonic() - began) * (1 - share) / share if share > 0 else 0.0
        return f", about {duration(seconds)} left" if seconds >= SILENCE_SECONDS else ""

    def tell(done: float) -> None:
        nonlocal told, told_at, share
        share, tenths = done / total, int(10 * done / total)
        if tenths > told:
            told, told_at = tenths, time.monotonic()
            _say(f"{title}: {10 * tenths} %{time_left()}")

    def break_silence() -> None:
        nonlocal told_at
        while not has_ended.wait(told_at + SILENCE_SECONDS - time.monotonic()):
            if (now := time.monotonic()) >= told_at + SILENCE_SECONDS:
                told_at = now
                _say(f"{title}: still running after {now - began:.0f} s{time_left()}")

    thread = threading.Thread(target=break_silence, name="progress", daemon=True)
    thread.start()
    try:
        yield tell
    finally:
        has_ended.set()
        thread.join(1.0)
        _say("")


def _say(line: str) -> None:
    """Write a line. A notebook shows only the latest one, and an empty line clears that."""
    if Console().is_jupyter:
        sys.stderr.write(f"\r{line:{NOTEBOOK_COLUMNS}}\r")
    elif line:
        sys.stderr.write(f"{line}\n")
