"""A RabbitMQ of our own: one node with the shipped configuration, and everything on loopback."""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.programs import from_conda_forge
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

_FRUGAL = "+S 1:1 +SDcpu 1:1 +SDio 2 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false"
_LOOPBACK = "-kernel inet_dist_use_interface {127,0,0,1}"


class RabbitMq:
    """One broker; ``directory`` has its certificates and ``rabbitmq-definitions.json``."""

    def __init__(self, directory: Path) -> None:
        """Reserve its ports. It will close a connection at a refusal, as it does by default."""
        self._bin = from_conda_forge("rabbitmq-server")
        self._sbin = self._bin.parent / "lib" / "rabbitmq" / "sbin"
        self.host, self.port, self.directory = "127.0.0.1", reserve_port(), directory
        text = (ROOT / "broker_cfg" / "rabbitmq.conf").read_text()
        text = text.replace("/etc/rabbitmq/hetertrain", str(directory))
        text = text.replace("= 8883", f"= {self.host}:{self.port}")
        text = text.replace("on_unauthorized = false", "on_unauthorized = true")
        (directory / "rabbitmq.conf").write_text(text)
        (directory / "enabled_plugins").write_text("[rabbitmq_mqtt].\n")
        cookie = directory / ".erlang.cookie"
        cookie.touch(0o600)
        cookie.write_text(secrets.token_hex(16))
        self._mapper_port = reserve_port()
        self._environment = os.environ | {
            "PATH": f"{self._bin}:{os.environ['PATH']}",
            "HOME": str(directory),
            "ERL_EPMD_ADDRESS": self.host,
            "ERL_EPMD_PORT": str(self._mapper_port),
            "ERL_CRASH_DUMP": str(directory / "crash.dump"),
            "RABBITMQ_NODENAME": "rabbit@localhost",
            "RABBITMQ_DIST_PORT": str(reserve_port()),
            "RABBITMQ_CONF_ENV_FILE": str(directory / "rabbitmq-env.conf"),
            "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq.conf"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(directory / "advanced.config"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "enabled_plugins"),
            "RABBITMQ_MNESIA_BASE": str(directory / "data"),
            "RABBITMQ_LOG_BASE": str(directory),
            "RABBITMQ_LOGS": "-",
            "ERL_FLAGS": f"{_FRUGAL} {_LOOPBACK}",  # Also for the helper nodes that it starts.
        }
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        """Start it, and return when it listens."""
        self._spawn(self._bin / "epmd", self._mapper_port)
        self._spawn(self._sbin / "rabbitmq-server", self.port)

    def control(self, *arguments: str) -> str:
        """Run ``rabbitmqctl``; return what it printed."""
        port = str(reserve_port())
        ports = {"RABBITMQ_CTL_DIST_PORT_MIN": port, "RABBITMQ_CTL_DIST_PORT_MAX": port}
        done = subprocess.run(
            [self._sbin / "rabbitmqctl", *arguments],
            env=self._environment | ports,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def log(self) -> str:
        """Return what it has logged."""
        return (self.directory / "rabbitmq.log").read_text()

    def stop(self) -> None:
        """End it, and its port mapper."""
        while self._processes:
            process = self._processes.pop()
            process.terminate()
            process.wait(WAIT_SECONDS)

    def _spawn(self, program: Path, port: int) -> None:
        with (self.directory / "rabbitmq.log").open("ab") as log:
            process = subprocess.Popen(
                [program], env=self._environment, cwd=self.directory, stdout=log, stderr=log
            )
        self._processes.append(process)

        def listens() -> bool:
            assert process.poll() is None, self.log()
            with socket.socket() as probe:
                return probe.connect_ex((self.host, port)) == 0

        wait_until(listens, program.name)
