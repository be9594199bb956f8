"""Control planes as real processes that share PostgreSQL."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from hetertrain_core.base.errors import ControlError
from hetertrain_core.identity.control import ControlClient
from tests.support.cloud.control import PASSWORD
from tests.support.processes.production import Production
from tests.support.servers.ports import reserve_port
from tests.support.waiting import wait_until


@dataclass
class Replicas(Production):
    """Processes with a state directory each."""

    broker: str = "mosquitto-acl"

    def prepare(self) -> None:
        self.secret, self.ports = self.directory / "secret", dict[str, int]()
        self.environment = os.environ | {
            "HETERTRAIN_CLOUD_STATE_DIRECTORY": str(self.directory / "unused"),
            "HETERTRAIN_CLOUD_AUTHORITY_DIRECTORY": str(self.secret),
            "HETERTRAIN_CLOUD_BOOTSTRAP_TOKEN_FILE": str(self.secret / "bootstrap-token"),
            "HETERTRAIN_CLOUD_DATABASE_URL": str(self.database_url),
            "HETERTRAIN_CLOUD_BROKER": self.broker,
            "HETERTRAIN_CLOUD_BROKER_HOST": "localhost",
            "XDG_CONFIG_HOME": str(self.directory / "operator"),
        }
        self.run("authority", "create")
        broker = self.directory / "broker"
        self.run("broker", "files", "--to", str(broker), "--broker-hosts", "localhost")
        self.broker_port = self.prepare_broker(broker)
        self.environment["HETERTRAIN_CLOUD_BROKER_PORT"] = str(self.broker_port)
        self.token: str | None = None

    def add(self, name: str, role: str = "control") -> None:
        self.ports[name] = reserve_port()
        own = ("--state-directory", str(self.directory / name), "--role", role)
        self.spawn(name, "cloud", "--log-json", "--listen-port", str(self.ports[name]), *own)

    def through(self, name: str) -> None:
        """Send the commands that follow to one replica."""
        self.url = f"https://localhost:{self.ports[name]}"

    def start_broker(self, name: str) -> None:
        """Start the broker, whose sidecar fetches the access rights from one replica."""
        self.through(name)
        self.port = self.ports[name]
        wait_until(self._answers, "the API")
        self._start_with_sidecar(self.directory / "broker")

    def api(self, name: str) -> ControlClient:
        pem = (self.secret / "authority.crt").read_text()
        url = f"https://localhost:{self.ports[name]}"
        return ControlClient(url, token=self.token, authority_pem=pem)

    def get(self, name: str, path: str) -> Any:
        with self.api(name) as api:
            return api.get(path)

    def post(self, name: str, path: str, body: Any = None) -> Any:
        with self.api(name) as api:
            return api.post(path, body)

    def is_well(self, name: str) -> bool:
        with suppress(ControlError), self.api(name) as api:
            ready = api.ready()
            return ready["is_ready"] and not ready["broker"]
        return False

    def log_in(self, name: str) -> None:
        credentials = {"name": "anna", "password": PASSWORD}
        with self.api(name) as api:
            first = (self.secret / "bootstrap-token").read_text()
            api.post("/bootstrap", credentials | {"token": first})
            api.post("/sessions", credentials)
            body = {"label": "test", "scopes": api.get("/me")["rights"], "days": 1}
            self.token = api.post("/tokens", body)["secret"]

    def leads(self, name: str) -> bool:
        with suppress(ControlError):
            shown = self.get(name, "/settings")
            return [r["name"] for r in shown["replicas"] if r["is_leader"]] == [shown["replica"]]
        return False

    def child(self, name: str) -> int:
        """Return the process id of a replica's control plane."""
        lines = [line for line in self.logs(name).splitlines() if "process_started" in line]
        return int(json.loads(lines[-1])["pid"])
