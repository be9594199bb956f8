"""The broker of a cell as we ship its configuration: the fleet's nodes, each in its own name."""

from __future__ import annotations

import ssl
import subprocess
import urllib.request
from collections.abc import Iterator

import pytest

from hetertrain._inference.released import find_release
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from tests.support.processes.production import STEPPED, Production, shipped_cell_mosquitto
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]


class Cell(Production):
    """A cloud side, and a gateway with a broker of its own, data of its own and one vehicle."""

    def start(self) -> None:
        super().start()
        self.environment["HETERTRAIN_VEHICLE_STEP_SECONDS_MIN"] = "0.25"
        self.run("publisher", "create", "anna")
        self.create_job(pace_seconds=1.0, pacing="adaptive")
        files = self.directory / "south"
        self.run("broker", "files", "--to", str(files), "--broker-hosts", "localhost")
        self.age_broker(files, 80)
        self.fetch_revocations()
        self.south = shipped_cell_mosquitto(files, checks_revocations=True)
        self.south.start()

    def fetch_revocations(self) -> None:
        """Bring the cell's broker the list of who is revoked."""
        trust = ssl.create_default_context(
            cafile=str(self.directory / "cloud" / "control" / "authority" / "authority.crt")
        )
        url = f"{self.url}/api/v1/authority/revocations"
        with urllib.request.urlopen(url, context=trust, timeout=WAIT_SECONDS) as answer:
            (self.directory / "south" / "revocations.pem").write_bytes(answer.read())

    def fill(self) -> None:
        south = ("--south-host", "localhost", "--south-port", str(self.south.port))
        own = self.enrol("edge-1-own")
        config = str(self.enrol("edge-1", "gateway"))
        work = ("--own-work-config", str(own), "--task", self.task)
        self.spawn("edge-1", "gateway", "--config", config, *south, *work)
        self.enrol("car-1")
        self.stepping_node("car-1", "--cell", "edge-1", "--broker-port", str(self.south.port))
        self.enrol("hostile")


@pytest.fixture(scope="module")
def cell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cell]:
    made = Cell(tmp_path_factory.mktemp("cell"), task=STEPPED)
    try:
        made.start()
        made.fill()
        yield made
    finally:
        codes = made.stop()
        if hasattr(made, "south"):
            made.south.stop()
    assert set(codes.values()) <= {0}, {name: made.logs(name)[-2000:] for name in codes}


def test_a_vehicle_and_the_gateways_own_node_train_over_the_cells_broker(cell: Cell) -> None:
    both = {"car-1", "edge-1-own"}
    cell.steps.until(lambda: cell.contributors() >= both, "updates of both")
    assert not any("access_denied" in cell.logs(name) for name in cell.processes)


def test_the_gateway_tells_the_control_plane_who_is_in_its_cell(cell: Cell) -> None:
    def members() -> dict[str, str]:
        nodes = cell.json("node", "list", "--cell", "edge-1")
        return {n["name"]: n["live"]["via"] for n in nodes if n["live"]["is_online"]}

    both = {"car-1": "edge-1", "edge-1-own": "edge-1"}
    wait_until(lambda: members() == both, "both nodes, as the gateway tells of them")
    (gateway,) = cell.json("gateway", "list")
    assert (gateway["name"], gateway["has_own_broker"]) == ("edge-1", True)
    assert sum(gateway["members"].values()) == 2
    assert cell.json("node", "show", "edge-1")["live"]["via"] == ""
    assert cell.run("node", "log", "car-1", code=11) == "", "nobody here can ask it"
    assert not any("agent_started" in line for line in cell.node_log("edge-1"))
    assert "access_denied" not in cell.logs("edge-1") + cell.logs("cloud")


def test_a_released_model_reaches_a_vehicle_that_hears_only_its_cells_broker(cell: Cell) -> None:
    wait_until(lambda: cell.json("job", "status", "fleet")["best"], "a best version")
    cell.run("release", "create", "fleet")
    folder = cell.directory / "car-1" / "state" / "car-1" / "releases" / "fleet"
    wait_until(lambda: find_release(folder) is not None, "the model")
    states = lambda: {  # noqa: E731
        row["name"]: row["state"] for row in cell.json("release", "vehicles", "fleet-1")
    }
    wait_until(lambda: states().get("car-1") == "in_use", "what the gateway says of it")


@pytest.mark.parametrize("teller", ["hostile", "edge-1"])
def test_nobody_tells_of_a_cell_that_is_not_its_own(cell: Cell, teller: str) -> None:
    connection, events = cell.connect(teller)
    forged = Outgoing(topics.members("fleet", "another"), b"forged", token=1)
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        connection.publish((forged,))
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Denied)
    finally:
        connection.stop()


def test_at_the_cells_broker_a_node_hears_nothing_that_is_not_meant_for_it(cell: Cell) -> None:
    own, others = (
        topics.state("hostile", "fleet", "edge-1"),
        (topics.up("fleet", "edge-1", "+", "+"), "ht/1/node/#"),
    )
    connection, events = cell.connect("hostile", own, *others, broker=cell.south)
    heard = set()

    def listen() -> bool:
        while not events.empty():
            event = events.get()
            if isinstance(event, mqtt.Received):
                heard.add(event.topic)
        return own in heard

    try:
        before = len(cell.contributors())
        assert before
        connection.publish((Outgoing(own, b"mine"),))
        wait_until(listen, "its own state")
        version = cell.version()
        cell.steps.until(lambda: cell.version() > version + 1, "the others' traffic")
        listen()
        assert heard == {own}
    finally:
        connection.stop()


def test_without_a_certificate_of_the_fleet_nobody_gets_in(cell: Cell) -> None:
    openssl = ("openssl", "s_client", "-connect", f"localhost:{cell.south.port}", "-tls1_2")
    trusted = ("-CAfile", str(cell.directory / "car-1" / "authority.crt"))
    done = subprocess.run(
        [*openssl, *trusted], input=b"", capture_output=True, timeout=WAIT_SECONDS, check=False
    )
    assert b"handshake failure" in done.stderr or b"certificate required" in done.stderr


def test_one_renewal_brings_a_cell_its_certificate_and_silences_a_revoked_node(cell: Cell) -> None:
    def is_named() -> bool:
        return "the broker of edge-1 expires" in cell.run("alerts", "--json")

    def may_publish() -> bool:
        connection.publish((Outgoing(topics.files("hostile", "edge-1"), b"", token=1),))
        return isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Delivered)

    wait_until(is_named, "the alert about the cell's certificate")
    connection, events = cell.connect("hostile", broker=cell.south)
    try:
        assert isinstance(events.get(timeout=WAIT_SECONDS), mqtt.Connected)
        assert "a gateway's own broker" in cell.json("node", "revoke", "hostile")["warning"]
        assert may_publish()
        cell.run("broker", "renew", "--url", cell.url, "--directory", str(cell.south.directory))
        wait_until(lambda: not may_publish(), "the end of its rights in an open session")
    finally:
        connection.stop()
    wait_until(lambda: not is_named(), "the alert's end")
    outcomes = {}
    for node in ("hostile", "car-1"):
        connection, events = cell.connect(node, broker=cell.south)
        try:
            outcomes[node] = type(events.get(timeout=WAIT_SECONDS))
        finally:
            connection.stop()
    assert outcomes == {"hostile": mqtt.Disconnected, "car-1": mqtt.Connected}
