"""Nodes of earlier versions as processes, beside today's cloud."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from hetertrain_cloud.store.history import JobHistory
from tests.support.compat.releases import ROOT, Release
from tests.support.processes.commands import Forked
from tests.support.processes.over_the_air import write_data
from tests.support.processes.production import Production
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import WAIT_SECONDS, wait_until

TODAY = Release(ROOT)


@dataclass
class Processes:
    """Processes of any release, which work in one folder."""

    directory: Path
    environment: dict[str, str] = field(default_factory=lambda: dict(os.environ))
    started: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    def start(self, name: str, release: Release, *arguments: str | Path) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            self.started[name] = Forked(
                [sys.executable, "-P", *arguments],  # Else tasks could read the folder of state.
                env=release.environment(self.environment),
                cwd=self.directory,
                stdout=log,
                stderr=log,
                process_group=0,
            )

    def enrolled(
        self, fleet: Production, release: Release, role: str, node: str, *more: str
    ) -> None:
        """Enrol and start a node, both with its own release."""
        claim, folder = (
            fleet.run("enrolment-token", "create", "--role", role).strip(),
            self.directory / node,
        )
        where = ("--url", fleet.url, "--token", claim, "--node", node, "--directory", str(folder))
        release.forked("-m", "hetertrain", *release.words(role, "enroll", *where))
        write_data(folder / "state" / node / "data")
        settings = folder / "hetertrain.toml"
        self.start(
            node, release, "-m", "hetertrain", *release.words(role), "--config", settings, *more
        )

    def log(self, name: str) -> str:
        text = (self.directory / f"{name}.log").read_text()
        assert self.started[name].poll() is None, text
        return text


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Production]:
    made = Production(tmp_path)
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    made = Processes(tmp_path)
    yield made
    for process in made.started.values():
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(WAIT_SECONDS)


def start_job(
    processes: Processes, broker: Mosquitto, cloud: Release, example: Path, *more: str
) -> JobHistory:
    """Start an aggregator for an example's loop."""
    state, initial = processes.directory / "state", processes.directory / "initial.safetensors"
    processes.environment |= {
        "HETERTRAIN_BROKER_HOST": broker.host,
        "HETERTRAIN_BROKER_PORT": str(broker.port),
        "HETERTRAIN_STATE_DIRECTORY": str(state),
    }
    cloud.forked(example, "--save-initial", initial)
    job = ("--job", "fleet", "--initial-model", initial, *more)
    processes.start("aggregator", cloud, "-m", "hetertrain", "aggregator", *job)
    wait_until(lambda: "connected" in processes.log("aggregator"), "the aggregator")
    return JobHistory(state / "fleet")
