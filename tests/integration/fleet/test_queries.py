"""Fleet statistics with real processes and TLS: a cloud, an independent key holder, a gateway with
its own broker, a data centre's cell, three agents, and light vehicles that fill the batch.
"""

from __future__ import annotations

import json
import os
import re
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from hetertrain_core.base import config
from hetertrain_core.identity.enrolment import enrol
from hetertrain_core.identity.fleet_key import NO_FLEET_KEY
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.builders import make_state
from tests.support.cloud.queries import light_agent
from tests.support.processes.data_centre import Centre
from tests.support.processes.production import TASK, shipped_cell_mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.broker, pytest.mark.slow]
AGENTS = ("direct", "roadside", "in-cell")
LIGHT = [f"light-{number}" for number in range(18)]


class Asked(Centre):
    """A cloud whose vehicles all list trips.csv."""

    def settings_of(self, node: str, claim: str, **more: object) -> VehicleSettings:
        folder = self.directory / node
        waits = {"wait_seconds": 0, "on_waiting": lambda: None, "fleet_key": NO_FLEET_KEY}
        enrol(url=self.url, claim=claim, node=node, directory=folder, job=None, **waits)
        settings = config.load(VehicleSettings, {}, folder / "hetertrain.toml").settings
        (settings.directory / "data").mkdir(parents=True, exist_ok=True)
        (settings.directory / "data" / "trips.csv").write_text("trip;metres\na;250,0\nb;750,0\n")
        return settings.model_copy(update={"statistics_files": ("trips.csv",)} | more)

    def light(self, settings: VehicleSettings, stack: ExitStack) -> None:
        """Run the agent's answering code on a connection of its own."""
        node, take = settings.node, light_agent(settings)
        connection, events = self.connect(node, topics.inbox(node))
        state = make_state(node, job=topics.NO_JOB, heartbeat_seconds=600.0)
        heartbeat = Outgoing(topics.state(node, state.job, state.cell), pack(state), retain=True)

        def serve() -> None:
            while (event := events.get()) is not None:
                if isinstance(event, mqtt.Connected):
                    connection.publish((heartbeat,))
                elif isinstance(event, mqtt.Received):
                    connection.publish(take(event.frame) or ())

        threading.Thread(target=serve, daemon=True).start()
        stack.callback(events.put, None)
        stack.callback(connection.stop)


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Asked]:
    (tmp_path / "key-holders.toml").touch()
    monkeypatch.setenv("HETERTRAIN_CLOUD_KEY_HOLDERS_FILE", str(tmp_path / "key-holders.toml"))
    made = Asked(tmp_path)
    try:
        made.start()
        yield made
    finally:
        made.stop()


def start_key_holder(fleet: Asked) -> str:
    """Start one as the cloud's ``trustee``; return its fingerprint."""
    port, state = reserve_port(), fleet.directory / "trustee"
    fleet.spawn(
        "trustee", "key-holder", "--state-directory", str(state), "--listen-port", str(port)
    )
    wait_until(lambda: "cloud.token" in fleet.logs("trustee"), "the key holder")
    fingerprint = re.findall(r"\b[0-9a-f]{64}\b", fleet.logs("trustee"))[0]
    (fleet.directory / "key-holders.toml").write_text(
        f'[trustee]\nurl = "https://127.0.0.1:{port}"\nfingerprint = "{fingerprint}"\n'
        'token_file = "trustee/key-holder/cloud.token"\nindependent = true\n'
    )
    return str(fingerprint)


def start_gateway(fleet: Asked, stack: ExitStack) -> int:
    """Start a gateway, whose job is no vehicle's; return the port of its broker."""
    job, files = fleet.directory / "job.json", fleet.directory / "south"
    job.write_text(json.dumps({"task": TASK, "eligible_labels": {"is": "gateway"}}))
    fleet.run("job", "create", "fleet", str(job))
    fleet.run("broker", "files", "--to", str(files), "--broker-hosts", "localhost")
    south = shipped_cell_mosquitto(files, checks_revocations=False)
    south.start()
    stack.callback(south.stop)
    settings = str(fleet.enrol("edge-1", "gateway", "--label", "is=gateway"))
    where = ("--south-host", "localhost", "--south-port", str(south.port))
    fleet.spawn("edge-1", "gateway", "--config", settings, *where)
    return south.port


def test_a_question_reaches_every_kind_of_vehicle_and_survives_a_killed_cloud(fleet: Asked) -> None:
    with ExitStack() as stack:
        pin, south_port = start_key_holder(fleet), start_gateway(fleet, stack)
        fleet.cell("cell-0")
        claim = fleet.run("enrolment-token", "create", "--uses", "21").strip()
        agents = {node: fleet.settings_of(node, claim) for node in AGENTS}
        for node in LIGHT:
            pinned = fleet.settings_of(node, claim, key_holder_fingerprint=pin, max_epsilon=60.0)
            fleet.light(pinned, stack)
        question = ("trips.csv", "--column", "metres=0:2000", "--bins", "4", "--epsilon", "50")
        fleet.run("stats", *question, "--key-holder", "trustee", "--name", "q", "--no-wait")
        wait_until(lambda: fleet.json("query", "show", "q")["answered"] == 18, "18 answers")

        started = fleet.events("cloud", "process_started")
        os.kill(next(each["pid"] for each in started if "control" in each["process"]), 9)
        wait_until(lambda: fleet.logs("cloud").count("broker_connected") > 1, "its restart")
        wait_until(lambda: bool(fleet.probe("cell-0")), "the cell")
        places = {
            "direct": ("--cell", "cloud"),
            "roadside": ("--cell", "edge-1", "--broker-port", str(south_port)),
            "in-cell": (),
        }
        owner = ("--statistics-files", "trips.csv", "--statistics-seconds", "6")
        owner += ("--key-holder-fingerprint", pin, "--max-epsilon", "60", "--log-json")
        for node, place in places.items():  # These were parked until now.
            settings = str(fleet.directory / node / "hetertrain.toml")
            fleet.spawn(node, "vehicle", "--config", settings, *owner, *place)
        plot = fleet.directory / "plot.svg"
        shown = fleet.json("query", "show", "q", "--wait", "--plot", str(plot))

        assert (shown["state"], shown["answered"], shown["key_holder"]) == ("done", 21, "trustee")
        assert shown["result"][0]["mean"]["value"] == pytest.approx(500, abs=150)
        assert shown["result"][0]["std"]["high"] > 100
        assert "key holder: trustee" in plot.read_text()
        assert [fleet.place(node) for node in AGENTS] == ["cloud", "edge-1", "cell-0"]
        for settings in agents.values():
            budget = settings.privacy_budget(is_read_only=True)
            wait_until(lambda b=budget: not b.describe()["plans"][0]["is_pending"], "its receipt")
            assert budget.describe()["epsilon_spent"] == pytest.approx(50, abs=0.01)
