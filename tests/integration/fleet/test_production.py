"""From nothing to a training fleet and back, as an operator does it: over TLS, with certificates of
the fleet's own authority, on PostgreSQL.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load_file

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import Node
from hetertrain_cloud.control.nodes import events
from hetertrain_cloud.server.service import now
from hetertrain_core.identity.enrolment import is_renewal_due, renew
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.reports import LogLines
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from tests.support.processes.production import STEPPED, Production
from tests.support.servers.postgres import Postgres
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]


@pytest.fixture(scope="module")
def production(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Production]:
    directory = tmp_path_factory.mktemp("production")
    server = Postgres()
    made = Production(
        directory,
        server.database("production"),
        broker="mosquitto-acl",
        task=STEPPED,
        cold=("edge-1",),  # The manual's production set-up starts a cloud in this way.
    )
    try:
        made.start()
        yield made
    finally:
        codes = made.stop()
        server.stop()
    assert set(codes.values()) <= {0}, {name: made.logs(name)[-2000:] for name in codes}


@pytest.fixture(scope="module")
def fleet(production: Production) -> Production:
    """A vehicle with a trainer of its own, a stepping node behind a gateway, and a hostile node."""
    production.create_job(
        sync_seconds=4.0, pace_seconds=1.0, pacing="adaptive", evaluate_on_nodes=True
    )
    production.spawn("edge-1", "gateway", "--config", str(production.enrol("edge-1", "gateway")))
    for node in ("car-0", "car-1", "hostile"):
        production.enrol(node)
    production.vehicle("car-0", 0, 1, "--cell", "cloud", "--step-seconds-min=0.25", "--share-log")
    production.stepping_node("car-1", "--cell", "edge-1")
    production.steps.until(lambda: "car-1" in production.contributors(), "work through the gateway")
    assert not any("access_denied" in production.logs(name) for name in production.processes)
    return production


def doings(fleet: Production) -> set[str]:
    """Return what the nodes at work say they do."""
    nodes = fleet.json("node", "list")
    return {node["live"]["doing"] for node in nodes if node["live"]}


def kept_versions(fleet: Production) -> list[int]:
    """Return the job's versions that can be gone back to, newest first."""
    return [row["version"] for row in fleet.json("version", "list", "fleet") if row["is_kept"]]


def test_nodes_evaluate_versions_on_their_own_data(fleet: Production) -> None:
    wait_until(lambda: fleet.json("job", "status", "fleet")["on_nodes"], "measurements of nodes")
    (measured,) = fleet.json("job", "status", "fleet")["on_nodes"]
    assert measured["metric"] == "score"
    assert measured["nodes"] in (1, 2)
    assert measured["least"] <= measured["mean"] <= 1


def test_another_learning_rate_reaches_a_running_fleet_and_a_typo_nobody(
    fleet: Production,
) -> None:
    file = str(fleet.directory / "fleet.json")
    for wrong in ("learning_rat=3e-4", "learning_rate=3"):
        fleet.run("job", "change", "fleet", file, "--set", wrong, code=11)
    before = fleet.version()

    fleet.run("job", "change", "fleet", file, "--set", "learning_rate=3e-4")

    def newest() -> dict[str, Any]:
        return fleet.json("version", "list", "fleet")[0]["parameters"]

    wait_until(lambda: newest() == {"learning_rate": 3e-4}, "a version with it")
    assert fleet.version() > before, "the job goes on from where it was"


def test_a_job_is_paused_rolled_back_and_goes_on(fleet: Production) -> None:
    wait_until(lambda: kept_versions(fleet), "a version that is kept")
    fleet.run("job", "pause", "fleet")
    wait_until(lambda: fleet.json("job", "status", "fleet")["state"] == "paused", "the pause")
    # Nodes hear of it too, the gateway and the vehicle behind it included.
    wait_until(lambda: doings(fleet) == {"resting"}, "the nodes' rest")
    paused_at = fleet.version()
    kept = kept_versions(fleet)

    fleet.run("version", "keep", "fleet", str(kept[0]))
    fleet.run("version", "rollback", "fleet", str(kept[0]))
    fleet.run("job", "start", "fleet")
    wait_until(lambda: fleet.version() >= paused_at + 2, "versions after the rollback")
    again = fleet.json("version", "show", "fleet", str(paused_at + 1))
    old, new = fleet.directory / "old", fleet.directory / "new"
    fleet.run("version", "download", "fleet", str(kept[0]), str(old))

    assert again["rolled_back_to"] == kept[0]
    assert fleet.json("version", "show", "fleet", str(kept[0]))["is_promoted"]
    assert fleet.json("version", "show", "fleet", str(paused_at))["run_id"] != again["run_id"]
    # Its time goes on, over pauses and rollbacks.
    times = [row["elapsed_seconds"] for row in fleet.versions()]
    assert times == sorted(times)
    assert times[-1] > times[0]
    # A model alone, by its tensors' names, and nothing of who contributed.
    assert all("aggregator-state" not in name for name in load_file(old))
    assert fleet.run("version", "download", "fleet", "999999", str(new), code=11) == ""


def test_what_was_done_to_a_node_and_what_it_did_is_in_its_timeline(fleet: Production) -> None:
    assert fleet.database_url is not None
    database = Database(fleet.database_url)

    def kinds() -> set[str]:
        with database.read() as transaction:
            lines, _ = events.read(transaction, "car-1", None, 50)
        return {line.kind for line in lines}

    wanted = {"enrolled", "training_stopped", "training_began"}
    wait_until(lambda: wanted <= kinds(), "the job's pause in the timeline")
    database.close()
    assert "upkeep_failed" not in fleet.logs("cloud")


@pytest.mark.parametrize("node", ["car-0", "edge-1"])
def test_an_operator_reads_the_end_of_a_nodes_log(fleet: Production, node: str) -> None:
    lines = fleet.node_log(node)
    assert len(lines) <= 100
    logged = fleet.logs(node)
    assert all(line.removeprefix("task: ") in logged for line in lines)


def test_a_vehicles_log_is_its_owners_unless_shared(fleet: Production) -> None:
    assert fleet.run("node", "log", "car-1", code=11) == ""
    entries = fleet.json("audit", "list", "--kind", "node", "--object", "car-1")
    assert entries[0]["action"] == "node_log_requested"


def test_a_forged_answer_is_not_taken_for_a_nodes_log(fleet: Production) -> None:
    connection, events = fleet.connect("hostile")
    forged = LogLines(node="car-0", number=1, is_shared=True, lines=("forged",))
    unasked = LogLines(node="hostile", number=1, is_shared=True, lines=("forged",))
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        refused = fleet.logs("cloud").count("unasked")
        frames = (pack(forged), pack(unasked))  # In this order they are refused, too.
        connection.publish(tuple(Outgoing(topics.log("hostile"), frame) for frame in frames))
        wait_until(lambda: fleet.logs("cloud").count("unasked") > refused, "its refusal")
        assert "misplaced" in fleet.logs("cloud")
    finally:
        connection.stop()


def test_a_revoked_node_loses_its_session(fleet: Production) -> None:
    connection, events = fleet.connect("hostile", topics.inbox("hostile"))
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        fleet.run("node", "revoke", "hostile")
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Disconnected)
    finally:
        connection.stop()


def test_a_killed_trainer_is_replaced_and_its_vehicle_trains_on(fleet: Production) -> None:
    agent = fleet.processes["car-0"].pid
    for trainer in trainers_of(agent):
        os.kill(trainer, signal.SIGKILL)
    wait_until(lambda: "train_failed" in fleet.logs("car-0"), "the report of the failure")
    before = num_updates(fleet, "car-0")
    wait_until(lambda: num_updates(fleet, "car-0") > before, "updates after it")
    assert fleet.processes["car-0"].poll() is None


def trainers_of(agent: int) -> list[int]:
    """Return the processes that an agent's trainer runs in."""
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            parent = int(stat.read_text().rpartition(")")[2].split()[1])
            is_trainer = b"spawn_main" in (stat.parent / "comm").read_bytes()
            if parent == agent and is_trainer:
                found.append(int(stat.parent.name))
    return found


def num_updates(fleet: Production, node: str) -> int:
    """Return how many of a node's updates are in the job's model."""
    return sum(item[0] == node for row in fleet.versions() for item in row["contributions"])


def test_a_certificate_is_renewed_without_hands(fleet: Production) -> None:
    directory = fleet.directory / "car-0"
    before = (directory / "node.crt").read_bytes()
    assert not is_renewal_due(directory / "node.crt", now())
    assert fleet.database_url is not None
    database = Database(fleet.database_url)
    with database.begin() as transaction:
        node = transaction.get_one(Node, "car-0")
        node.expires_at = now() + timedelta(days=9)  # As if it had enrolled three weeks ago.
    database.close()
    renew(
        url=fleet.url,
        key_file=directory / "node.key",
        certificate_file=directory / "node.crt",
        authority_file=directory / "authority.crt",
    )
    assert (directory / "node.crt").read_bytes() != before
    connection, events = fleet.connect("car-0", topics.inbox("car-0"))
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
    finally:
        connection.stop()


def test_a_job_ends_by_its_own_rule_and_says_why(fleet: Production) -> None:
    fleet.run("job", "stop", "fleet")
    wait_until(lambda: fleet.json("job", "status", "fleet")["state"] == "stopped", "the stop")
    limit = fleet.version() + 2
    with_rule = fleet.json("job", "status", "fleet")["specification"] | {"max_versions": limit}
    file = fleet.directory / "changed.json"
    file.write_text(json.dumps(with_rule))
    fleet.run("job", "change", "fleet", str(file))
    fleet.run("job", "start", "fleet")
    wait_until(lambda: fleet.json("job", "status", "fleet")["state"] == "completed", "the end")
    status = fleet.json("job", "status", "fleet")
    assert status["reason"] == f"reached max_versions ({limit})"
    assert status["version"] >= limit


def test_a_stopped_job_is_deleted_with_its_folder(fleet: Production) -> None:
    fleet.create_job("trial")
    folder = fleet.directory / "cloud" / "jobs" / "trial"
    wait_until(folder.exists, "its aggregator")
    fleet.run("job", "delete", "trial", code=11)
    fleet.run("job", "stop", "trial")
    wait_until(lambda: fleet.json("job", "status", "trial")["state"] == "stopped", "the stop")
    fleet.run("job", "delete", "trial")
    assert not folder.exists()
    assert {job["name"] for job in fleet.json("job", "list")} == {"fleet"}


def test_all_of_it_is_in_an_audit_trail_that_is_whole(fleet: Production) -> None:
    actions = {row["action"] for row in fleet.json("audit", "list")}
    assert {"node_enrolled", "node_revoked", "job_pause", "version_rolled_back"} <= actions
    assert fleet.json("audit", "verify")["broken_at"] is None


def test_a_wrong_authority_is_noticed_before_anything_is_said(
    production: Production, tmp_path: Path
) -> None:
    claim = "htc.0.0." + "0" * 64
    production.run(
        *("vehicle", "enroll", "--url", production.url, "--token", claim),
        *("--node", "car-9", "--directory", str(tmp_path), "--no-fleet-key"),
        code=10,
    )
    assert not (tmp_path / "node.key").exists()
