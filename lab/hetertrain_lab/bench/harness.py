"""What benchmarks share: how much is to be measured and where, processes to measure, and results as
tables.

A benchmark is a module here with ``run(bench)``. It returns its results as ``--json`` prints them:
single figures, groups of figures (a dict each), and lists of such groups.
"""

from __future__ import annotations

import multiprocessing
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from hetertrain.errors import HetertrainError
from hetertrain_lab.page import Rows

WORKERS = 2
STOP_SECONDS = 60.0

T = TypeVar("T")
Results = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Bench:
    """One run of a benchmark."""

    directory: Path
    """For what it writes."""
    is_quick: bool = False
    table: Path | None = None
    """Real data, for a benchmark that takes some."""
    on_progress: Callable[[float], None] = lambda _share: None
    """Hears which share is done."""

    def choose(self, whole: T, quick: T) -> T:
        """Return how much of something is measured."""
        return quick if self.is_quick else whole

    def new_directory(self) -> Path:
        """Return a folder that no other run has used."""
        directory = self.directory / str(time.time_ns())
        directory.mkdir(parents=True)
        return directory

    def run_all(self, function: Callable[..., T], jobs: Sequence[tuple[Any, ...]]) -> Iterator[T]:
        """Call a function with each job's arguments, two at a time in processes of their own; yield
        results as they come.
        """
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([function.__module__, "torch._dynamo"])
        with ProcessPoolExecutor(WORKERS, context) as pool:
            futures = [pool.submit(function, *job) for job in jobs]
            for done, future in enumerate(as_completed(futures), 1):
                yield future.result()
                self.on_progress(done / len(jobs))


@contextmanager
def running(directory: Path, command: str, *switches: str, **settings: object) -> Iterator[int]:
    """Run ``hetertrain COMMAND`` with these settings for the time of a ``with`` block; yield its
    process's number. It keeps state and log in the directory. A setting of None is left out.
    """
    settings = {"state_directory": directory / "state", **settings}
    flags = [
        f"--{name.replace('_', '-')}={value}"
        for name, value in settings.items()
        if value is not None
    ]
    program = Path(sys.executable).with_name("hetertrain")
    with (directory / f"{command}.log").open("ab") as log:
        process = subprocess.Popen([program, command, *switches, *flags], stdout=log, stderr=log)  # noqa: S603  # ours
    try:
        yield process.pid
        if process.poll() is not None:
            raise HetertrainError(f"{command} ended while it was measured: see {log.name}")
    finally:
        process.terminate()
        process.wait(STOP_SECONDS)


def tables(name: str, results: Results) -> list[Rows]:
    """Return results as tables: single figures, groups of figures as rows, and each list."""
    single = [
        {"": key.replace("_", " "), "value": value}
        for key, value in results.items()
        if not isinstance(value, dict | list)
    ]
    groups = [{"": key} | value for key, value in results.items() if isinstance(value, dict)]
    lists = {key: value for key, value in results.items() if isinstance(value, list)}
    parts = {name: single, f"{name}, compared": groups, **lists}
    return [table(title, rows) for title, rows in parts.items() if rows]


def table(title: str, rows: Sequence[dict[str, Any]]) -> Rows:
    """Return groups of figures as a table; what is a group or a list itself is left out."""
    columns = [key for key, value in rows[0].items() if not isinstance(value, dict | list)]
    header = tuple(column.replace("_", " ") for column in columns)
    return title, header, [tuple(shown(row.get(column)) for column in columns) for row in rows]


def shown(value: object) -> str:
    """Write a value for people."""
    match value:
        case None:
            return "–"
        case bool():
            return "yes" if value else "no"
        case float():
            return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"
        case int():
            return f"{value:,}"
    return str(value)
