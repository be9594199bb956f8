"""Stores vehicles' inventories, and asks for those that the database lacks."""

from collections.abc import Sequence

from sqlalchemy import select, update

from hetertrain_cloud.control.db.database import BATCH
from hetertrain_cloud.control.db.tables import Node
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.inventory import Inventory, InventoryRequest
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.private import PrivateState

REPEAT_SECONDS = 60.0


class Inventories:
    """The leader's upkeep thread owns it."""

    def __init__(self, plane: ControlPlane) -> None:
        self._database, self._live = plane.database, plane.live
        self._heard = 0
        """The fleet's change at the last review."""
        self._named: dict[str, tuple[int, float]] = {}
        """By vehicle, the digest in its heartbeats, and when it connected."""
        self._due_at: dict[str, float] = {}
        """By vehicle, when to compare that digest with the stored one, until the two are equal."""

    def review(self, answers: Sequence[Inventory]) -> tuple[Outgoing, ...]:
        """Store answers, drop outdated inventories, and return at most ``BATCH`` requests."""
        now, asked = self._live.clock(), {}
        self._take_heartbeats(now)
        waiting = self._live.presence([node for node, at in self._due_at.items() if at <= now])
        online = [seen for seen, is_online in waiting if seen and is_online]
        due = {seen.state.node: seen for seen in online[:BATCH]}
        if not (due or answers):
            return ()
        changes: dict[str, tuple[int | None, bytes | None]] = {}
        query = select(Node.name, Node.inventory_digest).where(Node.name.in_(due))
        with self._database.read() as transaction:
            for node, stored in transaction.execute(query):
                digest, _ = self._named[node]
                if stored and stored != digest:
                    changes[node] = None, None
                if digest not in (0, stored):
                    inbox = topics.inbox(due[node].via or node)
                    asked[node] = Outgoing(inbox, pack(InventoryRequest(node=node)))
        changes |= {each.node: (each.digest, bytes(each.payload)) for each in answers}
        if changes:
            with self._database.begin() as transaction:
                for node, (stored, payload) in sorted(changes.items()):
                    row = update(Node).where(Node.name == node)
                    transaction.execute(row.values(inventory_digest=stored, inventory=payload))
        for node in due:
            del self._due_at[node]
        self._due_at |= dict.fromkeys(asked, now + REPEAT_SECONDS)
        return tuple(asked.values())

    def _take_heartbeats(self, now: float) -> None:
        """Make the vehicles due that have connected, or name another digest."""
        self._heard, states, _ = self._live.since(self._heard)
        plain = {each.node: each for each in states if not isinstance(each, PrivateState)}
        connections = self._live.connections(plain)
        for node, (connected_at, _) in connections.items():
            if self._named.get(node) != (named := (plain[node].inventory, connected_at)):
                self._named[node], self._due_at[node] = named, now
        for node in {each.node for each in states} - connections.keys() | self._live.forgotten:
            self._named.pop(node, None)
            self._due_at.pop(node, None)
