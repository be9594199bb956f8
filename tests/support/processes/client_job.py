"""A job for training loops of the user's own."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np

import hetertrain
from hetertrain._join import Session, agent_process
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.monitor import Monitor
from tests.support.processes.commands import Forked
from tests.support.waiting import WAIT_SECONDS

INITIAL = {"w": np.zeros((2, 3)), "counter": np.zeros((), np.int64), "own": np.full(2, 7.0)}
LOCAL = ("own",)


@dataclass(frozen=True)
class Job:
    """A job without a task, at work."""

    broker: EmbeddedBroker
    directory: Path
    monitor: Monitor

    def join(self, node: str, **settings: object) -> Session:
        return hetertrain.join(
            "fleet",
            INITIAL,
            local=LOCAL,
            timeout_seconds=WAIT_SECONDS,
            node=node,
            broker_port=self.broker.port,
            state_directory=self.directory / "state",
            **settings,
        )


@contextmanager
def forked_agents() -> Iterator[None]:
    """Let the sessions of this process start their agents as ``Forked`` programs."""

    def start(command: list[str], *, start_new_session: bool, **options: object) -> Forked:
        return Forked(command, process_group=0 if start_new_session else None, **options)

    forking = SimpleNamespace(**vars(subprocess) | {"Popen": start})
    with patch.object(agent_process, "subprocess", forking):
        yield


@contextmanager
def job_of(directory: Path, save: Callable[[Path], object], *more: str) -> Iterator[Job]:
    """Run a broker and an aggregator process that begins with a file."""
    directory.mkdir(parents=True, exist_ok=True)
    initial = directory / "initial.safetensors"
    save(initial)
    with EmbeddedBroker(directory / "broker") as broker:
        monitor = Monitor(broker.host, broker.port, "fleet")
        flags = ["--job", "fleet", "--initial-model", str(initial), *more]
        flags += ["--broker-port", str(broker.port), "--state-directory", str(directory / "state")]
        with (directory / "aggregator.log").open("wb") as log:
            aggregator = Forked(
                [sys.executable, "-m", "hetertrain", "aggregator", *flags], stdout=log, stderr=log
            )
        try:
            yield Job(broker, directory, monitor)
        finally:
            monitor.stop()
            aggregator.terminate()
            code = aggregator.wait(WAIT_SECONDS)
    assert code == 0
