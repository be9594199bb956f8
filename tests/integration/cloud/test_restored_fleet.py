"""A fleet that has moved on since a backup resumes with the restored cloud."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE

import pytest

from hetertrain_cloud.store.history import RESTORED_FILE
from tests.support.processes.commands import HETERTRAIN, Forked
from tests.support.processes.production import Production
from tests.support.servers.postgres import Postgres
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]


@pytest.fixture
def fleet(tmp_path: Path, postgres: Postgres, monkeypatch) -> Iterator[Production]:
    """As in compose.yaml: PostgreSQL, and the passphrase in a file of its own."""
    (secret := tmp_path / "passphrase").write_text("of the authority")
    monkeypatch.setenv("HETERTRAIN_CLOUD_AUTHORITY_PASSPHRASE_FILE", str(secret))
    made = Production(tmp_path, postgres.database("lost"), broker="mosquitto-acl")
    try:
        made.start()
        with made.steps.running():  # The backup is taken while versions are written.
            yield made
    finally:
        made.stop()


def piped(fleet: Production, *arguments: str, content: bytes = b"") -> bytes:
    with Forked(
        [HETERTRAIN, *arguments], env=fleet.environment, stdin=PIPE, stdout=PIPE
    ) as process:
        try:
            printed, _ = process.communicate(content, WAIT_SECONDS)
        finally:
            process.kill()
    assert process.returncode == 0
    return printed


def test_training_and_the_fleet_resume_after_a_restore(fleet: Production, postgres) -> None:
    def contributors(after: int) -> set[str]:
        return {item[0] for row in fleet.history().after(after) for item in row["contributions"]}

    def doings() -> set[str]:
        return {node["live"]["doing"] for node in fleet.json("node", "list") if node["live"]}

    fleet.create_stepping_job(
        sync_seconds=4.0, pace_seconds=0.5, pacing="adaptive", evaluate_on_nodes=True
    )
    fleet.spawn("edge-1", "gateway", "--config", str(fleet.enrol("edge-1", "gateway")))
    for index, cell in enumerate(("cloud", "edge-1")):
        fleet.enrol(f"car-{index}")
        fleet.stepping_node(f"car-{index}", "--cell", cell)
    wait_until(lambda: contributors(0) == {"car-0", "car-1"}, "both vehicles' updates")
    archive = piped(fleet, "backup", "-")
    ahead = fleet.history().newest() + 10
    fleet.enrol("late")
    wait_until(lambda: contributors(ahead), "versions that the backup lacks")
    fleet.run("job", "pause", "fleet")
    wait_until(lambda: doings() == {"resting"}, "an order that the backup lacks")
    fleet.processes["cloud"].terminate()
    fleet.processes["cloud"].wait(WAIT_SECONDS)
    lost = fleet.versions()
    (fleet.directory / "cloud").rename(fleet.directory / "lost")
    old = fleet.environment["HETERTRAIN_CLOUD_DATABASE_URL"]
    fleet.environment["HETERTRAIN_CLOUD_DATABASE_URL"] = postgres.database("restored")

    piped(fleet, "restore", "-", "--old-state", old, content=archive)
    kept = fleet.versions()
    mark = fleet.directory / "cloud" / "control" / RESTORED_FILE
    assert mark.exists()
    fleet.spawn("cloud", "cloud", "--log-json")

    wait_until(fleet._answers, "the API")
    assert fleet.json("job", "status", "fleet")["wanted"] == "paused"
    fleet.run("job", "start", "fleet")
    assert kept == lost[: len(kept)] != lost
    wait_until(lambda: contributors(kept[-1]["version"] + 1) == {"car-0", "car-1"}, "training")
    assert fleet.versions()[-1]["run_id"] > lost[-1]["run_id"]
    assert not mark.exists(), "the start has allowed for the lost cloud's orders and certificates"
    assert "journal_damaged" not in fleet.logs("cloud")
    assert fleet.json("node", "show", "late")["state"] == "active"
    fleet.run("audit", "verify")
