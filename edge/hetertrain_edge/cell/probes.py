"""A cell's liveness and readiness over HTTP, for whoever restarts it and routes to it."""

from __future__ import annotations

import json
import socket
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from hetertrain.errors import TransportError

STUCK_SECONDS = 120.0
"""A cell whose main loop has not turned for so long is dead; starting its broker takes less."""
REQUEST_SECONDS = 5.0


class Probes(ThreadingHTTPServer):
    """``/healthz`` and ``/readyz``. Neither depends on the control plane once the cell has run."""

    def __init__(self, host: str, port: int) -> None:
        """Listen, and answer from now on.

        Raises:
            TransportError: the port cannot be used.
        """
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.report({"is_ready": False, "state": "starting"})
        try:
            super().__init__((host, port), _Handler)
        except OSError as error:
            raise TransportError(f"no probes on {host}:{port} (--probe-port): {error}") from error
        threading.Thread(target=self.serve_forever, name="probes", daemon=True).start()

    def report(self, status: dict[str, Any]) -> None:
        """Set the answer, which has ``is_ready``, and show that the cell lives."""
        self.status, self.reported_at = status, time.monotonic()


class _Handler(BaseHTTPRequestHandler):
    server: Probes
    timeout = REQUEST_SECONDS

    def do_GET(self) -> None:
        status = self.server.status
        lives = time.monotonic() < self.server.reported_at + STUCK_SECONDS
        is_well = {"/healthz": lives, "/readyz": lives and status["is_ready"]}.get(self.path)
        if is_well is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        body = json.dumps(status).encode()
        self.send_response(HTTPStatus.OK if is_well else HTTPStatus.SERVICE_UNAVAILABLE)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Log nothing: probes come every few seconds."""
