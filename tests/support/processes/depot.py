"""A cloud with a depot, whose uplink a test can cut, as real processes."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any

from tests.support.processes.data_centre import Centre
from tests.support.servers.ports import reserve_port
from tests.support.servers.relays import Relay
from tests.support.waiting import WAIT_SECONDS

DEPOT, HOST = "depot-1", "127.0.0.2"


class Uplink(Relay):
    """A relay that can be cut."""

    def __init__(self, target: int) -> None:
        super().__init__(target)
        self.is_up, self.clients = True, list[socket.socket]()

    def cut(self) -> None:
        self.is_up = False
        for client in self.clients:
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def _admits(self, client: socket.socket) -> bool:
        if is_up := self.is_up:
            self.clients.append(client)
        return is_up


@dataclass
class WithDepot(Centre):
    """The depot reaches the API and the cloud's broker only through relays."""

    broker: str = "managed"

    def start(self, broker_age_days: int = 0) -> None:
        super().start(broker_age_days)
        self._relays, self.depot_port = ExitStack(), reserve_port()
        self.https = self._relays.enter_context(Uplink(self.port))
        self.mqtt = self._relays.enter_context(Uplink(self.broker_port))
        token = self.run("enrolment-token", "create", "--role", "gateway", "--shard-host", HOST)
        (self.directory / "depot-token").write_text(token)

    def depot(self) -> None:
        self.spawn(
            *(DEPOT, "shard", "--depot", "--node", DEPOT, "--log-json"),
            *("--control-url", f"https://localhost:{self.https.port}"),
            *("--claim-file", str(self.directory / "depot-token")),
            *("--state-directory", str(self.directory / "volumes")),
            *("--advertised-host", HOST, "--listen-host", HOST),
            *("--listen-port", str(self.depot_port), "--broker-port", str(self.mqtt.port)),
        )

    def car(self, name: str) -> None:
        settings = str(self.directory / name / "hetertrain.toml")
        depot = f"{DEPOT}={HOST}:{self.depot_port}"
        logs = ("--log-json", "--log-level", "debug")
        self.spawn(name, "vehicle", "--config", settings, "--depot", depot, *logs)

    def end(self, name: str, *, kill: bool = False) -> int:
        process = self.processes.pop(name)
        process.kill() if kill else process.terminate()
        return process.wait(WAIT_SECONDS)

    def disconnect(self) -> None:
        self.https.cut()
        self.mqtt.cut()

    def reconnect(self) -> None:
        self.https.is_up = self.mqtt.is_up = True

    def shown(self) -> dict[str, Any]:
        return next(iter(self.json("shard", "list")), {})

    def stop(self) -> dict[str, int]:
        try:
            return super().stop()
        finally:
            self._relays.close()
