"""Real gateways and agents of today and of 0.7.0 work together, also through an outage."""

import msgpack
import pytest

from hetertrain.core.frames import unpack
from hetertrain.ota.released import find_release
from hetertrain.transport import mqtt
from hetertrain.wire import topics
from hetertrain.wire.cell_status import expanded
from hetertrain.wire.events import Outgoing
from tests.support.compat.releases import extract
from tests.support.processes.production import STEPPED, Production, shipped_cell_mosquitto
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
CELLS = {
    "car": "edge-1",
    "old-car": "edge-1",
    "upgraded": "old-depot",
    "passing": "roadside",
    "old-passing": "roadside",
}
"""Nodes whose names begin with ``old`` run 0.7.0. The roadside gateway uses the cloud's broker."""


class Depots(Production):
    def spawn(self, name, *arguments, **more):
        usual = self.environment
        self.environment = (
            extract("33e40674").environment(usual) if name.startswith("old") else usual
        )
        super().spawn(name, *arguments, **more)
        self.environment = usual

    def start_south(self):
        files = self.directory / "south"
        self.run("broker", "files", "--to", str(files), "--broker-hosts", "localhost")
        self.south = shipped_cell_mosquitto(files, checks_revocations=False)
        rights = (files / "edge-acl").read_text()
        (files / "edge-acl").write_text(rights + rights.replace("edge-1", "old-depot"))
        self.south.start()

    def gateway(self, name):
        south = ("--south-port", str(self.south.port)) * (name != "roadside")
        self.spawn(
            name, "gateway", "--config", str(self.directory / name / "hetertrain.toml"), *south
        )

    def kill(self, name):
        (process := self.processes.pop(name)).kill()
        process.wait(WAIT_SECONDS)

    def report(self, car, error):
        if model := find_release(self.directory / car / "state" / car / "releases" / "fleet"):
            model.report(error=error)

    def verdicts(self):
        rows = self.json("release", "vehicles", "fleet-1")
        tried = [row for row in rows if row["state"] == "in_use" or row["is_good"] is False]
        return {row["name"]: row["is_good"] for row in tried}


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    made = Depots(tmp_path_factory.mktemp("depots"), task=STEPPED)
    try:
        made.start()
        made.start_south()
        made.run("publisher", "create", "anna")
        made.create_job(pace_seconds=1.0)
        for gateway in sorted(set(CELLS.values())):
            made.enrol(gateway, "gateway")
            made.gateway(gateway)
        for car, cell in CELLS.items():
            made.enrol(car)
            south = ("--broker-port", str(made.south.port)) * (cell != "roadside")
            made.stepping_node(car, "--cell", cell, "--cell-patience-seconds", "600", *south)
        made.steps.until(lambda: made.contributors() >= CELLS.keys(), "updates of all")
        yield made
    finally:
        made.stop()
        if hasattr(made, "south"):
            made.south.stop()


def test_only_an_older_gateway_leaves_fields_unknown(fleet):
    def shown(car):
        return fleet.json("node", "show", car)["live"] or {}

    wait_until(lambda: shown("car").get("steps") and shown("old-car").get("steps"), "their steps")
    wait_until(lambda: shown("upgraded"), "the older gateway's report")
    assert (shown("car")["via"], shown("car")["unknown"]) == ("edge-1", [])
    assert (shown("upgraded")["steps"], "metrics" in shown("upgraded")["unknown"]) == (None, True)
    assert "old-depot" in fleet.run("node", "show", "upgraded")


@pytest.mark.parametrize("gateway", ["edge-1", "roadside"])
def test_the_broker_lets_a_gateway_write_only_to_its_own_vehicles(fleet, gateway):
    def may_publish(topic):
        connection.publish((Outgoing(topic, b"", token=1),))
        return isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Delivered)

    own = [topics.inbox("old-passing"), topics.inbox("passing", "roadside")]
    others = [topics.inbox(node) for node in ("passing", "car", "old-car", "old-depot")]
    connection, events = fleet.connect(gateway)
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        assert list(filter(may_publish, own + others)) == own * (gateway == "roadside")
    finally:
        connection.stop()


def test_all_verdicts_count_and_a_failure_during_an_outage_arrives_after_two_power_cuts(fleet):
    def have_passed():
        for car in CELLS.keys() - {"car"}:
            fleet.report(car, 0.1)
        return fleet.verdicts() == dict.fromkeys(CELLS, True) | {"car": None}

    def has_saved_failure():
        fleet.report("car", 9.0)
        (file,) = fleet.directory.glob("edge-1/state/*/statuses")
        entries = [
            e for payload in msgpack.unpackb(file.read_bytes())[1:] for e in expanded(payload)
        ]
        return any(r.is_good is False for e in entries for r in unpack(e.frame).releases)

    fleet.steps.until(lambda: fleet.json("job", "status", "fleet")["best"], "a best version")
    watch = "--watch", "error <= 0.2 for 2s", "--reports", "2", "--share", "1"
    fleet.run("release", "create", "fleet", *watch)
    wait_until(have_passed, "the verdicts of all other vehicles")

    fleet.processes["cloud"].terminate()
    fleet.processes["cloud"].wait(WAIT_SECONDS)
    wait_until(has_saved_failure, "the failure on the gateway's disk")
    fleet.kill("car")
    fleet.kill("edge-1")
    fleet.spawn("cloud", "cloud", "--log-json")
    wait_until(fleet._answers, "the API")
    assert fleet.verdicts()["car"] is None
    fleet.gateway("edge-1")
    wait_until(lambda: fleet.verdicts()["car"] is False, "the parked vehicle's failure")
    assert "verdicts_ignored" not in fleet.run("alerts", "--json")
