"""A secured fleet that an earlier release runs, and leaves with work in every queue."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
from collections.abc import Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from hetertrain_core.storage.upgrade.old_frames import OldFrame
from tests.support.compat.releases import Release
from tests.support.paths import ROOT
from tests.support.processes.production import Production
from tests.support.waiting import WAIT_SECONDS, wait_until

TASK = "tiny_task:Tiny"
TASK_FILE = ROOT / "tests" / "compat" / "tiny_task.py"
NODES = ("car-1", "car-2", "edge-1")


def query(path: Path, text: str) -> list[Any]:
    """Return the first column of a query, and write nothing."""
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as database:
        return [row[0] for row in database.execute(text)]


def queued(folder, table):
    """Return node and number of what waits in a store of either release."""
    names = ("state.db", "outbox.db" if table == "pending" else "inbox.db")
    (path,) = (path for name in names for path in folder.rglob(name))
    heads = (OldFrame.read(each).head for each in query(path, f"SELECT content FROM {table}"))
    return {(head["node"], head["seq"]) for head in heads}


class OldFleet(Production):
    """car-1 speaks to the cloud, car-2 to the gateway edge-1."""

    _release: Release | None = None

    def _words(self, words: tuple[str, ...]) -> Sequence[str]:
        """Return a command line as the release that now runs the commands knows it."""
        path = self.environment.get("PYTHONPATH", "")
        is_old = self._release is not None and str(self._release.tree) in path
        return self._release.words(*words) if is_old else words

    def _command(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return super()._command(*self._words(arguments))

    def spawn(self, name: str, *arguments: str, pass_fds: tuple[int, ...] = ()) -> None:
        super().spawn(name, *self._words(arguments), pass_fds=pass_fds)

    def start_as(self, release: Release) -> None:
        """Start the release's cloud. Until ``upgrade``, commands and nodes are that release's."""
        self._release = release
        shutil.copy(TASK_FILE, release.tree / "lab")
        # The broker is separate, so that nodes still reach it after ``strand`` has ended the cloud.
        has_acl = (release.tree / "broker_cfg" / "mosquitto-dynamic-security.conf").exists()
        self.broker = "mosquitto-acl" if has_acl else "mosquitto"
        with mock.patch.dict(os.environ, release.environment()):
            self.start()

    def upgrade(self, events=("access_reconciled", "aggregator_recovered")) -> None:
        """Start today's cloud in place of the ended one, and wait until its job goes on."""
        paths = filter(None, (os.environ.get("PYTHONPATH"), str(TASK_FILE.parent)))
        self.environment["PYTHONPATH"] = os.pathsep.join(paths)
        (self.directory / "cloud.log").unlink()
        self.spawn("cloud", "cloud", "--log-json")
        for event in events:
            wait_until(lambda event=event: event in self.logs("cloud"), event)

    @contextmanager
    def running(self, environment: dict[str, str]):
        """Start parts in another environment, such as the one from before ``upgrade``."""
        with mock.patch.dict(self.environment, environment):
            yield

    def set_up(self, release: Release, **options: object) -> None:
        """Start the release's cloud, and fill its database; ``options`` are the job's."""
        self.start_as(release)
        self.create_job(task=TASK, sync_seconds=8.0, keep_journal=True, **options)
        self.has_releases = any(release.tree.glob("shared/hetertrain/**/released.py"))
        if self.has_releases:
            self.run("publisher", "create", "anna")
        self.claim = self.run(
            "enrolment-token", "create", "--label", "region=north", "--uses", "9"
        ).strip()
        for node in ("car-1", "car-2", "car-3"):
            self.join(node, self.claim)
        self.enrol("edge-1", "gateway")
        self.run("node", "revoke", "car-3")

    def start_gateway(self, form: str) -> None:
        config = str(self.directory / "edge-1" / "hetertrain.toml")
        self.spawn("edge-1", "gateway", "--config", config, "--job", "fleet", "--forward", form)

    def start_vehicles(self) -> None:
        for node, cell in (("car-1", "cloud"), ("car-2", "edge-1")):
            config = str(self.directory / node / "hetertrain.toml")
            work = ("--job", "fleet", "--task", TASK, "--step-seconds-min", "0.25")
            self.spawn(node, "vehicle", "--config", config, "--cell", cell, *work)

    def end(self, name: str, *, is_killed: bool = False) -> None:
        process = self.processes.pop(name)
        process.kill() if is_killed else process.terminate()
        process.wait(WAIT_SECONDS)

    def folder(self, node: str) -> Path:
        return self.directory / node / "state" / node

    def _await(self, folder: Path, rows: str, more: int) -> None:
        """Wait for more rows in a store, whatever the release calls its file."""

        def count() -> int:
            names = ("state.db", "outbox.db" if rows == "pending" else "inbox.db")
            paths = [path for name in names for path in folder.rglob(name)]
            return sum(query(path, f"SELECT count(*) FROM {rows}")[0] for path in paths)

        before = count() if more else 0
        wait_until(lambda: count() >= max(1, before + more), f"{rows} in {folder}")

    def train(self, *forms: str) -> None:
        """Train until the journal has updates, and partials in each form; release a model."""
        job = self.directory / "cloud" / "jobs" / "fleet"
        of_kind = "records WHERE hex(substr(content, 4, 1)) IN "
        wait_until(
            lambda: (
                "aggregator_recovered" in self.logs("cloud") or "job_began" in self.logs("cloud")
            ),
            "the job",
        )
        self.start_vehicles()
        for form in forms:
            if "edge-1" in self.processes:
                self.end("edge-1")
            self.start_gateway(form)
            self._await(job, of_kind + "('11', '13')", 5)
        self._await(job, of_kind + "('10')", 3)
        if self.has_releases:
            wait_until(lambda: len([*job.glob("checkpoints/version-*")]) > 1, "a checkpoint")
            # The oldest one after version 0 is never thinned out.
            first = sorted(path.stem[-8:] for path in job.glob("checkpoints/**/version-*"))[1]
            self.run("release", "create", "fleet", "--version", first)
            wait_until(lambda: len(self.installed()) == 2, "the release in both vehicles")

    def installed(self) -> dict[Path, bytes]:
        """Return the models that are at work in vehicles."""
        paths = self.directory.glob("car-*/state/*/releases/fleet/current/model.safetensors")
        return {path.resolve(): path.read_bytes() for path in paths}

    def strand(self) -> None:
        """End the parts from the top down, so that each is left with work to deliver."""
        self.end("cloud")
        self._await(self.folder("edge-1"), "records", 1)
        self._end_with_an_update("car-1")  # It need not train while the gateway's queue grows.
        self._await(self.folder("edge-1"), "records", 2)
        self.end("edge-1", is_killed=True)
        self._end_with_an_update("car-2")

    def _end_with_an_update(self, car: str) -> None:
        self._await(self.folder(car), "pending", 0)
        self.end(car)
