"""A depot carries a vehicle's renewal, and its own hardware is replaced, with real processes."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
from sqlalchemy import update

from hetertrain_cloud.control.db.tables import Node
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.identity.security import read_certificate, utc_now
from tests.support.processes.depot import DEPOT, HOST, WithDepot
from tests.support.servers.ports import reserve_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.broker]
BUS = "bus-1"


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[WithDepot]:
    made = WithDepot(tmp_path)
    try:
        made.start()
        yield made
    finally:
        made.stop()


def enrol_long_ago(fleet: WithDepot, days: int) -> Path:
    """Enrol a bus with a certificate of that age and no route to the API; return that file."""
    fleet.enrol(BUS)
    file, settings = (fleet.directory / BUS / name for name in ("node.crt", "hetertrain.toml"))
    key, at = read_certificate(file).public_key(), utc_now() - timedelta(days=days)
    aged = fleet.authority.issue_node(BUS, "vehicle", key, at, timedelta(days=30))
    file.write_text(aged.pem)
    database = CloudSettings(state_directory=fleet.directory / "cloud").open_database()
    with database.begin() as transaction:
        row = update(Node).where(Node.name == BUS)
        transaction.execute(row.values(certificate=aged.pem, expires_at=aged.expires_at))
    database.close()
    nowhere = f"https://127.0.0.1:{reserve_port()}"
    settings.write_text(settings.read_text().replace(fleet.url, nowhere))
    return file


def test_a_bus_is_renewed_without_meeting_the_uplink_and_serves_under_new_hardware(fleet) -> None:
    file = enrol_long_ago(fleet, days=16)
    old, volume = read_certificate(file), fleet.directory / "volumes" / DEPOT
    stored = volume / "gateways" / DEPOT / "renewals"
    fleet.depot()
    wait_until(lambda: fleet.shown().get("is_up"), "the depot")
    fleet.disconnect()

    fleet.car(BUS)
    wait_until((stored / "requests" / BUS).exists, "the request")
    settings = str(fleet.directory / BUS / "hetertrain.toml")
    rows = json.loads(fleet.run("vehicle", "doctor", "--config", settings, "--json"))["findings"]
    found = {row["layer"]: row for row in rows}
    assert f"{HOST}:{fleet.depot_port} accepts" in found["tcp"]["found"]
    assert (found["acl"]["status"], found["control"]["status"]) == ("ok", "warning")
    fleet.end(BUS)

    fleet.end(DEPOT, kill=True)
    fleet.reconnect()
    fleet.depot()
    wait_until((stored / "answers" / BUS).exists, "the answer")
    fleet.disconnect()
    fleet.end(DEPOT, kill=True)
    assert read_certificate(file) == old

    fleet.depot()
    fleet.car(BUS)
    wait_until(lambda: read_certificate(file) != old, "the new certificate")
    assert read_certificate(file).not_valid_after_utc > utc_now() + timedelta(days=29)
    fleet.end(BUS)

    assert fleet.end(DEPOT) == 0
    shutil.rmtree(volume)
    token = fleet.run("enrolment-token", "create", "--role", "gateway", "--node", DEPOT)
    (fleet.directory / "depot-token").write_text(token)
    fleet.reconnect()
    fleet.depot()
    fleet.car(BUS)
    wait_until((volume / "orders" / BUS).exists, "the bus's assignment on the new hardware")
