"""``/healthz`` and ``/readyz`` over plain HTTP, for a supervisor that runs no control plane."""

from __future__ import annotations

import json
import socket
import threading
import time
from concurrent.futures import wait
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from hetertrain.errors import SettingsError
from hetertrain_cloud.control.database import Database
from hetertrain_cloud.control.readiness import DatabaseProbe

STALL_SECONDS = 120.0
"""The supervisor counts as hung after this; ending one aggregator may take it 30 s."""


class ProbeServer(ThreadingHTTPServer):
    """Serves from ``start`` to ``stop``."""

    def __init__(self, host: str, port: int, database: Database) -> None:
        """Listen.

        Raises:
            SettingsError: the address cannot be used.
        """
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            super().__init__((host, port), _Handler)
        except OSError as error:
            text = f"cannot serve probes on {host}:{port} (see listen_host and listen_port)"
            raise SettingsError(f"{text}: {error}") from error
        self._probe = DatabaseProbe(database)
        self._progress_at = time.monotonic()

    def server_bind(self) -> None:
        """Bind without the base class's reverse lookup, which waits where there is no DNS."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)
        self.server_address = self.socket.getsockname()

    def start(self) -> None:
        """Serve on a thread."""
        threading.Thread(target=self.serve_forever, name="probes", daemon=True).start()

    def stop(self) -> None:
        """End what ``start`` began."""
        self.shutdown()
        self.server_close()

    def note_progress(self) -> None:
        """Say that the supervisor does not hang."""
        self._progress_at = time.monotonic()

    def answer(self, path: str) -> tuple[int, dict[str, object]]:
        """Return the status and the JSON for a path."""
        if path == "/healthz":
            is_well = time.monotonic() - self._progress_at < STALL_SECONDS
            return (200, {"status": "ok"}) if is_well else (503, {"status": "stalled"})
        if path == "/readyz":
            wait([self._probe.check()], self._probe.wait_seconds)
            error = self._probe.verdict()
            return 503 if error else 200, {"is_ready": not error, "database": error}
        return 404, {"detail": "only /healthz and /readyz are served by role aggregators"}


class _Handler(BaseHTTPRequestHandler):
    server: ProbeServer
    timeout = 5

    def do_GET(self) -> None:
        status, answer = self.server.answer(self.path)
        body = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Log nothing: probes come every few seconds."""
