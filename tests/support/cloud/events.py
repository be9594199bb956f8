"""A fleet whose heartbeats become events."""

from __future__ import annotations

from typing import Any

from hetertrain_cloud.control.nodes.events import GATHER_SECONDS, Event
from hetertrain_cloud.control.nodes.live import ONLINE_SECONDS, LiveFleet
from tests.support.builders import make_state


class Fleet:
    """A fleet that is listened to, and its clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.live = LiveFleet(lambda: self.now)
        self.live.broker_error = ""

    def settle(self) -> None:
        self.now += ONLINE_SECONDS

    def say(self, node: str = "car-1", **said: Any) -> None:
        self.live.see(make_state(node, **said))

    def take(self) -> list[Event]:
        self.live.note_silent()
        return self.live.events.pop_due(self.now)

    def told(self) -> list[tuple[str, str]]:
        self.now += GATHER_SECONDS + 0.1
        return [(event.kind, event.text) for event in self.take()]
