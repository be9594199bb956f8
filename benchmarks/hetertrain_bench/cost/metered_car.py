"""A real enrolled agent whose traffic and disk writes are counted from outside."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple, dataclass
from pathlib import Path

import psutil

from hetertrain_bench.harness import STOP_SECONDS
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.identity.control import ControlClient
from hetertrain_core.identity.enrolment import enrol
from hetertrain_core.identity.fleet_key import NO_FLEET_KEY
from hetertrain_lab.demo.proxy import ShapingProxy


@dataclass(frozen=True, slots=True)
class Cost:
    """What a car used in a span of time; all but ``seconds`` are bytes."""

    seconds: float
    up: int
    down: int
    written: int

    def __sub__(self, before: Cost) -> Cost:
        return Cost(*(a - b for a, b in zip(astuple(self), astuple(before), strict=True)))

    @property
    def traffic(self) -> int:
        """Both directions together."""
        return self.up + self.down


class MeteredCar:
    """A vehicle with default settings and the label ``name``, behind a counting proxy."""

    def __init__(
        self, name: str, directory: Path, client: ControlClient, proxy: ShapingProxy
    ) -> None:
        """Enrol it."""
        claim = client.post("/claims", {"role": "vehicle", "labels": {"name": name}})
        self._settings = enrol(
            url=client.url,
            claim=claim["secret"],
            node=name,
            directory=directory / name,
            job=None,
            wait_seconds=0,
            on_waiting=lambda: None,
            fleet_key=NO_FLEET_KEY,
        ).settings
        self._log = directory / f"{name}.log"
        self._proxy = proxy

    @contextmanager
    def trip(self, *flags: str) -> Iterator[None]:
        """Run the agent for the time of a ``with`` block; then kill it, and so its trainer."""
        command = [sys.executable, "-m", "hetertrain", "vehicle", f"--config={self._settings}"]
        command += [f"--broker-port={self._proxy.port}", "--trusted-tasks=hetertrain_bench.*"]
        self._last = Cost(time.monotonic(), self._proxy.bytes_up, self._proxy.bytes_down, 0)
        with self._log.open("ab") as log:
            self.agent = subprocess.Popen([*command, *flags], stdout=log, stderr=log)  # noqa: S603  # ours
        try:
            yield
        finally:
            self._proxy.cut()  # Else the broker notices only at its keep-alive.
            self.agent.kill()
            self.agent.wait(STOP_SECONDS)

    def read(self) -> Cost:
        """Return the cost since the last reading, or since the trip began.

        Raises:
            HetertrainError: the agent has ended, or its writes are not counted.
        """
        if self.agent.poll() is not None:
            raise HetertrainError(f"the agent ended while it was measured: see {self._log}")
        written = _written_bytes(self.agent.pid)
        if not written:
            raise HetertrainError(
                f"Linux counts no writes in {self._log.parent}: give --output on a real disk"
            )
        before, proxy = self._last, self._proxy
        self._last = Cost(time.monotonic(), proxy.bytes_up, proxy.bytes_down, written)
        return self._last - before


def process_tree(root: int) -> Iterator[int]:
    """Yield the ids of a process and its descendants."""
    yield root
    with suppress(psutil.NoSuchProcess):
        yield from (child.pid for child in psutil.Process(root).children(recursive=True))


def _written_bytes(root: int) -> int:
    """Add up ``write_bytes`` of a process and its descendants. Linux adds the count of one that
    has ended to its parent's.
    """
    total = 0
    for pid in process_tree(root):
        try:
            total += psutil.Process(pid).io_counters().write_bytes
        except psutil.NoSuchProcess:
            continue
        except (psutil.Error, OSError) as error:
            raise HetertrainError(f"cannot count the writes of process {pid}: {error}") from error
    return total
