"""A Mosquitto of our own: a real process, that can be killed and started again."""

from __future__ import annotations

import signal
import socket
import subprocess
import threading
from pathlib import Path

from tests.support.programs import need_mosquitto
from tests.support.servers.ports import reserve_port
from tests.support.waiting import WAIT_SECONDS, wait_until

_OPEN = """
allow_anonymous true
max_queued_messages 0
persistence true
persistence_location {directory}/
autosave_interval 1
"""
"""For tests of loss, not of access."""
_DATABASE = "mosquitto.db"


class Mosquitto:
    """One broker on loopback, with its files in ``directory``."""

    def __init__(self, directory: Path, configuration: str = _OPEN) -> None:
        """Reserve a port; ``configuration`` may name ``{directory}``, and has no listener."""
        program = need_mosquitto()
        self.port = reserve_port()
        self.host = "127.0.0.1"
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        # As root it would become user mosquitto, who cannot read a test's files.
        text = f"listener {self.port} 127.0.0.1\nuser root\n" + configuration
        file = directory / "mosquitto.conf"
        file.write_text(text.replace("{directory}", str(directory)))
        self.command = [program, "-c", str(file)]
        self._process: subprocess.Popen[bytes] | None = None
        self._lock, self._is_wanted = threading.Lock(), False

    def start(self) -> None:
        """Start it, and return when it listens."""
        self._process = subprocess.Popen(self.command, stderr=subprocess.DEVNULL)
        wait_until(self._is_open, "the broker")

    def restart_after_crashes(self) -> None:
        """Act as the service manager of docs/how-to/brokers.md, until ``stop`` or ``kill``.

        Mosquitto 2.0 can crash after a reload of its access rights.
        """

        def supervise() -> None:
            while -self._process.wait() in (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS):
                with self._lock:
                    if not self._is_wanted:
                        return
                    self._process = subprocess.Popen(self.command, stderr=subprocess.DEVNULL)

        self._is_wanted = True
        threading.Thread(target=supervise, daemon=True).start()

    def kill(self, *, loses_database: bool = False) -> None:
        """Kill it outright; what it knew is that of its last autosave, or lost."""
        assert self._process is not None, "it was started"
        with self._lock:
            self._is_wanted = False
            self._process.kill()
        self._process.wait(WAIT_SECONDS)
        if loses_database:
            (self.directory / _DATABASE).unlink(missing_ok=True)

    def stop(self) -> None:
        """End it."""
        if self._process is not None:
            with self._lock:
                self._is_wanted = False
                self._process.terminate()
            self._process.wait(WAIT_SECONDS)

    def _is_open(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((self.host, self.port)) == 0
