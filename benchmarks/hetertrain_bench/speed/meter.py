"""Measures the CPU time and the peak memory of a call or of a command, on Linux."""

from __future__ import annotations

import gc
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from multiprocessing import get_context
from pathlib import Path

from hetertrain_bench.harness import seconds_of
from hetertrain_bench.speed.case import Cost
from hetertrain_bench.usage import memory_mib
from hetertrain_core.base.errors import HetertrainError

HETERTRAIN = Path(sys.executable).with_name("hetertrain")
COMMAND_SECONDS_MAX = 1800.0

# A process inherits its parent's peak of memory, so a small one starts the command. It also adopts
# orphans, such as a fork server, whose time would otherwise be lost.
_STARTER = """
import ctypes, os, resource, sys
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
quiet = [(os.POSIX_SPAWN_DUP2, 2, 1)]
status = os.waitpid(os.posix_spawnp(sys.argv[1], sys.argv[1:], os.environ, file_actions=quiet), 0)
try:
    while True:
        os.wait()
except ChildProcessError:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
print([os.waitstatus_to_exitcode(status[1]), used.ru_utime + used.ru_stime, used.ru_maxrss])
"""


def cost_of(action: Callable[[], object]) -> Cost:
    """Call ``action`` once; return this process's CPU time, and how far its memory rose.

    An allocator reuses what earlier work has freed, so judge memory only ``in_new_process``.
    """
    gc.collect()
    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")  # This resets the peak.
    before_mib = memory_mib(os.getpid())
    seconds = seconds_of(action, time.process_time)
    return Cost(cpu_seconds=seconds, memory_mib=memory_mib(os.getpid(), "VmHWM") - before_mib)


def cpu_costs(
    ours: Callable[[], object], plain: Callable[[], object], runs: int = 3
) -> tuple[Cost, Cost]:
    """Return the least CPU time of each action. They alternate, and so meet the same load."""
    pairs = [[seconds_of(each, time.process_time) for each in (ours, plain)] for _ in range(runs)]
    first, second = (Cost(cpu_seconds=min(each)) for each in zip(*pairs, strict=True))
    return first, second


def cpu_with_children(action: Callable[[], object]) -> Cost:
    """Call ``action`` once; return the CPU time of this process and of those that it waited for."""
    return Cost(cpu_seconds=seconds_of(action, lambda: sum(os.times()[:4])))


def in_new_process[T](function: Callable[..., T], *arguments: object) -> T:
    """Return ``function(*arguments)`` from a new interpreter, which must be able to import it."""
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result(COMMAND_SECONDS_MAX)


def cost_of_command(
    *words: object, directory: Path, environment: Mapping[str, str] | None = None
) -> Cost:
    """Run a program in ``directory``, with ``environment`` added to this process's.

    Return the CPU time of all its processes, the peak memory of the largest, and its duration.

    Raises:
        HetertrainError: it failed or did not end; the message has the end of its output.
    """
    with (
        tempfile.TemporaryFile("w+", errors="replace") as output,
        subprocess.Popen(  # noqa: S603  # ours
            [sys.executable, "-I", "-S", "-c", _STARTER, *map(str, words)],
            cwd=directory,
            env={**os.environ, **(environment or {})},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=output,
            start_new_session=True,
        ) as starter,
    ):
        report, began = b"", time.perf_counter()
        try:
            with suppress(subprocess.TimeoutExpired):
                report = starter.communicate(timeout=COMMAND_SECONDS_MAX)[0]
        finally:
            if starter.poll() is None:
                os.killpg(starter.pid, signal.SIGKILL)
        code, seconds, peak_kib = json.loads(report) if report else (1, 0, 0)
        if code:
            output.seek(0)
            raise HetertrainError(f"{words[0]} failed or did not end: {output.read()[-2000:]}")
    return Cost(
        cpu_seconds=seconds, memory_mib=peak_kib / 1024, wall_seconds=time.perf_counter() - began
    )


def least(costs: Iterable[Cost]) -> Cost:
    """Return the least of each figure over several runs."""
    listed = list(costs)
    seconds = [each.cpu_seconds for each in listed if each.cpu_seconds is not None]
    memory = [each.memory_mib for each in listed if each.memory_mib is not None]
    return Cost(cpu_seconds=min(seconds, default=None), memory_mib=min(memory, default=None))
