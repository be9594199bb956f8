"""A node's end of the link to its aggregator, as its driver sees it: the ``Uplink`` and its
connection. A vehicle and a gateway have one each; the other end is ``cell``.
"""

from collections import Counter
from collections.abc import Callable
from typing import Protocol

from hetertrain_core.base.errors import TransportError
from hetertrain_core.base.logging import Logger
from hetertrain_core.link.held_orders import HeldOrders, Numbered, returned
from hetertrain_core.link.uplink.uplink import Heard, Uplink, UplinkReady
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import FrameRefused, Outgoing
from hetertrain_core.protocol.messages import JobOrder
from hetertrain_core.storage.store import Store
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.link_error import RIGHTS_ADVICE


class Channel(Protocol):
    """What an aggregator or a relay needs of a connection."""

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        """Queue frames; never blocks."""

    def resubscribe(self, subscriptions: tuple[str, ...]) -> None:
        """Subscribe to these topics and no others, before anything that is published next."""


class Link(Channel, Protocol):
    """What a node needs of a connection; ``transport.mqtt`` has the real one, the simulator
    another.
    """

    @property
    def bytes_up(self) -> int:
        """Bytes that left this end."""

    @property
    def bytes_down(self) -> int:
        """Bytes that reached this end."""


class Upstream:
    """One node's link to its aggregator; the thread that owns the driver owns it too."""

    def __init__(
        self,
        uplink: Uplink,
        link: Link,
        on_event: Callable[[Heard, float], None],
        log: Logger,
        store: Store | None = None,
    ) -> None:
        """With a ``store``, old orders are refused after a restart too."""
        self._held = None if store is None else HeldOrders(store, uplink)
        self.uplink = uplink
        self.link = link
        self.refused: Counter[str] = Counter()
        self.wakes_at = 0.0
        self._on_event = on_event
        self._log = log

    def take(self, event: mqtt.Event, now: float) -> None:
        """Take what happened on the connection.

        Raises:
            TransportError: the connection ended for good.
        """
        uplink = self.uplink
        match event:
            case mqtt.Connected(packet_bytes_max):
                self._log.info("connected", cell=uplink.state.cell)
                self.apply(uplink.connected(now, packet_bytes_max), now)
            case mqtt.Disconnected(reason, is_final):
                self._log.warning("disconnected", **event.logged())
                if is_final:
                    raise TransportError(reason)
                self.apply(uplink.disconnected(now), now)
            case mqtt.Received(topic, is_retained=True) if topics.recipient_of(topic):
                pass  # Nothing of ours is retained there, and a forgery would outlast its sender.
            case mqtt.Received(topic, frame):
                self._receive(topic, frame, now)
            case mqtt.Delivered(token):
                self.apply(uplink.delivered(token, now), now)
            case mqtt.Denied(what, reason, token):
                advice = {} if event.is_fault else {"advice": RIGHTS_ADVICE}
                self._log.error(event.log_event, what=what, reason=reason, **advice)
                self.apply(uplink.denied(token, now, what), now)

    def move_to(self, store: Store) -> None:
        """Keep the orders in a store that was opened again after a failure."""
        if self._held is not None:
            self._held.move_to(store)

    def recall_order(self, now: float) -> None:
        """Follow the job order of an earlier life, until the broker has a newer one."""
        if self._held is not None and (order := self._held.job_order()) is not None:
            self._on_event(order, now)

    def _receive(self, topic: str, frame: bytes, now: float) -> None:
        if self._held is not None and (held := self._held.screen(frame)) is not None:
            self.refuse_older(held)
            if not isinstance(held, JobOrder):
                return
            frame = pack(held)  # A node that has no order would train, and without the job's rules.
        self.apply(self.uplink.received(topic, frame, now), now)

    def refuse_older(self, held: Numbered) -> None:
        """Count an order that is older than the ``held`` one, and show that one to the cloud."""
        self.refused["age"] += 1
        detail = f"the node already holds {type(held).__name__} {held.number}"
        self._log.warning("frame_refused", reason="age", detail=detail)
        self.link.publish(returned(self.uplink.state.node, held))

    def apply(self, ready: UplinkReady, now: float) -> None:
        """Do what the uplink asks for, and tell the driver what happened."""
        if ready.resubscribes:
            self.link.resubscribe(self.uplink.subscriptions)
        self.link.publish(ready.send)
        self.wakes_at = ready.wake_at
        for event in ready.events:
            if isinstance(event, FrameRefused):
                self.refused[event.reason] += 1
                self._log.warning("frame_refused", reason=event.reason, detail=event.detail)
            else:
                self._on_event(event, now)
