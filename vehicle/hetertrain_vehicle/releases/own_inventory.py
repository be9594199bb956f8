"""Keeps a vehicle's inventory current, and answers the cloud's requests for it."""

from dataclasses import replace
from math import inf

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.inventory import Inventory, InventoryRequest
from hetertrain_core.protocol.frames import carries, pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.releases.packages.machine import this_machine
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.part import Frames, Part
from hetertrain_vehicle.rules.permission import Circumstances, Permission

READ_SECONDS, ANSWER_SECONDS = 30.0, 300.0


class OwnInventory(Part):
    """The agent's thread owns it. Unless it ``is_shared``, it reads and tells nothing."""

    def __init__(self, node: str, *, is_shared: bool) -> None:
        self._node, self._frame, self._digest = node, b"", 0
        self._read_at, self._answer_at = -inf if is_shared else inf, inf

    def handle(self, event: object, now: float) -> Frames | None:
        """Keep a request for the inventory, and answer it."""
        is_request = isinstance(event, mqtt.Received) and carries(event.frame, InventoryRequest)
        return self.answer(now) if is_request else None

    def report(self, known: Circumstances, _permission: Permission, now: float) -> Circumstances:
        """Add the inventory's digest."""
        return replace(known, inventory=self.poll(now))

    def poll(self, now: float) -> int:
        """Return the digest for the heartbeat."""
        if now >= self._read_at:
            self._read_at = now + READ_SECONDS
            found = Inventory(node=self._node, payload=this_machine().packed())
            if found.digest != self._digest:
                self._frame, self._digest, self._answer_at = pack(found), found.digest, now
        return self._digest

    def answer(self, now: float) -> Frames:
        """Return what to send for a request. Repeated ones must not use up the owner's data."""
        if now < self._answer_at or not self._digest:
            return ()
        self._answer_at = now + ANSWER_SECONDS
        return (Outgoing(topics.log(self._node), self._frame),)
