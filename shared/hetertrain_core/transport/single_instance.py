"""Is another process at work under our client id? It is asked before the connection is made.

A broker lets one connection have a client id, and ends the older one: so a process that was paused
and replaced finds a dead connection. No broker refuses the second. So a process that is
about to connect listens first, on a connection of its own, for signs of life of the other.
"""

import queue
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from hetertrain_core.base.errors import LinkError
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.dialer import Dialer
from hetertrain_core.transport.link_error import RIGHTS_ADVICE

CONNECT_SECONDS = 180.0
"""Each step before the SUBACK has a shorter deadline of its own, whose error says more."""
SETTLE_SECONDS = 0.3
"""A broker sends what is retained at once; where nothing came in this time, there is nothing."""
POLL_SECONDS = 0.1


@dataclass(slots=True, kw_only=True)
class SingleInstance:
    """Where another process with our client id would show that it lives."""

    endpoint: mqtt.Endpoint | None = None
    """Where to listen; None: at the broker that the connection is about to try."""
    topic: str
    seconds: float
    """How long its next sign of life may take."""
    is_online: Callable[[bytes], bool] | None = None
    """Whether a retained frame is of a process that may live: else there is nothing to wait for.
    None: nothing is retained."""
    probe: str = ""
    """Where an empty message asks for a sign of life; empty: they come by themselves."""
    is_repeated: bool = False
    """Listen before each connection, not only before the first."""
    _is_granted: bool = field(default=False, init=False)

    def has_owner(self, endpoint: mqtt.Endpoint, dialer: Dialer, stopping: threading.Event) -> bool:
        """Listen, until ``stopping``; return whether another process shows signs of life.

        Raises:
            LinkError: the broker cannot be reached, or does not let us listen.
        """
        if self._is_granted and not self.is_repeated:
            return False
        events: queue.SimpleQueue[mqtt.Event] = queue.SimpleQueue()
        endpoint = self.endpoint or endpoint
        client_id = f"{endpoint.client_id}-claim-{secrets.token_hex(4)}"
        endpoint = replace(endpoint, client_id=client_id)
        listener = mqtt.Connection(endpoint, (self.topic,), events.put)
        listener.dialer = dialer
        listener.start()
        try:
            is_owned = self._hears(listener, events, stopping)
        finally:
            listener.stop()
        self._is_granted = not is_owned
        return is_owned

    def _is_sign(self, frame: bytes) -> bool:
        """Tell a sign of life from a last will, or from an empty message of a doctor."""
        return self.is_online is None or self.is_online(frame)

    def _hears(
        self,
        listener: mqtt.Connection,
        events: queue.SimpleQueue[mqtt.Event],
        stopping: threading.Event,
    ) -> bool:
        began = time.monotonic()
        ends_at, is_connected = began + CONNECT_SECONDS, False
        probes = (Outgoing(self.probe, b""),) if self.probe else ()
        while not stopping.is_set() and (left := ends_at - time.monotonic()) > 0:
            try:
                event = events.get(timeout=min(POLL_SECONDS, left))
            except queue.Empty:
                continue
            match event:
                case mqtt.Connected():
                    is_connected, began = True, time.monotonic()
                    # Where nothing retained will come, silence says nothing: ask, and wait.
                    is_blind = not listener.dialect.retains_under_wildcards
                    is_short = self.is_online is not None and not is_blind
                    seconds = min(SETTLE_SECONDS, self.seconds) if is_short else self.seconds
                    ends_at = began + seconds
                    listener.publish(probes if is_blind else ())
                case mqtt.Received(frame=frame, is_retained=is_retained) if self._is_sign(frame):
                    if not is_retained:
                        return True
                    ends_at = began + max(self.seconds, 3 * listener.dialer.round_trip_seconds)
                    listener.publish(probes)
                case mqtt.Denied(what, reason, is_fault=False):
                    reason = f"{what} must be readable to detect a second process: {reason}"
                    raise LinkError("acl", reason, RIGHTS_ADVICE, is_refusal=True)
                case mqtt.Disconnected(reason, error=error):
                    raise error or LinkError("tcp", reason, "")
        if not is_connected and not stopping.is_set():
            raise LinkError("mqtt", "the broker did not answer", "look at the broker's log")
        return False
