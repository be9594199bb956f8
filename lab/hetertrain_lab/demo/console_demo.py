"""A live fleet with its control plane and console on this machine, to be looked at in a browser.

Everything is made as an operator would make it: the first admin by the one-time token, nodes by
enrolment tokens, and jobs and releases by the API. The console is ready as soon as the nodes have
started, and its user then watches the releases happen.
"""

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

from hetertrain._data.live.table import LATITUDE, LONGITUDE
from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.operator.releases.publishers import Keys
from hetertrain_cloud.operator.transport import Client
from hetertrain_cloud.server.service import BOOTSTRAP_FILE
from hetertrain_cloud.server.supervisor import Supervisor
from hetertrain_core.base.text import printable
from hetertrain_core.identity.control import ControlClient
from hetertrain_core.storage.outputs import replacing
from hetertrain_core.transport.brokers.mosquitto import find_mosquitto
from hetertrain_lab.demo.applications import run_applications
from hetertrain_lab.demo.console_fleet import CHARGING, DemoNodes, signals_file, vehicle_names
from hetertrain_lab.demo.fleet import FleetPlan, ProcessFleet, run_service
from hetertrain_lab.demo.interrupts import listen_for_interrupts
from hetertrain_lab.demo.monitor import await_condition
from hetertrain_lab.demo.rollouts import DemoRollouts
from hetertrain_lab.demo.run import TASKS, DemoSettings

ADMIN = "admin"
PORT = 8443
"""Of the console, where it is free."""
STEP_SECONDS = {"driving": 0.05, "digits": 0.12}
"""Duration of a step on the fastest vehicle; the browser needs some of this machine, too."""
START_SECONDS_MAX = 300.0
ANSWER_SECONDS_MAX = 300.0
"""The control plane shares the machine with the whole fleet, and one timeout ends the releases."""
STOP_SECONDS_MAX = 20.0
LOOK_SECONDS = 1.0
TURN_SECONDS = 5.0
CHARGE_TURNS = 4
"""A vehicle charges for this many turns, then drives for as many."""
CENTRE = (48.137, 11.575)
RADIUS_DEGREES, LAP_TURNS = 0.02, 120
"""Vehicles go round the centre, each on a ring of its own."""
WITHOUT_MOSQUITTO = (
    "The demo leaves out its depot, which needs Mosquitto 2: install that, as with apt install "
    "mosquitto."
)


@dataclass(frozen=True, slots=True)
class ConsoleDemo:
    """A fleet at work, and where its console is."""

    url: str
    name: str
    password: str
    """Of the admin, new each time."""
    fleet: ProcessFleet
    left_out: str
    """What this machine cannot show, and why; empty: nothing."""
    releases: Iterator[str]
    """Makes the releases as it is iterated, as ``DemoRollouts.steps`` describes."""


@contextmanager
def running_console(settings: DemoSettings) -> Iterator[ConsoleDemo]:
    """Run a fleet, its cloud side and its console for the time of a ``with`` block.

    Raises:
        HetertrainError: a part did not start.
    """
    with ExitStack() as ends:
        directory = settings.directory.resolve() / "console"
        ends.enter_context(replacing(directory.parent, [directory.name], _is_console_folder))
        has_mosquitto = find_mosquitto() is not None
        cloud = CloudSettings(
            broker="managed" if has_mosquitto else "embedded",
            state_directory=directory / "cloud",
            broker_port=free_port(),
            listen_port=free_port(PORT),
        )
        plan = FleetPlan(
            job=settings.task,
            task=TASKS[settings.task],
            policy="sap",
            num_vehicles=math.ceil(settings.num_vehicles / 2),
            num_edges=math.ceil(settings.num_edges / 2),
            seed=settings.seed,
            step_seconds=STEP_SECONDS[settings.task],
            port=cloud.broker_port,
            directory=directory / "fleet",
        )
        fleet = ProcessFleet(plan)
        ends.callback(fleet.stop, STOP_SECONDS_MAX)
        fleet.start_part("cloud", run_service, Supervisor, cloud, has_children=True)

        def is_up() -> bool:
            fleet.check()
            # Another program may have taken the port since it was found free.
            return (cloud.directory / BOOTSTRAP_FILE).exists() and is_open(cloud.listen_port)

        await_condition(is_up, START_SECONDS_MAX, "the control plane")
        url, password = f"https://localhost:{cloud.listen_port}", secrets.token_urlsafe(12)
        authority = (cloud.authority / CERTIFICATE_FILE).read_text(encoding="ascii")
        client = ends.enter_context(
            ControlClient(url, authority_pem=authority, timeout_seconds=ANSWER_SECONDS_MAX)
        )
        token = (cloud.directory / BOOTSTRAP_FILE).read_text(encoding="ascii").strip()
        credentials = {"name": ADMIN, "password": password}
        client.post("/bootstrap", credentials | {"token": token})
        client.post("/sessions", credentials)
        keys = Keys(directory / "publishers")
        keys.add(ADMIN)
        depot_port = free_port() if has_mosquitto else None
        start_driving([signals_file(plan, node) for node in vehicle_names(plan)], ends)
        vehicles = DemoNodes(client, fleet, keys.fleet_key, depot_port).start()
        fleet.start_part(
            "applications", run_applications, plan.job, plan.task, vehicles, has_children=True
        )
        releases = DemoRollouts(Client(client), keys.signer(ADMIN), plan.job).steps()
        left_out = "" if has_mosquitto else WITHOUT_MOSQUITTO
        yield ConsoleDemo(url, ADMIN, password, fleet, left_out, releases)


def _is_console_folder(path: Path) -> bool:
    return (path / "fleet" / "logs" / "cloud.log").exists()


def start_driving(files: list[Path], ends: ExitStack) -> None:
    """Let the vehicles with these files of signals drive and charge, until ``ends``."""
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
        CHARGING: turn // CHARGE_TURNS % 2 == 1,  # Twins charge at the same time.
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

    News of the releases goes to standard error.

    Raises:
        HetertrainError: a part did not start, or died.
    """
    with running_console(settings) as demo:
        interrupted = listen_for_interrupts()
        on_ready(demo)
        _say(demo.left_out)
        ends_at = time.monotonic() + settings.seconds
        while time.monotonic() < ends_at and not interrupted.wait(LOOK_SECONDS):
            demo.fleet.check()
            _say(next(demo.releases, ""))


def _say(news: str) -> None:
    if news:
        sys.stderr.write(f"{printable(news)}\n")


def show_console(demo: ConsoleDemo, *, opens_browser: bool) -> None:
    """Say where the console is and how to log in; open it where it can be seen."""
    sys.stdout.write(
        f"console     {demo.url}\n"
        f"name        {demo.name}\n"
        f"password    {demo.password}\n"
        "The browser asks whether to trust the certificate: it is issued by the demo's own CA.\n"
        "Three releases follow in the next minutes: see Releases in the console.\n"
        "Ctrl-C ends the demo.\n"
    )
    sys.stdout.flush()
    has_display = os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")
    if opens_browser and (has_display or sys.platform == "darwin"):
        webbrowser.open(demo.url)
