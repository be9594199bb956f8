"""A vehicle's link as its driver sees it: one connection at a time, closed while nothing may cross
it, and replaced when the vehicle has moved to another cell.

A job's rule may forbid the link by mistake, and the link is the only way by which a better rule can
come. So where nothing else is against it, a closed link *listens* now and then: for a short time it
hears the job's orders and what is meant for this node alone, and sends nothing.
"""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass

from hetertrain_core.link.uplink.received import ReceivedBytes
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.dialer import Dialer

LOOK_SECONDS = 3600.0
"""How often a closed link listens, about."""
LISTEN_SECONDS = 30.0
"""Enough for most links to connect, and extended for the others. A retained order comes at once."""
RETURN_SECONDS = 60.0
"""Over which time a fleet comes back after a rest where no aggregator has said yet how large it is,
as after a start at the wrong time of day.
"""
MOMENT_SECONDS = 10.0
"""A rest no longer than this is no window that opens for many: a start before the first signal is
heard, or a network that is lost and found.
"""


@dataclass(frozen=True, slots=True)
class Linked:
    """What happened on the connection that was made as number ``life``."""

    life: int
    event: mqtt.Event


class VehicleLink:
    """The agent's thread owns it; ``build`` makes a connection to the cell's broker of the time,
    one that only listens or a whole one.
    """

    def __init__(
        self,
        build: Callable[[Callable[[mqtt.Event], None], bool], mqtt.Connection],
        put: Callable[[Linked], None],
    ) -> None:
        self._build = build
        self._put = put
        self._connection: mqtt.Connection | None = None
        self._dialer = Dialer()
        self._life = 0
        self._bytes_up = self._bytes_down = 0
        """Of the connections that are closed."""
        self.received = ReceivedBytes()
        """The causes of ``bytes_down``."""
        self.listens = False
        """There is a connection that only listens."""
        self._listens_until = 0.0
        self._look_at: float | None = None
        """When to listen next; None: not known before the link is closed."""
        self._return_seconds = RETURN_SECONDS
        self._open_at: float | None = -math.inf
        """When the link opens that may be used again; None: it may not."""
        self._rests_since = 0.0
        self.more_subscriptions: tuple[str, ...] = ()
        """What the agent listens to besides its driver; in force from the next ``resubscribe``."""

    @property
    def is_open(self) -> bool:
        """Whether there is a connection for all that may cross it, or one is tried."""
        return self._connection is not None and not self.listens

    @property
    def bytes_up(self) -> int:
        """Bytes that left the vehicle since the agent's start."""
        return self._bytes_up + (self._connection.bytes_up if self._connection else 0)

    @property
    def bytes_down(self) -> int:
        """Bytes that reached it."""
        return self._bytes_down + (self._connection.bytes_down if self._connection else 0)

    def is_connecting(self, now: float) -> bool:
        """Tell whether the link is so slow that the attempt to connect deserves more time."""
        return self._connection is not None and self._dialer.is_under_way(now)

    def return_within(self, seconds: float) -> None:
        """Come back at random within this time, after a break and after a rest; 0: no aggregator
        has said yet how long.
        """
        self._return_seconds = seconds or RETURN_SECONDS
        if self._connection is not None:
            self._connection.return_seconds = seconds

    def may_open(self, now: float) -> bool:
        """Tell whether it is time to ``open`` a link that may be used. A window opens for a whole
        fleet at once, so after a rest each vehicle takes its turn.
        """
        if self._open_at is None:
            # A link that listens has had its turn.
            is_at_once = self.listens or now < self._rests_since + MOMENT_SECONDS
            spread = 0.0 if is_at_once else self._return_seconds
            self._open_at = now + random.uniform(0.0, spread)  # noqa: S311  # guards nothing
        return now >= self._open_at

    def open(self) -> None:
        """Connect, and stay so until ``close``."""
        self._stop()
        self._look_at = None
        self._start(listens=False)

    def rest(self, now: float, *, may_listen: bool) -> None:
        """Stay closed; where it may, listen now and then. Call it again and again."""
        if self._open_at is not None:
            self._open_at, self._rests_since = None, now
        if (now >= self._listens_until and not self.is_connecting(now)) or not may_listen:
            self._stop()
        if self._look_at is None:
            self._look_at = now + random.uniform(0.0, LOOK_SECONDS)  # noqa: S311  # guards nothing
        elif now >= self._look_at and not self.listens:
            self._look_at = now + LOOK_SECONDS * random.uniform(0.75, 1.25)  # noqa: S311
            if may_listen:
                self._listens_until = now + LISTEN_SECONDS
                self._start(listens=True)

    def close(self, farewell: Outgoing) -> None:
        """Say goodbye where that is possible, and disconnect."""
        if self._connection is not None:
            self._connection.publish((farewell,))
            self._stop()

    def _start(self, *, listens: bool) -> None:
        assert self._connection is None, "one connection at a time"
        self._life += 1
        life, self.listens = self._life, listens

        def on_event(event: mqtt.Event) -> None:
            if isinstance(event, mqtt.Received):
                self.received.count(event.topic, event.frame)
            self._put(Linked(life, event))

        self._connection = self._build(on_event, listens)
        self._dialer.hang_up()
        self._connection.dialer = self._dialer
        self._connection.start()

    def _stop(self) -> None:
        if self._connection is not None:
            self._connection.stop()
            self._bytes_up, self._bytes_down = self.bytes_up, self.bytes_down
            self._connection, self.listens = None, False

    def hear(self, linked: Linked) -> mqtt.Event | None:
        """Return what happened, unless it was on a connection that is closed. Of one that listens
        only what it heard counts: to its driver the link is closed.
        """
        is_current = self._connection is not None and linked.life == self._life
        matters = not self.listens or isinstance(linked.event, mqtt.Received)
        return linked.event if is_current and matters else None

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        """Queue frames; while the link is closed they are dropped, since senders repeat."""
        if self._connection is not None and not self.listens:
            self._connection.publish(outgoing)

    def resubscribe(self, subscriptions: tuple[str, ...]) -> None:
        """Subscribe to these topics and no others; the next connection does so anyway."""
        if self._connection is not None and not self.listens:
            self._connection.resubscribe((*subscriptions, *self.more_subscriptions))
