"""A real vehicle moves its key into a simulated TPM, and lives through that TPM's faults."""

import shutil
from datetime import timedelta
from itertools import pairwise

import pytest

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import Node
from hetertrain_core.identity.security import read_certificate, utc_now
from hetertrain_core.protocol import topics
from hetertrain_core.transport import mqtt
from tests.support.processes import commands
from tests.support.processes.production import Production
from tests.support.servers.tpm import SimulatedTpm, tpm
from tests.support.waiting import WAIT_SECONDS, wait_until

__all__ = ["tpm"]
pytestmark = [pytest.mark.slow, pytest.mark.broker]


@pytest.fixture
def fleet(tpm, tmp_path):  # noqa: ARG001  # The cloud's children inherit its variables.
    made = Production(tmp_path, f"sqlite:///{tmp_path}/control.sqlite")
    try:
        made.start()
        made.create_stepping_job(pacing="fixed", evaluate_on_nodes=True)
        with made.steps.running():  # Each fault must meet an update that needs a signature.
            yield made
    finally:
        made.stop()


def merged(fleet):
    """Return the numbers of the vehicle's updates in the model."""
    return [item[1] for row in fleet.versions() for item in row["contributions"]]


def trains_on(fleet):
    before = len(merged(fleet))
    wait_until(lambda: len(merged(fleet)) >= before + 2, "more updates")


def stop(fleet):
    fleet.processes["car"].terminate()
    fleet.processes["car"].wait(WAIT_SECONDS)
    wait_until(lambda: not shown(fleet)["live"]["is_online"], "the agent's end")


def shown(fleet):
    return fleet.json("node", "show", "car")


def enroll(fleet, *claim):
    secret = fleet.run("enrolment-token", "create", *claim).strip()
    place = ("--node", "car", "--directory", str(fleet.directory / "car"), "--no-fleet-key")
    words = ("vehicle", "enroll", "--tpm", "--url", fleet.url, "--token", secret, *place)
    return commands.run(words, fleet.environment)


def doctor(fleet, **variables):
    words = ("vehicle", "doctor", "--json", "--config", f"{fleet.directory}/car/hetertrain.toml")
    return commands.run(words, fleet.environment | variables)


def move_key(fleet):
    key = fleet.directory / "car" / "node.key"
    before, old = shown(fleet), shutil.copytree(key.parent, fleet.directory / "old")
    assert "stop the agent" in enroll(fleet, "--node", "car").stderr
    stop(fleet)
    assert "create an enrolment token for it" in enroll(fleet).stderr
    assert "is for a gateway" in enroll(fleet, "--node", "car", "--role", "gateway").stderr
    assert key.read_bytes() == (old / "node.key").read_bytes()
    assert enroll(fleet, "--node", "car").returncode == 0
    after = shown(fleet)
    assert (before["key_store"], after["key_store"]) == ("file", "tpm")
    assert (after["enrolled_at"], after["labels"]) == (before["enrolled_at"], {"region": "north"})
    assert [each.name for each in key.parent.iterdir() if "key" in each.name] == ["node.key"]
    wait_until(lambda: is_revoked(fleet, "old"), "the old key's revocation")


def is_revoked(fleet, folder):
    connection, events = fleet.connect(folder, topics.inbox("car"))
    try:
        event = events.get(timeout=WAIT_SECONDS)
        return isinstance(event, mqtt.Disconnected) and "revoked" in event.reason
    finally:
        connection.stop()


def age_certificate(fleet):
    """Make it three weeks old, on the vehicle and in the cloud; return its serial number."""
    file, then = fleet.directory / "car" / "node.crt", utc_now() - timedelta(days=21)
    public = read_certificate(file).public_key()
    issued = fleet.authority.issue_node("car", "vehicle", public, then, timedelta(days=30))
    file.write_text(issued.pem)
    database = Database(fleet.database_url)
    with database.begin() as transaction:
        transaction.get_one(Node, "car").expires_at = issued.expires_at
    database.close()
    return read_certificate(file).serial_number


def test_a_vehicle_moves_to_a_tpm_trains_renews_and_survives_faults(fleet, tpm):
    fleet.enrol("car", "vehicle", "--label", "region=north")
    fleet.stepping_node("car")
    trains_on(fleet)
    move_key(fleet)

    aged = age_certificate(fleet)
    fleet.stepping_node("car")
    certificate = fleet.directory / "car" / "node.crt"
    wait_until(lambda: read_certificate(certificate).serial_number != aged, "the renewal")
    trains_on(fleet)
    examined = doctor(fleet)
    assert examined.returncode == 0, examined.stdout
    assert "its key is in the TPM" in examined.stdout
    with SimulatedTpm() as other:
        assert doctor(fleet, **other.variables).returncode == 24

    first = len(merged(fleet))
    with tpm.hanging():
        wait_until(lambda: shown(fleet)["live"]["backlog_updates"], "an update that waits")
        for _ in range(2):
            sent = shown(fleet)["live"]["bytes_up"]
            wait_until(lambda sent=sent: shown(fleet)["live"]["bytes_up"] > sent, "a heartbeat")
    trains_on(fleet)
    with tpm.without_power():
        wait_until(lambda: "signature" in shown(fleet)["live"]["reasons"], "the vehicle's report")
    trains_on(fleet)
    assert {b - a for a, b in pairwise(merged(fleet)[first - 1 :])} == {1}, "an update was lost"

    fleet.processes["car"].kill()
    fleet.processes["car"].wait(WAIT_SECONDS)
    wait_until(lambda: not shown(fleet)["live"]["is_online"], "the agent's end")
    fleet.stepping_node("car")
    trains_on(fleet)

    tpm.clear()
    wait_until(lambda: "enroll again" in shown(fleet)["live"]["failure"], "the advice")
    assert fleet.json("job", "status", "fleet")["nodes_by_doing"] == {"train_failed": 1}
    stop(fleet)
    assert enroll(fleet, "--node", "car").returncode == 0
    fleet.stepping_node("car")
    trains_on(fleet)
    assert fleet.history().refusals(10) == []
