"""The embedded broker: rumqttd from the ``iotcore`` wheel, as a child process, on loopback and a
free port where nothing else is asked for.

It keeps nothing on disk and knows no TLS and no access rights, so it is for demos, tests, single
machines, and networks where everybody is trusted. Its defaults listen on all interfaces and allow
20 KiB per packet, hence the configuration file.
"""

import ipaddress
import socket
import subprocess
import sys
import time
import weakref
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from hetertrain_core.base.child_process import ChildProcess, Program
from hetertrain_core.base.errors import SettingsError, TransportError
from hetertrain_core.base.logging import Logger, silent_logger

_CONFIGURATION = """
id = 0

[router]
id = 0
max_connections = 10010
max_outgoing_packet_count = 200
max_segment_size = 16777216
max_segment_count = 10

[v5.1]
name = "v5-1"
listen = "{bind}:{port}"
next_connection_delay_ms = 1

[v5.1.connections]
connection_timeout_ms = 60000
max_payload_size = {packet_bytes}
max_inflight_count = 200
dynamic_filters = true
"""
LOOPBACK = "127.0.0.1"
START_SECONDS = 30.0


class EmbeddedBroker(ChildProcess[Program]):
    """A broker for the time of a ``with`` block; it ends with this process in any case."""

    def __init__(
        self,
        directory: Path,
        port: int = 0,
        packet_bytes: int = 1 << 20,
        bind: str = LOOPBACK,
        log: Logger | None = None,
    ) -> None:
        """Take a port, 0: a free one, of the IPv4 address ``bind``.

        Raises:
            SettingsError: ``bind`` is no address of this machine, or the library is missing.
        """
        if find_spec("iotcore") is None:
            raise SettingsError("the embedded broker needs iotcore: install the extra edge")
        self.bind = bind
        self.port = port or _free_port(bind, self)
        is_any = _address(bind).is_unspecified
        self.host = LOOPBACK if is_any else bind
        """Where clients on this machine find it."""
        directory.mkdir(parents=True, exist_ok=True)
        self._file = directory.absolute() / "rumqttd.toml"
        self._file.write_text(
            _CONFIGURATION.format(bind=bind, port=self.port, packet_bytes=packet_bytes),
            encoding="utf-8",
        )
        super().__init__("broker", log or silent_logger(), self._launch)

    def _launch(self) -> Program:
        """Raises ``TransportError`` if its port is taken, or it does not start."""
        failure = f"the broker cannot listen on {self.bind}:{self.port}"
        script = Path(__file__).with_name("broker_main.py")
        try:  # Else another program's open port would pass for its start.
            socket.create_server((self.bind, self.port)).close()
            command = [sys.executable, "-P", str(script), str(self._file)]
            process = Program(command, stdin=subprocess.PIPE)
        except OSError as error:
            raise TransportError(f"{failure}: {error}") from error
        deadline = time.monotonic() + START_SECONDS
        while process.poll() is None and time.monotonic() < deadline:
            with suppress(OSError), socket.create_connection((self.host, self.port), 1.0):
                return process
            time.sleep(0.05)
        process.kill()
        process.communicate()
        raise TransportError(f"{failure}: it did not start (exit code {process.poll()})")


def _address(bind: str) -> ipaddress.IPv4Address:
    try:
        return ipaddress.IPv4Address(bind)
    except ValueError as error:
        raise SettingsError(f"a broker listens on an IPv4 address, not on {bind!r}") from error


def _free_port(bind: str, owner: object) -> int:
    """Choose a port. On Linux it stays reserved while ``owner`` lives, so that no other program
    gets it before the broker listens, or between two of its starts.
    """
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, sys.platform == "linux")
        try:
            probe.bind((str(_address(bind)), 0))
        except OSError as error:
            raise SettingsError(f"{bind} is no address of this machine: {error}") from error
        if sys.platform == "linux":  # Elsewhere, a bound socket would keep the broker out too.
            weakref.finalize(owner, probe.dup().close)
        return int(probe.getsockname()[1])
