"""A gateway with a broker and with data of its own: real processes, real kills."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import JobOrder, NodeState
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_edge.service import GatewayService, GatewaySettings
from tests.support.processes.commands import Forked
from tests.support.processes.production import IMPROVING, improving_environment
from tests.support.waiting import WAIT_SECONDS, wait_until

pytestmark = pytest.mark.broker

HETERTRAIN = Path(sys.executable).with_name("hetertrain")
TASK = "hetertrain_lab.driving:DrivingTask"
OWN_STATE = topics.state("edge-1.own", "fleet", "edge-1")
GATEWAY_STATE = topics.state("edge-1", "fleet", "cloud")


class Site:
    """A cloud, and one gateway that brings its own broker and trains."""

    def __init__(self, directory: Path, north: EmbeddedBroker) -> None:
        self.directory, self.north = directory, north
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.messages: dict[str, bytes] = {}
        self.environment = (
            os.environ
            | improving_environment()
            | {
                "HETERTRAIN_BROKER_HOST": north.host,
                "HETERTRAIN_BROKER_PORT": str(north.port),
                "HETERTRAIN_STATE_DIRECTORY": str(directory / "state"),
                "HETERTRAIN_VEHICLE_LABELS": "index=0,of=2",
            }
        )
        self.spawn("cloud", "aggregator", "--task", IMPROVING)
        self.spawn_edge()

    def spawn_edge(self) -> None:
        own = (
            "--south-embedded",
            "--task",
            IMPROVING,
            "--local-versions",
            "--local-after-seconds",
            "1",
        )
        self.spawn("edge-1", "gateway", "--node", "edge-1", *own)

    def spawn(self, name: str, *command: str) -> None:
        log = (self.directory / f"{name}.log").open("ab")
        self.processes[name] = Forked(
            [HETERTRAIN, *command, "--job", "fleet", "--log-json"],
            env=self.environment,
            stdout=log,
            stderr=log,
        )

    def logged(self, event: str) -> list[dict]:
        text = (self.directory / "edge-1.log").read_text()
        rows = [json.loads(line) for line in text.splitlines() if line.startswith("{")]
        return [row for row in rows if row["event"] == event]

    def num_updates(self) -> int:
        """Count the updates of the gateway's own node in the cloud's versions."""
        keys = self.merged()
        assert {node for node, _ in keys} <= {"edge-1.own"}
        return len(keys)

    def merged(self) -> list[tuple[str, int]]:
        """Return the updates in the cloud's versions, by node and number."""
        versions = JobHistory(self.directory / "state" / "fleet").after(0)
        return [(item[0], item[1]) for row in versions for item in row["contributions"]]

    def watch(self, port: int, *subscriptions: str) -> mqtt.Connection:
        def take(event: mqtt.Event) -> None:
            if isinstance(event, mqtt.Received):
                self.messages[event.topic] = bytes(event.frame)

        connection = mqtt.Connection(
            mqtt.Endpoint(host="127.0.0.1", port=port, client_id="watch"), subscriptions, take
        )
        connection.start()
        return connection

    def stop(self) -> dict[str, int]:
        codes = {}
        for name in sorted(self.processes):
            self.processes[name].terminate()
            codes[name] = self.processes[name].wait(WAIT_SECONDS)
        return codes


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with EmbeddedBroker(tmp_path / "broker") as north:
        made = Site(tmp_path, north)
        try:
            yield made
        finally:
            codes = made.stop()
    assert set(codes.values()) <= {0}, (tmp_path / "edge-1.log").read_text()[-3000:]


def pid_of(site: Site, name: str) -> int:
    return [each["pid"] for each in site.logged("process_started") if each["process"] == name][-1]


def is_alive(pid: int) -> bool:
    with suppress(OSError):
        return "Z" not in Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return False


@pytest.mark.slow
def test_a_gateway_is_broker_and_node_of_its_cell_and_both_come_back_and_end_with_it(
    site: Site,
) -> None:
    wait_until(lambda: site.num_updates() >= 3, "updates of the gateway's own node")
    (broker,) = site.logged("south_broker_started")
    connection = site.watch(broker["port"], topics.order("fleet"), OWN_STATE)
    orders = site.watch(site.north.port, GATEWAY_STATE)
    try:
        # An operator's order passes from the cloud's broker to the cell's.
        order = pack(JobOrder(number=1, state="running"))
        orders.publish((Outgoing(topics.order("fleet"), order, retain=True),))
        wait_until(lambda: topics.order("fleet") in site.messages, "the relayed order")
        wait_until(lambda: OWN_STATE in site.messages, "the node in the cell")

        def own_doing() -> str:
            state = unpack(site.messages.get(GATEWAY_STATE, order))
            return state.doing if isinstance(state, NodeState) else ""

        wait_until(lambda: "local trainer running" in own_doing(), "what the gateway says of it")
        os.kill(pid_of(site, "local-trainer"), signal.SIGKILL)
        wait_until(lambda: "ended with code -9" in own_doing(), "what the gateway says of the end")
    finally:
        connection.stop()
        orders.stop()
    before = site.num_updates()
    wait_until(lambda: site.num_updates() >= before + 3, "updates of the next one")
    killed = pid_of(site, "broker")
    os.kill(killed, signal.SIGKILL)
    wait_until(lambda: pid_of(site, "broker") != killed, "the next broker")
    before = site.num_updates()
    wait_until(lambda: site.num_updates() >= before + 3, "updates through the next broker")

    agent = pid_of(site, "local-trainer")
    site.processes["edge-1"].kill()
    site.processes["edge-1"].wait(WAIT_SECONDS)
    wait_until(lambda: not is_alive(agent), "the end of the orphan")
    site.spawn_edge()
    before = site.num_updates()
    wait_until(lambda: site.num_updates() >= before + 3, "updates after the gateway's crash")


@pytest.mark.slow
def test_a_gateway_whose_cloud_is_away_makes_versions_and_brings_its_work_when_it_is_back(
    site: Site,
) -> None:
    wait_until(lambda: site.num_updates() >= 1, "updates of the gateway's own node")
    site.north.__exit__()
    wait_until(lambda: len(site.logged("local_version_made")) >= 3, "local versions")
    site.processes["edge-1"].terminate()
    assert site.processes["edge-1"].wait(WAIT_SECONDS) == 0
    made = len(site.logged("local_version_made"))
    site.spawn_edge()
    wait_until(lambda: len(site.logged("local_version_made")) >= made + 3, "more after a restart")
    before = site.num_updates()
    site.north.start()
    wait_until(lambda: site.num_updates() >= before + 5, "all of it in the cloud's versions")
    assert len(site.merged()) == len(set(site.merged()))


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"south_embedded": True, "south_host": "10.0.0.1"}, "south_host"),
        ({"south_port": 0}, "free port"),
        ({"task": TASK, "broker_username": "edge-1"}, "own_work_config"),
        ({"south_embedded": True, "south_bind": "nowhere"}, "IPv4"),
        ({"task": TASK, "node": "e" * 62}, "1 to 64 letters"),
    ],
)
def test_settings_that_do_not_go_together_are_refused_with_what_to_do(
    given: dict, said: str, tmp_path: Path
) -> None:
    plain = {"node": "edge-1", "job": "fleet", "state_directory": tmp_path} | given
    with pytest.raises(SettingsError, match=re.escape(said)):
        GatewayService(GatewaySettings(**plain))


def test_an_agent_with_its_own_credential_is_given_its_cell_and_no_name(tmp_path: Path) -> None:
    settings = GatewaySettings(
        node="edge-1", job="fleet", tls_ca_file="ca", own_work_config=tmp_path / "own.toml"
    )
    settings.check()
    south = mqtt.Endpoint(host="edge-1.local", port=8883, client_id="edge-1-south")
    expected = f"--config {tmp_path}/own.toml --job fleet --cell edge-1"
    expected += " --broker-host edge-1.local --broker-port 8883"
    assert " ".join(settings.own_work(south)) == expected
