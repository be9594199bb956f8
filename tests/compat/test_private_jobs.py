"""Private jobs of an earlier release go on. Nodes that cannot take part in one are told why."""

from __future__ import annotations

import re

import pytest

from hetertrain_cloud.aggregator.private.journal import read_journal, replay_private
from hetertrain_lab.demo.console_demo import is_open
from tests.support.compat.old_fleet import TASK, OldFleet, query
from tests.support.compat.old_nodes import (
    TODAY,
    Processes,
    processes,
    start_job,
)
from tests.support.compat.releases import extract
from tests.support.compat.stored_job import JOB, layout
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
__all__ = ["processes"]


def test_an_own_loop_is_told_that_the_job_is_private(broker, processes: Processes) -> None:
    example, folder = TODAY.tree / "examples" / "numpy_loop.py", processes.directory
    (folder / "job.toml").write_text("[aggregator.privacy]\nbatch_min = 2\n")
    private = ("--config", folder / "job.toml", "--own-key-holder-state", folder / "keys")
    history = start_job(processes, broker, TODAY, example, *private)

    processes.start("loop", TODAY, example, "--node", "car-1")

    assert processes.started["loop"].wait(WAIT_SECONDS) != 0
    assert "fleet is a private job: hetertrain.join" in (folder / "loop.log").read_text()
    assert history.newest() == 0


def test_a_running_private_job_of_2f97f46_ends_within_its_plan_after_an_upgrade(tmp_path) -> None:
    """The cloud, its key holder and both vehicles are upgraded, one of them pinned."""
    fleet, folder = OldFleet(tmp_path), tmp_path / "cloud" / JOB
    privacy = {"epsilon": 8, "vehicles": 2, "reports": 8, "versions": 6, "batch_min": 2}

    def ledger() -> dict:
        return fleet.json("key-holder", "ledger", "--state-directory", str(tmp_path / "cloud"))

    def drive(car: str, *more: str) -> None:
        fleet.spawn(car, "vehicle", *cars[car], "--job", "fleet", "--task", TASK, *more)

    def waiting() -> list[str]:
        journal = read_journal(enumerate(query(folder / "state.db", "SELECT content FROM records")))
        return [each.node for each in journal.reports.values()]

    try:
        fleet.start_as(extract("2f97f46"))
        cars = {car: ("--config", str(fleet.enrol(car))) for car in ("car-1", "car-2")}
        fleet.create_job(task=TASK, privacy=privacy, keep_journal=True)
        wait_until(lambda: "plan_confirmed" in fleet.logs("cloud"), "the plan")
        before = ledger()
        cars["car-1"] += ("--key-holder-fingerprint", before["fingerprint"], "--max-epsilon", "8")
        drive("car-1")
        drive("car-2", "--step-seconds-min", "2")  # So that the job is not over at once.
        wait_until(fleet.versions, "a version")
        fleet.end("car-2")
        wait_until(lambda: waiting() == ["car-1"], "half a batch")
        for name in ("cloud", "car-1"):
            fleet.end(name)
        old_versions = fleet.versions()

        fleet.upgrade()
        drive("car-2")
        (tmp_path / "pace.toml").write_text("pace_seconds = 2")
        fleet.run("job", "change", "fleet", str(tmp_path / "pace.toml"))
        drive("car-1")
        wait_until(lambda: "job_completed" in fleet.logs("cloud"), "the end of the budget")
        costs = [each["privacy"] for each in fleet.json("version", "list", "fleet")]
        after, spent = ledger(), fleet.json("vehicle", "inspect", *cars["car-1"])["privacy"]
    finally:
        fleet.stop()

    (plan,), versions = after["plans"], fleet.versions()
    assert after["fingerprint"] == before["fingerprint"]
    assert {each["plan"] for each in costs} == {plan["plan"]} == {before["plans"][0]["plan"]}
    assert (plan["state"], plan["reports"], len(versions)) == ("ended", 12, 6)
    assert costs[0]["epsilon"] == pytest.approx(plan["epsilon_spent"], abs=1e-4)
    assert [each["reports"] for each in spent["plans"]] == [6], "the waiting report is not lost"
    assert versions[: len(old_versions)] == old_versions != versions
    replayed = replay_private(folder, layout())
    assert (replayed.is_clean, replayed.first_version, replayed.last_version) == (True, 0, 6)
    assert fleet.history().refusals(10) == []


def test_an_old_agent_and_an_old_key_holder_serve_a_new_jobs_defaults(tmp_path, old):
    """Two of the ten planned vehicles take part, so the key holder also opens blank batches."""
    holders, port = tmp_path / "holders.toml", reserve_port()
    holders.write_text(
        f'[old]\nurl = "https://127.0.0.1:{port}"\ntoken_file = "old/key-holder/cloud.token"\n'
    )
    fleet, folder = OldFleet(tmp_path), ("--state-directory", str(tmp_path / "old"))
    privacy = {"epsilon": 4, "vehicles": 10, "batch_min": 2, "key_holder": "old"}
    privacy["allow_untrained"] = True
    try:
        fleet.start_as(old)
        cars = {car: ("--config", str(fleet.enrol(car))) for car in ("car-1", "car-2")}
        work = ("--job", "fleet", "--task", TASK)
        fleet.spawn("old", "key-holder", *folder, "--listen-port", str(port), "--batch-min", "2")
        wait_until(lambda: re.search("[0-9a-f]{64}", fleet.logs("old")), "the fingerprint")
        fleet.spawn("car-1", "vehicle", *cars["car-1"], *work)
        fleet.end("cloud")
        fleet.environment["HETERTRAIN_CLOUD_KEY_HOLDERS_FILE"] = str(holders)
        fleet.upgrade(events=("access_reconciled",))
        wait_until(lambda: is_open(int(fleet.url.rpartition(":")[2])), "the API")
        fleet.create_job(task=TASK, privacy=privacy, deadline_days=0.003)
        fleet.spawn("car-2", "vehicle", *cars["car-2"], *work)
        wait_until(lambda: fleet.logs("cloud").count('"updates": 2') > 1, "two full batches")
        (plan,) = fleet.json("key-holder", "ledger", *folder)["plans"]
    finally:
        fleet.stop()

    assert plan["noise"] == "correlated"
    assert "blank_batch_opened" in fleet.logs("cloud")
    assert "train_failed" not in fleet.logs("car-1") + fleet.logs("car-2")
