"""Ends the sessions that a Mosquitto 2.0 keeps for offline clients, so that it can reload safely.

A reload disconnects such a client a second time, which enters its session into the expiry list
twice. Once the session is resumed or expires, the second entry points to freed memory.

Our clients leave no session, but those of versions up to 0.5.0 do. The broker has no command that
lists or ends sessions, so its log is followed, and a session is ended by a clean start under its
client id. The log does not show whether a client asked for a session, but it shows the keep-alive.
"""

from __future__ import annotations

import re
import socket
import ssl
import threading
import time

from hetertrain.transport.endpoint import (
    KEEPALIVE_SECONDS,
    QUIET_KEEPALIVE_SECONDS,
    Endpoint,
    tls_context,
)

KEPT_SECONDS = 3600 + 60
"""The broker's ``persistent_client_expiration``, and a margin."""
_CONNECTED = re.compile(r"New client connected from \S+ as (.+) \(p\d, c\d, k(\d+)(?:, u'.*')?\)\.")
_LEFT = re.compile(
    r"Client (.+?) (?:(?:been )?disconnected|closed its connection|has exceeded timeout)"
    r"|Bad socket read/write on client (.+?): "
)
_WITHOUT_SESSION = KEEPALIVE_SECONDS, QUIET_KEEPALIVE_SECONDS
_DISCONNECT = b"\xe0\0"


class OfflineSessions:
    """The sessions of one broker process. One thread passes on its log, and another ends them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._online: dict[str, bool] = {}
        """By client id, whether the client may leave a session behind."""
        self._left_at: dict[str, float] = {}
        """By client id, the monotonic time since which a session may be offline; oldest first."""
        self._is_reloading = False
        self.is_corrupt = False
        """A reload has met an offline session, so the broker must not go on."""

    def hear(self, line: str, now: float) -> None:
        """Take a line of the broker's log, which must include its notices."""
        with self._lock:
            if line.startswith(("Reloading config", "New connection")):
                self._is_reloading = line.startswith("Reloading")
            elif found := _CONNECTED.fullmatch(line):
                self._online[found[1]] = int(found[2]) not in _WITHOUT_SESSION
                self._left_at.pop(found[1], None)
            elif found := _LEFT.match(line):
                client_id = found[1] or found[2]
                if client_id not in self._online:
                    self.is_corrupt |= self._is_reloading and line.endswith(" disconnected.")
                elif self._online.pop(client_id):
                    self._left_at[client_id] = now
            while (oldest := self._oldest()) and now > self._left_at[oldest] + KEPT_SECONDS:
                del self._left_at[oldest]

    def _oldest(self) -> str:
        return next(iter(self._left_at), "")

    def end(self, endpoint: Endpoint, seconds: float) -> None:
        """End all offline sessions within ``seconds``, with the credential of ``endpoint``.

        Raises:
            OSError: the time is up, or the broker cannot be reached or refuses the credential.
        """
        deadline, context = time.monotonic() + seconds, tls_context(endpoint)
        assert context is not None, "a managed broker has TLS"
        while self._left_at:
            if (left := deadline - time.monotonic()) <= 0:
                raise TimeoutError(f"{len(self._left_at)} sessions remain after {seconds:g} s")
            with (
                socket.create_connection((endpoint.host, endpoint.port), left) as plain,
                context.wrap_socket(plain, server_hostname=endpoint.host) as link,
            ):
                link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._end_oldest(link)

    def _end_oldest(self, link: ssl.SSLSocket) -> None:
        # The client is chosen only after the handshake: if it has just returned, it is evicted.
        # paho-mqtt needs the id before it connects.
        with self._lock:
            if not (client_id := self._oldest()):
                return
            del self._left_at[client_id]
        link.sendall(_clean_start(client_id))
        if link.recv(4) != b"\x20\2\0\0":
            raise ConnectionRefusedError("the broker did not accept the connection")
        link.sendall(_DISCONNECT)


def _clean_start(client_id: str) -> bytes:
    """Return a CONNECT of MQTT 3.1.1 with a clean session, which ends with its connection."""
    name = client_id.encode()
    body = b"\0\4MQTT\4\2" + KEEPALIVE_SECONDS.to_bytes(2) + len(name).to_bytes(2) + name
    high, low = divmod(len(body), 128)  # The log cuts its lines long before a third byte is due.
    return bytes((0x10, low | 128, high) if high else (0x10, low)) + body
