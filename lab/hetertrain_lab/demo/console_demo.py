"""A live fleet with its control plane and console on this machine, to be looked at in a browser.

Everything is made as an operator would make it: the first admin by the one-time token, nodes by
claims, jobs by the API. Two vehicles may train only while they charge, which comes and goes, two
work on a second job by another scheme, all say where they are, and one waits to be let in, so that
the console has something to show, to compare and to explain.
"""

from __future__ import annotations

import json
import math
import os
import secrets
import socket
import sys
import threading
import time
import webbrowser
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hetertrain.errors import ControlError
from hetertrain.identity.control import ControlClient
from hetertrain.identity.enrolment import enrol
from hetertrain.live.table import LATITUDE, LONGITUDE
from hetertrain.storage.outputs import replacing
from hetertrain.url_paths import url_path
from hetertrain.wire.topics import CLOUD_CELL
from hetertrain_cloud.control.pki.authority import CERTIFICATE_FILE
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.server.service import BOOTSTRAP_FILE
from hetertrain_cloud.server.supervisor import Supervisor
from hetertrain_lab.demo.fleet import Fleet, FleetPlan, run_service
from hetertrain_lab.demo.monitor import await_condition
from hetertrain_lab.demo.run import TASKS, DemoSettings, listen_for_interrupts

ADMIN = "admin"
PORT = 8443
"""Of the console, where it is free."""
STEP_SECONDS = {"driving": 0.05, "digits": 0.12}
"""Duration of a step on the fastest vehicle; the browser needs some of this machine, too."""
START_SECONDS_MAX = 300.0
STOP_SECONDS_MAX = 20.0
LOOK_SECONDS = 0.5
TURN_SECONDS = 5.0
CHARGE_TURNS = 4
"""A vehicle charges for this many turns, then drives for as many."""
CENTRE = (48.137, 11.575)
RADIUS_DEGREES, LAP_TURNS = 0.02, 120
"""Vehicles go round the centre, each on a ring of its own."""
CHARGING = "Vehicle.Powertrain.TractionBattery.Charging.IsCharging"
REGIONS = ("north", "south")
OWNER = "<b>owner</b>"
"""A label that would be markup, were it not shown as text."""
NEWCOMER = "vehicle-new"
RIVAL = "fedavg"
"""The scheme of the second job."""


@dataclass(frozen=True, slots=True)
class ConsoleDemo:
    """A fleet at work, and where its console is."""

    url: str
    name: str
    password: str
    """Of the admin, new each time."""
    fleet: Fleet


@contextmanager
def running_console(settings: DemoSettings) -> Iterator[ConsoleDemo]:
    """Run a fleet, its cloud side and its console for the time of a ``with`` block.

    Raises:
        HetertrainError: a part did not start.
    """
    with ExitStack() as ends:
        directory = settings.directory.resolve() / "console"
        ends.enter_context(replacing(directory.parent, [directory.name], _is_console_folder))
        cloud = CloudSettings(
            state_directory=directory / "cloud",
            broker_port=free_port(),
            listen_port=free_port(PORT),
        )
        plan = FleetPlan(
            job=settings.task,
            task=TASKS[settings.task],
            policy="sap",
            num_vehicles=settings.num_vehicles,
            num_edges=settings.num_edges,
            seed=settings.seed,
            step_seconds=STEP_SECONDS[settings.task],
            port=cloud.broker_port,
            directory=directory / "fleet",
        )
        fleet = Fleet(plan)
        ends.callback(fleet.stop, STOP_SECONDS_MAX)
        fleet.start_part("cloud", run_service, Supervisor, cloud, has_children=True)

        def is_up() -> bool:
            fleet.check()
            return is_open(cloud.listen_port)

        await_condition(is_up, START_SECONDS_MAX, "the control plane")
        url, password = f"https://localhost:{cloud.listen_port}", secrets.token_urlsafe(12)
        authority = (cloud.authority / CERTIFICATE_FILE).read_text(encoding="ascii")
        client = ends.enter_context(ControlClient(url, authority_pem=authority))
        token = (cloud.directory / BOOTSTRAP_FILE).read_text(encoding="ascii").strip()
        credentials = {"name": ADMIN, "password": password}
        client.post("/bootstrap", credentials | {"token": token})
        client.post("/sessions", credentials)
        enrol_all(client, plan)
        start_all(client, fleet, ends)
        yield ConsoleDemo(url, ADMIN, password, fleet)


def _is_console_folder(path: Path) -> bool:
    return (path / "fleet" / "logs" / "cloud.log").exists()


def enrol_all(client: ControlClient, plan: FleetPlan) -> None:
    """Let all nodes join: by region, one with a label of its own, one that has to wait."""
    owned, *others = (vehicle.node for vehicle in plan.vehicles())
    north, south = ({"region": region} for region in REGIONS)
    join(client, plan, others[::2], role="vehicle", labels=north)
    join(client, plan, others[1::2], role="vehicle", labels=south)
    join(client, plan, [owned], role="vehicle", labels=north | {"owner": OWNER})
    join(client, plan, [edge.node for edge in plan.edges()], role="edge", labels={"site": "road"})
    try:
        join(client, plan, [NEWCOMER], role="vehicle", labels=south, needs_approval=True)
    except ControlError as error:
        if error.problem != "approval_pending":
            raise


def join(client: ControlClient, plan: FleetPlan, nodes: list[str], **claimed: object) -> None:
    """Enrol nodes with one claim."""
    if not nodes:
        return
    claim = client.post("/claims", {"uses": len(nodes) + 2, **claimed})["secret"]
    for node in nodes:
        enrol(
            url=client.url,
            claim=claim,
            node=node,
            directory=plan.directory / "nodes" / node,
            job=None,
            wait_seconds=0,
            on_waiting=lambda: None,
            role=str(claimed["role"]),
        )


def start_all(client: ControlClient, fleet: Fleet, ends: ExitStack) -> None:
    """Start the jobs, the gateways and the vehicles, which drive and charge until ``ends``."""
    plan, vehicles = fleet.plan, fleet.plan.vehicles()
    charging, rivals = vehicles[1::3][:2], vehicles[4:][-2:]
    rival = f"{plan.job}-{RIVAL}"
    for job, policy in {plan.job: "sap", **({rival: RIVAL} if rivals else {})}.items():
        # The job would reach its plateau within minutes, and leave nothing to watch.
        specification = {"task": plan.task, "policy": policy, "pacing": "fixed"}
        client.post("/jobs", {"name": job, "specification": specification})
        client.post(url_path("jobs", job, "start"))
    for edge in plan.edges():
        fleet.start_edge(edge)
    files = [plan.directory / "signals" / f"{vehicle.node}.json" for vehicle in vehicles]
    for vehicle, file in zip(vehicles, files, strict=True):
        changes: dict[str, object] = {"signals": f"file:{file}", "share_position": True}
        if vehicle in charging:
            changes["train_when"] = (f"{CHARGING} == true",)
        if vehicle in rivals:
            changes |= {"job": rival, "cell": CLOUD_CELL}
        fleet.start_vehicle(vehicle.model_copy(update=changes))
    stopping = threading.Event()
    roads = threading.Thread(target=drive, args=(files, stopping), name="roads", daemon=True)
    roads.start()
    ends.callback(roads.join, STOP_SECONDS_MAX)
    ends.callback(stopping.set)


def drive(files: list[Path], stopping: threading.Event) -> None:
    """Write each vehicle's signals where it looks for them, turn by turn."""
    files[0].parent.mkdir(parents=True, exist_ok=True)
    turn = 0
    while not stopping.is_set():
        for index, file in enumerate(files):
            # A new file takes the place of the old one, so that it is never read half.
            new = file.with_suffix(".new")
            new.write_text(json.dumps(signals_at(turn, index)), encoding="utf-8")
            new.replace(file)
        turn += 1
        stopping.wait(TURN_SECONDS)


def signals_at(turn: int, index: int) -> dict[str, Any]:
    """Return what a vehicle's signals are at a turn."""
    angle = math.tau * (turn / LAP_TURNS + index * 0.38)
    radius = RADIUS_DEGREES * (1 + index % 4)
    return {
        CHARGING: (turn // CHARGE_TURNS + index // 3) % 2 == 1,
        LATITUDE: round(CENTRE[0] + radius * math.sin(angle), 5),
        LONGITUDE: round(CENTRE[1] + radius * 1.5 * math.cos(angle), 5),
    }


def free_port(wanted: int = 0) -> int:
    """Return a port that nobody listens on: the wanted one, if it is free."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", wanted))
        except OSError:
            return free_port()
        return int(probe.getsockname()[1])


def is_open(port: int) -> bool:
    """Tell whether somebody listens."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def run_console_demo(settings: DemoSettings, on_ready: Callable[[ConsoleDemo], None]) -> None:
    """Run the demo until interrupted, or for this long; ``on_ready`` is told when it is up.

    Raises:
        HetertrainError: a part did not start, or died.
    """
    with running_console(settings) as demo:
        interrupted = listen_for_interrupts()
        on_ready(demo)
        ends_at = time.monotonic() + settings.seconds
        while time.monotonic() < ends_at and not interrupted.wait(LOOK_SECONDS):
            demo.fleet.check()


def show_console(demo: ConsoleDemo, *, opens_browser: bool) -> None:
    """Say where the console is and how to log in; open it where it can be seen."""
    sys.stdout.write(
        f"console     {demo.url}\n"
        f"name        {demo.name}\n"
        f"password    {demo.password}\n"
        "The browser asks whether to trust the certificate: it is issued by the demo's own CA.\n"
        "Ctrl-C ends the demo.\n"
    )
    sys.stdout.flush()
    has_display = os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")
    if opens_browser and (has_display or sys.platform == "darwin"):
        webbrowser.open(demo.url)
