"""What benchmarks share: the runner of their cases and seeds, medians, targets, processes to
measure, and results as tables.

A benchmark is a module here with ``run(bench)``. It returns its results as ``--json`` prints them:
single figures, groups of figures (a dict each), and lists of such groups. A module that declares
``SEEDS`` accepts ``--seeds``, and must get its seeds from ``Bench.choose_seeds``.
"""

from __future__ import annotations

import multiprocessing
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import dataclass, replace
from math import inf, isfinite, isnan, nan
from pathlib import Path
from typing import Any

from hetertrain_core.base.errors import HetertrainError
from hetertrain_lab.page import Rows

WORKERS = 2
STOP_SECONDS = 60.0

Results = dict[str, Any]
type Run[T] = Callable[..., T]
Arguments = tuple[Any, ...]
"""A case is the leading arguments of a function that makes one run. A job is a case and a seed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Bench:
    """One run of a benchmark."""

    directory: Path
    """For what it writes."""
    is_quick: bool = False
    table: Path | None = None
    """Real data, for a benchmark that takes some."""
    logs: Path | None = None
    """A folder of real signal logs, for a benchmark that takes some."""
    trips: Path | None = None
    """A table of real trips' times, for a benchmark that takes one."""
    data: Path | None = None
    """A folder with the real data of ``federation``."""
    days: int | None = None
    """How long the fleets of ``federation`` run, in place of its own days."""
    on_progress: Callable[[float], None] = lambda _share: None
    """Hears which share is done."""
    seeds: tuple[int, ...] = ()
    """The seeds that the user has asked for, in place of the benchmark's own."""
    cases: tuple[str, ...] = ()
    """The cases of ``speed`` or ``federation`` that the user has asked for, in place of all."""
    is_parallel: bool = True
    """Whether jobs run two at a time in processes of their own, or in turn in this one."""
    is_tuning: bool = False
    """Whether a benchmark that stores the settings of its baselines searches for them again."""
    is_race_only: bool = False
    """Whether ``month`` runs nothing but its race."""
    is_releases_only: bool = False
    """Whether ``month`` runs nothing but its whole releases."""
    is_calibration_only: bool = False
    """Whether ``month`` measures nothing but calibration."""
    is_explaining: bool = False
    """Whether ``federation`` also measures the causes of its gaps."""
    is_report_only: bool = False
    """Whether ``federation`` shows its kept runs, and makes no others."""

    def choose[T](self, whole: T, quick: T) -> T:
        """Return how much of something is measured."""
        return quick if self.is_quick else whole

    def choose_seeds(self, own: tuple[int, ...]) -> tuple[int, ...]:
        """Return the user's seeds, or else the benchmark's ``own``: only the first if quick."""
        return self.seeds or self.choose(own, own[:1])

    def part(self, start: float, end: float) -> Bench:
        """Return a bench whose progress counts from the share ``start`` to ``end`` of this one."""
        tell = self.on_progress
        return replace(self, on_progress=lambda done: tell(start + (end - start) * done))

    def new_directory(self) -> Path:
        """Return a folder that no other run has used."""
        directory = self.directory / str(time.time_ns())
        directory.mkdir(parents=True)
        return directory

    def run_cases[T](
        self, function: Run[T], cases: Iterable[Arguments], seeds: Sequence[int], *rest: Any
    ) -> dict[Arguments, list[T]]:
        """Call ``function(*case, seed, *rest)`` for all; return each case's results by seed."""
        jobs = [(*case, seed) for case in cases for seed in seeds]
        return by_case(self.run_jobs(function, jobs, *rest))

    def run_jobs[T](
        self, function: Run[T], jobs: Sequence[Arguments], *rest: Any
    ) -> dict[Arguments, T]:
        """Call ``function(*job, *rest)`` for each job; return the results in the jobs' order."""
        found = dict(self._run(function, [(*job, *rest) for job in jobs]))
        return {job: found[index] for index, job in enumerate(jobs)}

    def run_all[T](self, function: Run[T], jobs: Sequence[Arguments]) -> Iterator[T]:
        """Call a function with each job's arguments; yield results as they come."""
        return (result for _, result in self._run(function, jobs))

    def _run[T](self, function: Run[T], jobs: Sequence[Arguments]) -> Iterator[tuple[int, T]]:
        """Yield each job's index and result when it ends, and report the progress."""
        if not self.is_parallel:
            for index, job in enumerate(jobs):
                yield index, function(*job)
                self.on_progress((index + 1) / len(jobs))
            return
        with worker_pool(function.__module__) as pool:
            futures = {pool.submit(function, *job): index for index, job in enumerate(jobs)}
            for done, future in enumerate(as_completed(futures), 1):
                yield futures[future], future.result()
                self.on_progress(done / len(jobs))


def worker_pool(module: str, workers: int = WORKERS, **options: Any) -> ProcessPoolExecutor:
    """Return a pool whose processes fork from one that has imported ``module`` and PyTorch."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([module, "torch._dynamo"])
    return ProcessPoolExecutor(workers, context, **options)


def seconds_of(action: Callable[[], object], clock: Callable[[], float]) -> float:
    """Call ``action`` once, and return how long it took on a clock, such as the thread's."""
    began = clock()
    action()
    return clock() - began


def by_case[T](found: Mapping[Arguments, T]) -> dict[Arguments, list[T]]:
    """Group the results of jobs that differ only in their last argument, the seed."""
    cases: dict[Arguments, list[T]] = {}
    for job, result in found.items():
        cases.setdefault(job[:-1], []).append(result)
    return cases


def median(values: Iterable[float]) -> float:
    """Return the median, or NaN if there is no value or one is NaN. Infinity counts as a value: it
    is the time of a run that never reached its target.
    """
    listed = list(values)
    return nan if not listed or any(map(isnan, listed)) else statistics.median(listed)


def medians(runs: Sequence[Results], figures: Iterable[str]) -> Results:
    """Return the ``median`` of each of these figures over the runs."""
    return {name: median(run[name] for run in runs) for name in figures}


def worst(values: Sequence[float], sign: float) -> float:
    """Return the worst value, or NaN if one is missing. ``sign`` is -1 where lower is better."""
    if not values or not all(map(isfinite, values)):
        return nan
    return min(values, key=lambda value: sign * value)


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The range in which a figure should lie."""

    at_least: float = -inf
    at_most: float = inf

    @property
    def limit(self) -> float:
        """The bound that a failure names: the upper one, if there is one."""
        return self.at_most if isfinite(self.at_most) else self.at_least

    def is_met(self, value: float | None) -> bool:
        """Tell whether a value is in the range. One that is missing or not finite never is."""
        return value is not None and isfinite(value) and self.at_least <= value <= self.at_most


def missed(row: Results, targets: Mapping[str, Target], case: Results | str) -> Iterator[Results]:
    """Yield an entry of ``failures`` for each figure of a row that misses its target.

    ``case`` says whose row it is, as columns or as a text. Each form has its own published keys.
    """
    for name, target in targets.items():
        if target.is_met(value := row.get(name)):
            continue
        if isinstance(case, str):
            yield {"target": name, "case": case, "measured": value, "limit": target.limit}
        else:
            yield case | {"figure": name, "value": value, "limit": target.limit}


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
    """Return groups of figures as a table; nested values and empty columns are left out."""
    columns = [key for key, value in rows[0].items() if not isinstance(value, dict | list)]
    columns = [key for key in columns if any(row.get(key) is not None for row in rows)]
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
