"""Whether this machine keeps up with a fleet, measured while the fleet runs.

Processors: how long the fleet's threads ran, and how long they waited for a processor, as Linux
counts both. The pressure that Linux reports for the whole machine says less: with few processors
it is high in any fleet. Disk: how long a small write takes in the folder of the run.
"""

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

WAITS_PER_RUN_MAX = 3.0
"""On an idle machine with two processors the demo's fleet waits one to two times as long as it
runs. At four times it learns a little less in the same time, at ten times next to nothing.
"""
WRITE_SECONDS_MAX = 0.1
"""Slower writes delay the acknowledgements enough to make fewer versions."""
WRITE_INTERVAL_SECONDS = 1.0
PAGE = bytes(4096)


class MachineWatch:
    """Adds up what the machine gave to one fleet after another."""

    def __init__(self) -> None:
        self._ran_seconds = 0.0
        self._waited_seconds = 0.0
        self._write_seconds: list[float] = []
        self._writing_since: float | None = None

    @contextmanager
    def over(self, directory: Path, pids: Callable[[], Iterable[int]]) -> Iterator[None]:
        """Measure for the time of a ``with`` block, at whose end the fleet's processes live."""
        stopping = threading.Event()
        threading.Thread(target=self._write, args=(directory, stopping), daemon=True).start()
        try:
            yield
        finally:
            stopping.set()
            if (since := self._writing_since) is not None:
                self._write_seconds.append(time.monotonic() - since)  # It may hang for long yet.
            for pid in pids():
                ran, waited = processor_seconds(pid)
                self._ran_seconds += ran
                self._waited_seconds += waited

    def verdict(self) -> str:
        """Say what held the fleets back; empty: nothing did."""
        write_seconds = sum(self._write_seconds) / max(1, len(self._write_seconds))
        return verdict(self._ran_seconds, self._waited_seconds, write_seconds)

    def _write(self, directory: Path, stopping: threading.Event) -> None:
        # A disk that is full is for the fleet to report.
        with suppress(OSError), (directory / "written").open("wb", buffering=0) as file:
            while not stopping.wait(WRITE_INTERVAL_SECONDS):
                self._writing_since = began = time.monotonic()
                file.write(PAGE)
                os.fsync(file.fileno())
                self._writing_since = None
                self._write_seconds.append(time.monotonic() - began)


def verdict(ran_seconds: float, waited_seconds: float, write_seconds: float) -> str:
    """Say in one sentence whether processors or disk held a fleet back; empty: neither did."""
    reasons = []
    if waited_seconds > WAITS_PER_RUN_MAX * ran_seconds:
        times = waited_seconds / max(ran_seconds, 0.001)
        reasons.append(f"processes waited for a processor {times:.0f} times as long as they ran")
    if write_seconds > WRITE_SECONDS_MAX:
        reasons.append(f"a write to the disk took {write_seconds:.2g} s on average")
    if not reasons:
        return ""
    said = ", and ".join(reasons)
    return f"This machine slowed the fleet down, so the results are worse than usual: {said}."


def processor_seconds(pid: int) -> tuple[float, float]:
    """Return how long a process's threads ran, and how long they waited for a processor.

    Both are 0 where the process has ended, or the system does not count.
    """
    ran = waited = 0
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            counts = (thread / "schedstat").read_text(encoding="ascii").split()
            ran, waited = ran + int(counts[0]), waited + int(counts[1])
    return ran / 1e9, waited / 1e9
