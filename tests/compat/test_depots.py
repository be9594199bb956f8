"""Real depots, gateways and agents of two versions work together, also through an outage."""

import os
from dataclasses import dataclass, field
from unittest import mock

import msgpack
import pytest

import hetertrain
from hetertrain._inference.released import find_release
from hetertrain._sandbox.sandbox import weaknesses
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import expanded
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from tests.support.compat.releases import Release, extract
from tests.support.compat.stored import REFUSED
from tests.support.processes.depot import DEPOT, WithDepot
from tests.support.processes.over_the_air import create, fleet_of, write_data
from tests.support.processes.production import STEPPED, Production, shipped_cell_mosquitto
from tests.support.tasks.exported.exports import EXPORTS
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
CELLS = {
    "car": "edge-1",
    "old-car": "edge-1",
    "upgraded": "old-depot",
    "passing": "roadside",
    "old-passing": "roadside",
}
"""Nodes whose names begin with ``old`` run an earlier release. The roadside gateway uses the
cloud's broker."""


class Depots(Production):
    old: Release

    def spawn(self, name, *arguments, **more):
        usual = self.environment
        self.environment = self.old.environment(usual) if name.startswith("old") else usual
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
def fleet(tmp_path_factory, old):
    made = Depots(tmp_path_factory.mktemp("depots"), task=STEPPED)
    made.old = old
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


def test_gateways_of_both_versions_report_their_vehicles_in_full(fleet):
    def shown(car):
        return fleet.json("node", "show", car)["live"] or {}

    wait_until(lambda: shown("car").get("steps") and shown("old-car").get("steps"), "their steps")
    wait_until(lambda: shown("upgraded").get("steps"), "the older gateway's report")
    assert (shown("car")["via"], shown("upgraded")["via"]) == ("edge-1", "old-depot")
    assert "old-depot" in fleet.run("node", "show", "upgraded")


@pytest.mark.parametrize("gateway", ["edge-1", "roadside"])
def test_the_broker_lets_a_gateway_write_only_to_its_own_vehicles(fleet, gateway):
    def may_publish(topic):
        connection.publish((Outgoing(topic, b"", token=1),))
        return isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Delivered)

    own = [topics.inbox(node, "roadside") for node in ("passing", "old-passing")]
    others = [topics.inbox(node) for node in (*CELLS, "old-depot")]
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


@dataclass
class MixedDepot(WithDepot):
    releases: dict[str, Release] = field(default_factory=dict)
    """The release that each part runs, unless it runs today's code."""

    def spawn(self, name, *arguments, **more):
        usual = self.environment
        if name in self.releases:
            self.environment = self.releases[name].environment(usual)
        super().spawn(name, *arguments, **more)
        self.environment = usual

    def software(self, node):
        return self.json("node", "show", node)["software"]


@pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
def test_agents_of_both_versions_train_and_get_a_release_behind_an_old_depot(tmp_path, old):
    site = MixedDepot(tmp_path, releases=dict.fromkeys((DEPOT, "old-car"), old))
    cars = {"old-car", "car"}

    def have_release():
        return all(find_release(tmp_path / c / "state" / c / "releases" / "slope") for c in cars)

    try:
        site.start()
        site.run("publisher", "create", "anna")
        write_data(tmp_path / "sample")
        create(site, "slope", EXPORTS)  # First, so that the depot starts with the job's rights.
        site.depot()
        wait_until(lambda: site.shown().get("state") == "serving", "the depot")
        for car in cars:
            site.enrol(car)
            write_data(tmp_path / car / "state" / car / "data")
            site.car(car)
        wait_until(lambda: fleet_of(site, "slope") == cars, "updates of both")
        site.run("job", "stop", "slope")
        site.run("release", "create", "slope", "--version", "0", "--share", "1")
        wait_until(have_release, "the release")

        assert {each["cell"] for car in cars for each in site.events(car, "connected")} <= {
            DEPOT,
            f"{DEPOT}_slope",
        }
        wait_until(lambda: "unknown" not in map(site.software, (DEPOT, *cars)), "their versions")
        assert site.software(DEPOT) == site.software("old-car") == old.version
        assert site.software("car") == hetertrain.__version__
    finally:
        site.stop()
    for node in (DEPOT, *cars):
        assert not site.events(node, "access_denied") + site.events(node, "frame_refused")


@pytest.mark.skipif(bool(weaknesses()), reason="this kernel lacks sandbox support")
@pytest.mark.parametrize("commit", [pytest.param("4e4f76e8", marks=pytest.mark.soak), REFUSED])
def test_an_outdated_depot_delivers_its_backlog_after_its_upgrade(tmp_path, commit):
    site = MixedDepot(tmp_path, releases=dict.fromkeys(("cloud", DEPOT, "car"), extract(commit)))

    def settled():
        return {("car", each["seq"]) for each in site.events("car", "update_settled")}

    def merged():
        return [
            (c[0], c[1]) for row in site.history("slope").after(0) for c in row["contributions"]
        ]

    try:
        with mock.patch.dict(os.environ, extract(commit).environment()):
            site.start()
        site.run("publisher", "create", "anna")
        site.enrol("car")
        write_data(tmp_path / "sample")
        write_data(tmp_path / "car" / "state" / "car" / "data")
        site.depot()
        site.car("car")
        create(site, "slope", EXPORTS)
        wait_until(settled, "an update")
        site.disconnect()
        before = settled()
        wait_until(lambda: len(settled() - before) > 1, "a backlog")
        for part in ("car", DEPOT, "cloud"):
            site.end(part)

        site.releases.clear()
        site.environment["PYTHONPATH"] = os.environ.get("PYTHONPATH", "")
        site.spawn("cloud", "cloud", "--log-json")
        wait_until(lambda: site.events("cloud", "aggregator_recovered"), "the job")
        assert not settled() <= set(merged())
        site.reconnect()
        site.depot()
        wait_until(lambda: settled() <= set(merged()), "the backlog")
        assert len(merged()) == len(set(merged()))
    finally:
        site.stop()
