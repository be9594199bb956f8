"""``/healthz`` and ``/readyz`` over plain HTTP, for a part that has no API.

It answers one request on each connection, and reads no body. ``http.server`` would look up its own
name in DNS, and has no deadline for a whole head.
"""

import json
import re
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Any

from hetertrain_core.transport.http.http_limits import HEAD_BYTES_MAX, HEAD_SECONDS

STALL_SECONDS = 120.0
"""A main loop counts as hung after this; starting a broker or ending a child takes less."""
_HEAD_END = re.compile(rb"\n\r?\n")


class ProbeServer(ThreadingTCPServer):
    """Serves on threads of its own, from its creation to ``stop``."""

    allow_reuse_address = daemon_threads = True

    def __init__(
        self, host: str, port: int, check: Callable[[], dict[str, Any]] | None = None
    ) -> None:
        """``check`` returns the answer to ``/readyz``, with ``is_ready``; None: the last report is.

        Raises:
            OSError: the address cannot be used.
        """
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), _Handler)
        self._check = check
        self.report({"is_ready": False, "state": "starting"} if check is None else {})
        threading.Thread(target=self.serve_forever, name="probes", daemon=True).start()

    def report(self, status: dict[str, Any]) -> None:
        """Show that the main loop does not hang; ``status`` is added to the answers."""
        self._status, self._reported_at = status, time.monotonic()

    def stop(self) -> None:
        """Stop listening."""
        self.shutdown()
        self.server_close()

    def answer(self, head: bytes) -> tuple[int, dict[str, Any]]:
        """Return the status and the JSON for a request."""
        is_alive, status = time.monotonic() - self._reported_at < STALL_SECONDS, self._status
        match head.split(maxsplit=2)[:2]:
            case [b"GET", b"/healthz"]:
                return 200 if is_alive else 503, status | {
                    "status": "ok" if is_alive else "stalled"
                }
            case [b"GET", b"/readyz"]:
                status = status if self._check is None else self._check()
                return 200 if is_alive and status["is_ready"] else 503, status
        return 404, {"detail": "only GET /healthz and GET /readyz are served here"}


class _Handler(BaseRequestHandler):
    server: ProbeServer

    def handle(self) -> None:
        with suppress(OSError):  # The caller is late, or gone.
            if (head := self._read_head()) is None:
                status, answer = 431, {"code": "headers_too_large"}
            else:
                status, answer = self.server.answer(head)
            body = json.dumps(answer)
            lines = (
                f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nconnection: close\r\n"
                f"content-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n"
            )
            self.request.sendall((lines + body).encode())

    def _read_head(self) -> bytes | None:
        """Return None if it is too large. Raises ``OSError`` if it is late or incomplete."""
        head, searched, deadline = b"", 0, time.monotonic() + HEAD_SECONDS
        while not _HEAD_END.search(head, searched):
            if len(head) >= HEAD_BYTES_MAX:
                return None
            if (seconds := deadline - time.monotonic()) <= 0:
                raise TimeoutError
            self.request.settimeout(seconds)
            if not (part := self.request.recv(HEAD_BYTES_MAX - len(head))):
                raise ConnectionError
            head, searched = head + part, max(len(head) - 2, 0)
        return head
