"""Decides which retained messages the control plane publishes again.

A broker under load may acknowledge a retained message without storing it. Connected nodes still
receive it, but a parked vehicle would find the previous one. Agents do not acknowledge orders, so
delivery is inferred from heartbeats, which works with agents of every version.
"""

from collections.abc import Set
from dataclasses import dataclass

from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_core.protocol.messages import Assignment

DELIVERY_SECONDS = 60.0
"""A vehicle that stays connected for this long after a repeat has received it."""
SCAN_SECONDS, REPEATS_PER_SCAN = 2.0, 400
"""Repeats stay far below the rate at which brokers stop storing."""
BROADCAST_PAUSES_SECONDS = (30.0, 300.0, 3000.0)
"""The pauses before the repeats of a message to all nodes, each of which pays for every repeat."""


@dataclass(slots=True)
class _Unconfirmed:
    order: Assignment
    sent_at: float
    is_repeated: bool = False
    """The first publication proves nothing: a vehicle in a tunnel still counts as online."""


class Repeats:
    """The messages that nodes may have missed; the upkeep thread owns it."""

    def __init__(self, live: LiveFleet) -> None:
        self._live = live
        self._assignments: dict[str, _Unconfirmed] = {}
        self._broadcasts: dict[str, tuple[float, tuple[float, ...]]] = {}
        """By topic, the time of the last publication and the pauses that remain."""
        self._scan_at = 0.0
        self._heard = 0
        """The fleet's change at the last scan. Only a heartbeat confirms, or makes a repeat due."""
        self._postponed: list[str] = []
        """The vehicles whose repeats the last scan had no room for."""

    def add_assignment(self, order: Assignment) -> None:
        """Note that a signed assignment was published, which replaces the vehicle's last one."""
        self._assignments[order.node] = _Unconfirmed(order, self._live.clock())

    def note_refused(self, nodes: Set[str]) -> None:
        """Note that the broker has refused these vehicles' assignments, and so delivered none."""
        for node in nodes:
            if each := self._assignments.get(node):
                each.is_repeated = False

    def due_assignments(self) -> list[Assignment]:
        """Return the unconfirmed assignments of vehicles that were heard since they were sent.

        The caller publishes them unchanged, so a vehicle that has them does nothing.
        """
        now = self._live.clock()
        if now < self._scan_at:
            return []
        self._scan_at = now + SCAN_SECONDS
        due: list[Assignment] = []
        self._heard, states, _ = self._live.since(self._heard)
        names = [
            *self._postponed,
            *(each.node for each in states if each.node in self._assignments),
        ]
        self._postponed = []
        for name, (connected_at, heard_at) in self._live.connections(names).items():
            each = self._assignments[name]
            is_back = connected_at > each.sent_at
            has_lasted = heard_at >= each.sent_at + DELIVERY_SECONDS
            if each.is_repeated and has_lasted and not is_back:
                del self._assignments[name]
            elif (is_back or has_lasted) and len(due) < REPEATS_PER_SCAN:
                each.sent_at, each.is_repeated = now, True
                due.append(each.order)
            elif is_back or has_lasted:
                self._postponed.append(name)
        return due

    def should_broadcast(self, topic: str, *, is_new: bool) -> bool:
        """Tell whether to publish a message to all nodes now: it is new, or a repeat is due."""
        now = self._live.clock()
        sent_at, pauses = self._broadcasts.get(topic, (now, ()))
        if not is_new and (not pauses or now < sent_at + pauses[0]):
            return False
        self._broadcasts[topic] = now, BROADCAST_PAUSES_SECONDS if is_new else pauses[1:]
        return True
