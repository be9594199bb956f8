"""Thousands of connections in one thread, for load tests.

Each is a ``mqtt.Connection`` that is never started: its subscriptions, window and backoff are the
agent's, and the multiplexer does the waiting. The MQTT library connects with blocking calls, so a
small pool of threads makes the TLS handshakes.
"""

from __future__ import annotations

import heapq
import selectors
import ssl
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import count
from typing import Any

from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.endpoint import Endpoint, tls_context

HANDSHAKES_MAX = 32
"""Under way at a time."""
CONNECTING_SECONDS = 0.02
"""How long a finished handshake may wait to be noticed."""
KEEP_ALIVE_SECONDS = 3.0
"""How often each connection looks whether a ping is due."""


class Session(mqtt.Connection):
    """One connection of a multiplexer; only its thread may use it."""

    def __init__(
        self,
        owner: Multiplexer,
        endpoint: Endpoint,
        subscriptions: tuple[str, ...],
        on_event: Callable[[mqtt.Event], None],
        will: Outgoing | None = None,
    ) -> None:
        """Prepare it; ``Multiplexer.connect`` starts it. ``on_event`` may publish."""
        super().__init__(
            endpoint, subscriptions, lambda event: owner.events.append((on_event, event)), will
        )
        for end in (self._wake_read, self._wake_write):
            end.close()  # They would triple the open files.
        self._owner = owner
        self._context = tls_context(endpoint)
        self._registered: selectors.SelectorKey | None = None

    def _tls_context(self) -> ssl.SSLContext | None:
        return self._context

    def _wake(self) -> None:
        self._owner.unsettled.add(self)

    def begin(self) -> bool:
        """Make the connection, in any thread; return whether that worked."""
        return self._connect()

    def serve(self, mask: int) -> None:
        """Read and write what the socket is ready for."""
        if mask & selectors.EVENT_READ:
            self._client.loop_read()
            # TLS may hold back what it has decrypted, of which the selector knows nothing.
            while getattr(self._client.socket(), "pending", lambda: 0)():
                self._client.loop_read()
        if mask & selectors.EVENT_WRITE and self._client.socket() is not None:
            self._client.loop_write()

    def keep_alive(self) -> None:
        """Ping, or notice that the broker is silent."""
        self._client.loop_misc()

    def settle(self, selector: selectors.BaseSelector) -> float | None:
        """Send what is queued, and have the selector watch the socket. If there is none any more,
        return when to connect again (monotonic seconds; infinite: never).
        """
        if self._client.socket() is not None:
            self._hand_over()
        raw: Any = self._client.socket()
        if raw is None:
            if self._registered is not None:
                selector.unregister(self._registered.fd)
            self._registered = None
            again_at = self._note_break()
            return float("inf") if self._is_taken_over else again_at
        mask = selectors.EVENT_READ | (selectors.EVENT_WRITE if self._client.want_write() else 0)
        if self._registered is None:
            self._registered = selector.register(raw.fileno(), mask, self)
        elif self._registered.events != mask:
            self._registered = selector.modify(self._registered.fd, mask, self)
        return None


class Multiplexer:
    """Drives sessions for as long as its owner calls ``poll``. They end with the process."""

    def __init__(self) -> None:
        self.events: deque[tuple[Callable[[mqtt.Event], None], mqtt.Event]] = deque()
        self.unsettled: set[Session] = set()
        """Sessions that have something to send."""
        self._selector = selectors.DefaultSelector()
        self._pool = ThreadPoolExecutor(HANDSHAKES_MAX, "handshake")
        self._connecting: dict[Session, Future[bool]] = {}
        self._open: set[Session] = set()
        self._waiting: list[tuple[float, int, Session]] = []
        self._order = count()
        self._keep_alive_at = 0.0

    def connect(self, session: Session, at: float = 0.0) -> None:
        """Connect a session at a monotonic time, and again after each break."""
        heapq.heappush(self._waiting, (at, next(self._order), session))

    def poll(self, seconds: float) -> None:
        """Wait at most so long for the network, and pass on what has happened."""
        self._settle_all()
        self._handshake()
        seconds = min(seconds, CONNECTING_SECONDS) if self._connecting else seconds
        for key, mask in self._selector.select(0.0 if self.events else seconds):
            key.data.serve(mask)
            self._settle(key.data)
        if time.monotonic() >= self._keep_alive_at:
            self._keep_alive_at = time.monotonic() + KEEP_ALIVE_SECONDS
            for session in self._open:
                session.keep_alive()
            self.unsettled |= self._open
        while self.events:
            on_event, event = self.events.popleft()
            on_event(event)
        self._settle_all()

    def _handshake(self) -> None:
        for session, done in list(self._connecting.items()):
            if done.done():
                done.result()
                del self._connecting[session]
                self._open.add(session)
                self._settle(session)
        now, waiting = time.monotonic(), self._waiting
        while waiting and waiting[0][0] <= now and len(self._connecting) < HANDSHAKES_MAX:
            *_, session = heapq.heappop(waiting)
            self._connecting[session] = self._pool.submit(session.begin)

    def _settle_all(self) -> None:
        unsettled, self.unsettled = self.unsettled, set()
        for session in unsettled & self._open:
            self._settle(session)

    def _settle(self, session: Session) -> None:
        if (again_at := session.settle(self._selector)) is not None:
            self._open.discard(session)
            self.connect(session, again_at)
