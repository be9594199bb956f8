"""An earlier installation is upgraded, and goes from dynamic security to the ACL file."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from hetertrain_core.protocol import topics
from hetertrain_core.transport import mqtt
from tests.support.compat.old_fleet import NODES, TASK_FILE, OldFleet
from tests.support.compat.releases import Release
from tests.support.processes.production import CONFIGURATION, shipped_mosquitto
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]


class WithDynamicSecurity(OldFleet):
    def start(self, broker_age_days: int = 0) -> None:
        self.broker = "mosquitto"
        super().start(broker_age_days)


def upgrade_cloud(fleet: OldFleet, folder: Path) -> None:
    """Start today's broker and cloud on the old folders and ports."""
    fleet.end("cloud")
    fleet.mosquitto.stop()
    (fleet.directory / "cloud.log").unlink()
    paths = filter(None, (os.environ.get("PYTHONPATH"), str(TASK_FILE.parent)))
    today = {"PYTHONPATH": os.pathsep.join(paths), "HETERTRAIN_CLOUD_BROKER": "mosquitto-acl"}
    fleet.environment = fleet.environment | today
    fleet.run("broker", "files", "--to", str(folder), "--broker-hosts", "localhost,127.0.0.1")
    port, broker = fleet.mosquitto.port, shipped_mosquitto(folder, CONFIGURATION.name)
    file = folder / CONFIGURATION.name
    file.write_text(file.read_text().replace(f"listener {broker.port}", f"listener {port}"))
    broker.port, fleet.mosquitto = port, broker
    broker.start()
    fleet.spawn("cloud", "cloud", "--log-json")
    wait_until(lambda: "broker_connected" in fleet.logs("cloud"), "the cloud at its broker")


def test_old_nodes_train_on_after_their_cloud_has_switched_to_the_acl_file(
    tmp_path: Path, old: Release
) -> None:
    fleet, folder = WithDynamicSecurity(tmp_path), tmp_path / "broker"
    try:
        fleet.set_up(old)
        old_environment = fleet.environment
        upgrade_cloud(fleet, folder)

        # Nodes are back before the broker has their rights, and must still get their assignments.
        early, events = fleet.connect("car-1", topics.jobs("car-1"))
        try:
            assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
            began = re.compile("job_began|aggregator_recovered")
            wait_until(lambda: bool(began.search(fleet.logs("cloud"))), "the job")
            where = ("--url", fleet.url, "--directory", str(folder), "--every-seconds", "300")
            fleet.spawn("renewal", "broker", "renew", *where)
            assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Received)
        finally:
            early.stop()
        assert "user car-3\ntopic deny #" in (folder / "acl").read_text()

        fleet.environment = old_environment
        fleet.start_gateway("exact")
        fleet.start_vehicles()
        wait_until(lambda: fleet.contributors() == {"car-1", "car-2"}, "updates of both")
    finally:
        fleet.stop()
    for node in NODES:
        assert "access_denied" not in fleet.logs(node)
        assert "frame_refused" not in fleet.logs(node)
