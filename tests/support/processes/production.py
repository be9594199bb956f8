"""The cloud side as an operator runs it: real processes, a Mosquitto with TLS and access rights,
and a control plane that is spoken to over HTTPS.
"""

from __future__ import annotations

import json
import os
import queue
import re
import signal
import socket
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

from hetertrain import save_initial
from hetertrain_cloud.control.access.pki.authority import Authority, write_server
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.identity.security import utc_now
from hetertrain_core.link.service import ConnectionSettings
from hetertrain_core.transport import mqtt
from tests.support.cloud.control import PASSWORD
from tests.support.paths import ROOT
from tests.support.processes import commands
from tests.support.processes.stepping import INITIAL, Steps
from tests.support.programs import need_mosquitto
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

CONFIGURATION = ROOT / "broker_cfg" / "mosquitto.conf"
TASK = "hetertrain_lab.driving:DrivingTask"
IMPROVING = "tests.support.tasks.improving:Improving"
STEPPED = "tests.support.tasks.stepped:Stepped"
QUERIES = frozenset(("alerts", "list", "show", "status", "vehicles"))


def improving_environment() -> dict[str, str]:
    """Return the variables that a process needs for the tasks ``IMPROVING`` and ``STEPPED``."""
    path = f"{os.environ['PYTHONPATH']}{os.pathsep}{ROOT}"
    return {"PYTHONPATH": path, "FLEET_STARTED_AT": str(time.time())}


def shipped_mosquitto(directory: Path, name: str = "mosquitto-dynamic-security.conf") -> Mosquitto:
    """Return a broker with a configuration that we ship, and its files in ``directory``."""
    text = CONFIGURATION.with_name(name).read_text()
    text = text.replace("/etc/mosquitto/hetertrain", str(directory))
    return Mosquitto(directory, text.replace("listener 8883\n", ""))


def shipped_cell_mosquitto(directory: Path, *, checks_revocations: bool) -> Mosquitto:
    """Return a cell's broker with the configuration that we ship."""
    (directory / "edge-acl").write_text(CONFIGURATION.with_name("edge-acl").read_text())
    text = CONFIGURATION.with_name("edge-mosquitto.conf").read_text()
    text = text.replace("/etc/mosquitto/hetertrain", str(directory)).replace("listener 8883\n", "")
    return Mosquitto(directory, text.replace("#crlfile", "crlfile") if checks_revocations else text)


@dataclass
class Production:
    """A cloud side, and what enrols with it; ``stop`` ends all of it."""

    directory: Path
    database_url: str | None = None
    processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    broker: str = "managed"
    """Or ``mosquitto-acl``, with ``broker renew`` as a sidecar that fills an empty folder, as in
    Compose and Kubernetes; or ``mosquitto``, with the dynamic security of older installations."""
    task: str = TASK
    cold: tuple[str, ...] = ()
    """The parts that start as new interpreters, with their own import order and hash seed."""
    steps: Steps = field(default_factory=Steps, init=False)
    """Decides when the nodes of ``stepping_node`` step."""
    _queries: commands.Queries = field(default_factory=commands.Queries, init=False)

    def __post_init__(self) -> None:
        if self.broker != "external":
            need_mosquitto()

    def start(self, broker_age_days: int = 0) -> None:
        """Start broker and cloud, and make the first admin."""
        self.port = reserve_port()
        self.url = f"https://localhost:{self.port}"
        self.environment = os.environ | {
            "HETERTRAIN_CLOUD_STATE_DIRECTORY": str(self.directory / "cloud"),
            "HETERTRAIN_CLOUD_BROKER": self.broker,
            "HETERTRAIN_CLOUD_BROKER_HOST": "localhost",
            "HETERTRAIN_CLOUD_LISTEN_PORT": str(self.port),
            "XDG_CONFIG_HOME": str(self.directory / "operator"),
        }
        if self.task in (IMPROVING, STEPPED):
            self.environment |= improving_environment()
        if self.database_url is not None:
            self.environment["HETERTRAIN_CLOUD_DATABASE_URL"] = self.database_url
        broker = self.directory / "broker"
        if self.broker != "managed":
            self.run(
                "broker", "files", "--to", str(broker), "--broker-hosts", "localhost,127.0.0.1"
            )
        if broker_age_days:
            self.age_broker(broker, broker_age_days)
        self.broker_port = self.prepare_broker(broker)
        self.environment["HETERTRAIN_CLOUD_BROKER_PORT"] = str(self.broker_port)
        self.spawn("cloud", "cloud", "--log-json")
        control = self.directory / "cloud" / "control"
        wait_until((control / "bootstrap-token").exists, "the token for the first admin")
        wait_until(self._answers, "the API")
        if self.broker == "mosquitto-acl":
            self._start_with_sidecar(broker)
        if self.broker in ("managed", "mosquitto-acl"):
            wait_until(lambda: "broker_connected" in self.logs("cloud"), "the cloud at its broker")
        password = self.directory / "password"
        password.write_text(PASSWORD)
        self.run(
            *("login", "--url", self.url, "--name", "anna", "--password-file", str(password)),
            *("--bootstrap-file", str(control / "bootstrap-token")),
            *("--authority-file", str(control / "authority" / "authority.crt")),
        )

    def prepare_broker(self, folder: Path) -> int:
        """Make the broker, and start it unless it needs the cloud; return its port."""
        if self.broker == "managed":
            return reserve_port()
        if self.broker == "mosquitto":
            self.mosquitto = shipped_mosquitto(folder)
            self.mosquitto.start()
        else:
            self.mosquitto = shipped_mosquitto(self.directory / "sidecar", CONFIGURATION.name)
        return self.mosquitto.port

    def _start_with_sidecar(self, credential: Path) -> None:
        folder = self.mosquitto.directory
        self.spawn(
            *("renewal", "broker", "renew", "--url", self.url, "--directory", str(folder)),
            *("--credential-directory", str(credential), "--every-seconds", "300", "--no-reload"),
        )
        entrypoint = CONFIGURATION.with_name("mosquitto-reloading")
        self.mosquitto.command[:1] = [str(entrypoint), str(folder / "broker.crt")]
        self.mosquitto.start()
        self.mosquitto.restart_after_crashes()

    @property
    def authority(self) -> Authority:
        """The fleet's authority."""
        return Authority(self.directory / "cloud" / "control" / "authority", utc_now())

    def age_broker(self, folder: Path, days: int) -> None:
        """Give a broker a certificate that was issued some days ago."""
        issued_at = utc_now() - timedelta(days=days)
        assert write_server(self.authority, folder, "broker", ("localhost", "127.0.0.1"), issued_at)

    def _answers(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def run(self, *arguments: str, code: int = 0) -> str:
        """Run a command to its end; return what it printed."""
        done = self._command(*arguments)
        said = f"{arguments}: {done.stdout}{done.stderr}"
        if done.returncode != code and "control_unreachable" in said and "cloud" in self.processes:
            said += f"The cloud's log ends with:\n{self.logs('cloud')[-4000:]}"
        assert done.returncode == code, said
        return done.stdout

    def _command(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        is_query = "--json" in arguments and not QUERIES.isdisjoint(arguments[:2])
        return (self._queries if is_query else commands).run(arguments, self.environment)

    def node_log(self, node: str) -> list[str]:
        """Return the end of a node's log; fail if the request or its answer is lost.

        On a busy machine an answer can miss the API's deadline, and a node misses a request while
        it reconnects. The request is repeated only once a log shows one of these causes.
        """

        def causes() -> int:
            num_late = self.logs("cloud").count("log_answered_late")
            own = self.logs(node) if (self.directory / f"{node}.log").exists() else ""
            return num_late + len(re.findall(r"\bconnected\b", own))

        for _ in range(3):
            before, done = causes(), self._command("node", "log", node)
            if "did not answer" not in done.stderr:
                break
            wait_until(lambda n=before: causes() > n, "a late answer or a reconnection")
        assert done.returncode == 0, done.stderr
        assert done.stdout
        return done.stdout.splitlines()

    def json(self, *arguments: str) -> Any:
        """Run an operator's command; return what it answered."""
        return json.loads(self.run(*arguments, "--json"))

    def spawn(self, name: str, *arguments: str, pass_fds: tuple[int, ...] = ()) -> None:
        """Start a part."""
        command = [*commands.program_for(self.environment), *arguments]
        with (self.directory / f"{name}.log").open("ab") as log:
            start = subprocess.Popen if name in self.cold else commands.Forked
            self.processes[name] = start(
                command, env=self.environment, stdout=log, stderr=log, pass_fds=pass_fds
            )

    def kill_cloud(self, job: str) -> None:
        """Kill the cloud together with a job's aggregator."""
        lines = [line for line in self.logs("cloud").splitlines() if f"job {job}" in line]
        aggregator = [each["pid"] for each in map(json.loads, lines) if "pid" in each][-1]
        os.kill(aggregator, signal.SIGSTOP)  # It must not notice the end of its parent, and save.
        self.processes["cloud"].kill()
        with suppress(ProcessLookupError):
            os.kill(aggregator, signal.SIGKILL)
        self.processes["cloud"].wait(WAIT_SECONDS)

    def enrol(self, node: str, role: str = "vehicle", *claim: str) -> Path:
        """Enrol a node; return its settings file."""
        return self.join(
            node, self.run("enrolment-token", "create", "--role", role, *claim).strip(), role
        )

    def join(self, node: str, secret: str, role: str = "vehicle", *flags: str) -> Path:
        """Enrol a node with a claim; return its settings file."""
        directory = self.directory / node
        if role == "vehicle" and secret.count(".") == 3:  # This fleet has no publisher.
            flags = (*flags, "--no-fleet-key")
        self.run(
            *(role, "enroll", "--url", self.url, "--token", secret),
            *("--node", node, "--directory", str(directory), *flags),
        )
        return directory / "hetertrain.toml"

    def vehicle(self, node: str, index: int, of: int, *more: str) -> None:
        """Start an enrolled vehicle."""
        labels = ("--labels", f"index={index}", "--labels", f"of={of}")
        settings = str(self.directory / node / "hetertrain.toml")
        self.spawn(node, "vehicle", "--config", settings, "--task", self.task, *labels, *more)

    def stepping_node(self, node: str, *more: str, job: str = "fleet") -> None:
        """Start an enrolled vehicle that steps when ``steps`` says so, without PyTorch.

        Its job comes from ``create_stepping_job``, or has a task such as ``STEPPED``.
        """
        settings = str(self.directory / node / "hetertrain.toml")
        with self.steps.start_trainer() as pipe:
            flags = ("--config", settings, "--job", job, "--trainer-fd", str(pipe.fileno()))
            self.spawn(node, "vehicle", *flags, *more, pass_fds=(pipe.fileno(),))

    def connect(
        self, node: str, *subscriptions: str, broker: Mosquitto | None = None
    ) -> tuple[mqtt.Connection, queue.Queue[mqtt.Event]]:
        """Connect by hand, with a node's credential; return what happens there, too."""
        directory = self.directory / node
        settings = ConnectionSettings(
            broker_host="localhost",
            broker_port=broker.port if broker else self.broker_port,
            tls_ca_file=str(directory / "authority.crt"),
            tls_certificate_file=str(directory / "node.crt"),
            tls_key_file=str(directory / "node.key"),
        )
        events: queue.Queue[mqtt.Event] = queue.Queue()
        endpoint = settings.endpoint(f"{node}-by-hand")
        connection = mqtt.Connection(endpoint, subscriptions, events.put)
        connection.start()
        return connection, events

    def create_job(self, name: str = "fleet", **options: object) -> None:
        """Add a job and start it."""
        file = self.directory / f"{name}.json"
        file.write_text(json.dumps({"task": self.task} | options))
        self.run("job", "create", name, str(file), "--start")

    def create_stepping_job(self, **options: object) -> None:
        """Add a job for stepping nodes, and start it. It has no task, so it needs no PyTorch."""
        save_initial(INITIAL, initial := self.directory / "initial.safetensors")
        (file := self.directory / "fleet.json").write_text(json.dumps(options))
        self.run("job", "create", "fleet", str(file), "--initial-model", str(initial), "--start")

    def version(self, job: str = "fleet") -> int:
        """Return a job's newest version."""
        return int(self.json("job", "status", job)["version"] or 0)

    def history(self, job: str = "fleet") -> JobHistory:
        """Return what a job has done."""
        return JobHistory(self.directory / "cloud" / "jobs" / job)

    def versions(self) -> list[dict[str, Any]]:
        """Return the job's versions, and what went into them."""
        return self.history().after(0)

    def contributors(self) -> set[str]:
        """Return whose updates are in the job's model."""
        return {item[0] for row in self.versions() for item in row["contributions"]}

    def logs(self, name: str) -> str:
        """Return what a part has logged."""
        return (self.directory / f"{name}.log").read_text()

    def stop(self) -> dict[str, int]:
        """End everything, the cloud last; return exit codes."""
        self._queries.close()
        codes = {}
        for name in sorted(self.processes, key=lambda name: name == "cloud"):
            self.processes[name].terminate()
            codes[name] = self.processes[name].wait(WAIT_SECONDS)
        if hasattr(self, "mosquitto"):
            self.mosquitto.stop()
        return codes
