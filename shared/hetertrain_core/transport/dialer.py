"""Opens connections to a broker, directly or through an HTTP proxy, and times their handshakes.

The direct way comes first, because many machines have ``HTTPS_PROXY`` only for the web. Whichever
way has worked comes first the next time. All deadlines allow for a round trip of ten seconds.
"""

import socket
import threading
import time
from collections.abc import Callable
from functools import partial
from math import inf

from hetertrain_core.base.errors import LinkError
from hetertrain_core.transport.endpoint import Endpoint
from hetertrain_core.transport.http.http_proxy import open_tunnel, proxy_for
from hetertrain_core.transport.link_error import link_error

TCP_SECONDS = 15.0
HANDSHAKE_SECONDS = 30.0
"""For each of tunnel, TLS and WebSocket. TLS 1.2 takes two round trips."""
ROUND_TRIPS = 8
"""After a handshake, so many cover CONNECT, SUBSCRIBE, the guard's wait and the next handshake."""

Open = Callable[[], socket.socket]


class Dialer:
    """Serves one link's connections, one after the other. Any thread may read its attributes."""

    def __init__(self) -> None:
        self.uses_proxy = False
        """Whether the last connection went through the proxy."""
        self.round_trip_seconds = 0.0
        """An upper estimate: the longest step of the last handshake."""
        self.connected_at = inf
        """When the last handshake was complete, in monotonic seconds."""
        self._answered_at = self._step_at = self._awaited_until = -inf
        self._abandoned: set[tuple[str, int]] = set()
        """Where the last attempt was stopped before its end. The next one there is awaited, or a
        vehicle that keeps changing cells might never finish any."""

    def is_under_way(self, now: float) -> bool:
        """Tell whether the link is so slow that the present attempt deserves more time."""
        answers_by = self._answered_at + ROUND_TRIPS * self.round_trip_seconds
        return now < max(answers_by, self._awaited_until)

    def hang_up(self) -> None:
        """Note that the connection has failed or ended."""
        self._answered_at = self._awaited_until = -inf

    def connect[T](
        self,
        endpoint: Endpoint,
        shake_hands: Callable[[Open], T],
        stopping: threading.Event | None = None,
    ) -> T:
        """Return what ``shake_hands`` makes of a socket, which it opens with its argument.

        Raises:
            LinkError: that failed on every way, or ``stopping`` was set.
        """
        may_proxy = endpoint.checks_host and not endpoint.is_local
        proxy = proxy_for(endpoint.host, endpoint.port) if may_proxy else None
        ways = [None] if proxy is None else [proxy, None] if self.uses_proxy else [None, proxy]
        errors: dict[str | None, LinkError] = {}
        if (address := (endpoint.host, endpoint.port)) in self._abandoned:
            self._abandoned.discard(address)
            self._awaited_until = time.monotonic() + len(ways) * (TCP_SECONDS + HANDSHAKE_SECONDS)
        for way in ways:
            try:
                result = shake_hands(partial(self._open, endpoint, way, stopping))
            except (LinkError, OSError, ValueError) as error:
                errors[way] = link_error(error, endpoint)
                if is_stopped := stopping is not None and stopping.is_set():
                    self._abandoned.add(address)
                if is_stopped or errors[way].is_refusal or proxy is None:
                    raise errors[way] from None
            else:
                self.uses_proxy, self.connected_at = way is not None, self._note_answer()
                self._awaited_until = -inf
                return result
        raise _combined(errors[None], errors[proxy])

    def _open(
        self, endpoint: Endpoint, proxy: str | None, stopping: threading.Event | None
    ) -> socket.socket:
        self._step_at = began = time.monotonic()
        if proxy is None:
            raw = socket.create_connection((endpoint.host, endpoint.port), TCP_SECONDS)
        else:
            raw = open_tunnel(proxy, endpoint.host, endpoint.port, HANDSHAKE_SECONDS)
        if stopping is not None and stopping.is_set():  # The link may be forbidden by now.
            raw.close()
            raise ConnectionAbortedError("stopped")
        raw.settimeout(HANDSHAKE_SECONDS)
        if not self.is_under_way(began):
            self.round_trip_seconds = 0.0
        self._note_answer()
        return raw

    def _note_answer(self) -> float:
        now = time.monotonic()
        seconds = min(now - self._step_at, TCP_SECONDS)
        self.round_trip_seconds = max(self.round_trip_seconds, seconds)
        self._answered_at = self._step_at = now
        return now


def _combined(direct: LinkError, proxied: LinkError) -> LinkError:
    """Name both failures, with the layer and advice of the way that got further."""
    further = direct if proxied.layer == "tcp" and direct.layer not in ("dns", "tcp") else proxied
    reason = f"{proxied.reason}; without the proxy: {direct.reason}"
    return LinkError(further.layer, reason, further.advice)
