"""Real processes that share PostgreSQL, SeaweedFS and a broker, each with a disk of its own."""

from __future__ import annotations

import io
import json
import os
import signal
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import select

from hetertrain._inference.released import find_release
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_cloud.cluster.lease import LEASE_SECONDS
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.shared_tables import (
    HISTORY,
    JobPlacement,
    StoredName,
    StoredObject,
    SupervisorRow,
)
from hetertrain_cloud.store import bucket
from hetertrain_cloud.store.bucket import S3Bucket, StoreSettings
from hetertrain_core.base.errors import BackupError, StoreError
from hetertrain_core.identity.security import utc_now
from hetertrain_core.protocol import topics
from hetertrain_core.transport import mqtt
from tests.support.cloud.control import PASSWORD
from tests.support.compat.migration import old_installation
from tests.support.processes import commands
from tests.support.processes.over_the_air import create, write_data
from tests.support.processes.replicas import Replicas
from tests.support.servers.postgres import Postgres
from tests.support.servers.seaweed import ACCESS_KEY, SECRET_KEY, Seaweed
from tests.support.tasks.exported.exports import EXPORTS
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.broker]


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Seaweed]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        with closing(Seaweed(tmp_path_factory.mktemp("s3"))) as server:
            server.wait()
            yield server


def test_an_object_is_written_once_and_errors_show_no_key(
    s3: Seaweed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (secret := tmp_path / "secret").write_text("a-wrong-key")
    monkeypatch.setattr(bucket, "READ_SECONDS", 300)
    store = S3Bucket(StoreSettings(**s3.settings("a/b") | {"store_secret_key_file": secret}))
    with pytest.raises(StoreError, match="check the bucket, the keys") as refusal:
        store.put("one", io.BytesIO(b"first"))
    assert ACCESS_KEY not in str(refusal.value)
    secret.write_text(SECRET_KEY)  # Rotated, without a restart.

    store.put("one", io.BytesIO(b"first"))
    store.put("one", io.BytesIO(b"first"))
    with pytest.raises(StoreError, match="exists with other content"):
        store.put("one", io.BytesIO(b"second"))

    assert store.get("one", read := io.BytesIO())
    assert (read.getvalue(), s3.keys("a/b")) == (b"first", {"one"})
    store.delete("one")
    store.delete("one")
    assert (store.has("one"), store.get("one", read)) == (False, False)


def test_a_server_that_does_not_answer_ends_a_call(
    s3: Seaweed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bucket, "READ_SECONDS", 0.2)
    s3.process.send_signal(signal.SIGSTOP)
    try:
        with pytest.raises(StoreError, match="timeout"):
            S3Bucket(StoreSettings(**s3.settings("mute"))).has("one")
    finally:
        s3.process.send_signal(signal.SIGCONT)


def test_one_command_moves_an_installation_and_backup_then_refuses(
    s3: Seaweed, postgres: Postgres, tmp_path: Path
) -> None:
    source, url = old_installation("9600e20", tmp_path / "old"), postgres.database("moved")
    settings = (s3.settings("moved") | {"database_url": url}).items()
    (to := tmp_path / "to.toml").write_text(
        "[cloud]\n" + "".join(f'{name} = "{value}"\n' for name, value in settings)
    )
    old = ("--state-directory", str(source.state_directory))

    done = commands.run(("migrate", *old, "--to", str(to), "--json"), os.environ)

    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["files"] == len(s3.keys("moved")) - 1 > 10
    archive = str(tmp_path / "backup.tar")
    for arguments, environment in (
        (("--config", str(to)), os.environ),
        (old, os.environ | {"HETERTRAIN_CLOUD_DATABASE_URL": url}),
    ):
        refused = commands.run(("backup", archive, *arguments), environment)
        assert (refused.returncode, "shared_store" in refused.stderr) == (
            BackupError.exit_code,
            True,
        )


class Fleet(Replicas):
    def job(self) -> Any:
        time.sleep(0.5)  # Waits repeat this request, which is costly for the control plane.
        return self.get("control", "/jobs/slope")

    def newest(self) -> Any:
        return self.get("control", "/jobs/slope/versions")["items"][0]

    def await_versions(self, supervisor: str, num: int) -> None:
        def runs() -> bool:
            return ((job := self.job())["supervisor"], job["state"]) == (supervisor, "running")

        wait_until(runs, f"the job on {supervisor}")
        first = self.job()["version"] or 0
        self.steps.until(lambda: (self.job()["version"] or 0) >= first + num, "versions")

    def aggregator(self, supervisor: str) -> int:
        lines = self.logs(supervisor).splitlines()
        started = [line for line in lines if "process_started" in line and "job slope" in line]
        return int(json.loads(started[-1])["pid"])

    def shared_state(self) -> list[object]:
        with closing(Database(str(self.database_url))) as database, database.read() as transaction:
            tables = (*HISTORY.values(), StoredName.__table__)
            rows = [sorted(map(repr, transaction.execute(select(table)))) for table in tables]
            return [*rows, set(transaction.scalars(select(StoredObject.key).join(StoredName)))]


@pytest.fixture
def fleet(s3: Seaweed, postgres: Postgres, tmp_path: Path) -> Iterator[Fleet]:
    made = Fleet(tmp_path, postgres.database("cluster"))
    try:
        made.prepare()
        for name, value in s3.settings("cluster").items():
            made.environment[f"HETERTRAIN_CLOUD_{name.upper()}"] = value
        made.add("control")
        for name in ("a", "b"):
            made.environment["HETERTRAIN_CLOUD_SUPERVISOR_NAME"] = name
            made.add(name, "aggregators")
        made.start_broker("control")
        wait_until(lambda: made.is_well("control"), "the control plane")
        made.log_in("control")
        (tmp_path / "password").write_text(PASSWORD)
        made.run(
            *("login", "--url", made.url, "--name", "anna"),
            *("--password-file", str(tmp_path / "password")),
            *("--authority-file", str(made.secret / "authority.crt")),
        )
        made.run("publisher", "create", "anna")
        yield made
    finally:
        codes = made.stop()
    assert set(codes.values()) <= {0}, {name: made.logs(name)[-2000:] for name in codes}


def thread_states(pid: int) -> set[str]:
    """Return the kernel's letters for the states of a process's threads."""
    states = set()
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):  # The thread has just ended.
            states.add((thread / "stat").read_text().rpartition(")")[2].split()[0])
    return states


def has_ended(pid: int) -> bool:
    """Its parent is paused, so it stays as a zombie."""
    return thread_states(pid) == {"Z"}


@pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
def test_a_job_goes_from_creation_to_a_release_through_a_move_and_a_takeover(
    fleet: Fleet, s3: Seaweed
) -> None:
    car = fleet.enrol("car-0").parent / "state" / "car-0"
    write_data(fleet.directory / "sample")
    wait_until(lambda: len(fleet.json("supervisor", "list")) == 2, "both supervisors")
    (options := fleet.directory / "job.toml").write_text('pacing = "fixed"')
    create(fleet, "slope", EXPORTS, str(options))
    fleet.stepping_node("car-0", job="slope")
    fleet.await_versions("a", 3)

    # A hand-over: the same run goes on.
    before = fleet.newest()
    with fleet.steps.running():
        fleet.run("job", "move", "slope")
        fleet.await_versions("b", 3)
    assert fleet.newest()["run_id"] == before["run_id"]

    # Training goes on while the bucket hangs, and the job's status says so.
    s3.process.send_signal(signal.SIGSTOP)
    try:
        fleet.steps.until(
            lambda: "cannot publish models" in str(fleet.job()["warnings"]), "the warning"
        )
        fleet.await_versions("b", 2)
    finally:
        s3.process.send_signal(signal.SIGCONT)
    wait_until(lambda: not fleet.job()["warnings"], "the models in the bucket")

    with fleet.steps.running():  # The old aggregator must have updates to answer.
        take_over_from_a_paused_aggregator(fleet, s3)

    fleet.steps.until(lambda: fleet.job()["best"], "a best version")
    fleet.run("job", "stop", "slope")
    wait_until(lambda: fleet.job()["state"] == "stopped", "the job's end")
    fleet.run("release", "create", "slope")
    wait_until(lambda: find_release(car / "releases" / "slope") is not None, "the release")
    assert not (fleet.directory / "control" / "jobs").exists()
    assert all(SECRET_KEY not in fleet.logs(name) for name in fleet.processes)
    assert SECRET_KEY not in json.dumps(fleet.get("control", "/settings"))


def pause_between_sends(fleet: Fleet, supervisor: int, aggregator: int) -> None:
    """Frames that the MQTT client already holds would leave after the pause. So block the lease's
    confirmation first, which lets the client send them and gives it no others.
    """
    with closing(Database(str(fleet.database_url))) as database, database.begin() as transaction:
        transaction.get(JobPlacement, "slope", with_for_update=True)
        os.kill(supervisor, signal.SIGSTOP)
        time.sleep(LEASE_SECONDS)
        os.kill(aggregator, signal.SIGSTOP)
        # Until the signal has reached it, the lease's thread could still get its confirmation.
        wait_until(lambda: thread_states(aggregator) == {"T"}, "the pause")


def take_over_from_a_paused_aggregator(fleet: Fleet, s3: Seaweed) -> None:
    # The job goes to a supervisor that runs nothing, so whatever is sent is the old aggregator's.
    with closing(Database(str(fleet.database_url))) as database, database.begin() as transaction:
        transaction.add(
            SupervisorRow(name="idle", volume="", seen_at=utc_now() + timedelta(days=1))
        )
    heard = (topics.inbox("car-0"), topics.down("slope", topics.ANY, topics.ANY))
    listener, events = fleet.connect("car-0", *heard)

    def frames() -> list[mqtt.Received]:
        return [event for event in list(events.queue) if isinstance(event, mqtt.Received)]

    supervisor, aggregator = fleet.processes["b"].pid, fleet.aggregator("b")
    try:
        wait_until(frames, "the aggregator's frames")
        pause_between_sends(fleet, supervisor, aggregator)
        wait_until(lambda: fleet.job()["state"] == "silent", "the silence")
        moved = fleet.json("job", "move", "slope", "--to", "idle", "--force")
        assert "continues from the checkpoint of version" in moved["warnings"][0]
        num_sent, before = len(frames()), fleet.shared_state()
        last, keys = fleet.newest(), s3.keys("cluster")

        os.kill(aggregator, signal.SIGCONT)
        wait_until(lambda: has_ended(aggregator), "the old aggregator's end")

        assert frames()[num_sent:] == []
        assert fleet.shared_state() == before
        assert len(s3.keys("cluster") - keys) <= 1, "only an upload that was under way"
    finally:
        listener.stop()
        for pid in (aggregator, supervisor):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
    fleet.run("job", "move", "slope", "--to", "a")
    fleet.await_versions("a", 2)
    versions = fleet.get("control", "/jobs/slope/versions")["items"]
    (resumed,) = (each for each in versions if each["rolled_back_to"] is not None)
    assert (resumed["version"] > last["version"], resumed["run_id"] > last["run_id"]) == (
        True,
        True,
    )
    wait_until(lambda: not (fleet.directory / "b" / "jobs" / "slope").exists(), "its clean-up")
