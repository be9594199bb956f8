"""Stores vehicles' inventories, and asks for those that the database lacks."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from sqlalchemy import select, update

from hetertrain.core.frames import pack
from hetertrain.core.private import PrivateState
from hetertrain.wire import topics
from hetertrain.wire.events import Outgoing
from hetertrain.wire.inventory import Inventory, InventoryRequest
from hetertrain_cloud.control.db.database import BATCH
from hetertrain_cloud.control.db.tables import Node
from hetertrain_cloud.control.plane import ControlPlane

REPEAT_SECONDS = 60.0


class Inventories:
    """The leader's upkeep thread owns it."""

    def __init__(self, plane: ControlPlane) -> None:
        self._database, self._live = plane.database, plane.live
        self._due_at: dict[tuple[str, int], float] = {}
        """By online vehicle and digest, when to compare that with the stored one."""

    def review(self, answers: Sequence[Inventory]) -> tuple[Outgoing, ...]:
        """Store answers, drop outdated inventories, and return at most ``BATCH`` requests."""
        now, asked = self._live.clock(), []
        inboxes = {
            (seen.state.node, seen.state.inventory): topics.inbox(seen.via or seen.state.node)
            for seen, is_online in self._live.presence(self._live.online())
            if seen and is_online and not isinstance(seen.state, PrivateState)
        }
        due_at = {key: self._due_at.get(key, now) for key in inboxes}
        due = dict([key for key, at in due_at.items() if at <= now][:BATCH])
        if not (due or answers):
            self._due_at = due_at
            return ()
        changes: dict[str, tuple[int | None, bytes | None]] = {}
        query = select(Node.name, Node.inventory_digest).where(Node.name.in_(due))
        due_at |= dict.fromkeys(due.items(), inf)
        with self._database.read() as transaction:
            for node, stored in transaction.execute(query):
                if stored and stored != due[node]:
                    changes[node] = None, None
                if due[node] not in (0, stored):
                    due_at[key := (node, due[node])] = now + REPEAT_SECONDS
                    asked.append(Outgoing(inboxes[key], pack(InventoryRequest(node=node))))
        changes |= {each.node: (each.digest, bytes(each.payload)) for each in answers}
        if changes:
            with self._database.begin() as transaction:
                for node, (digest, payload) in sorted(changes.items()):
                    row = update(Node).where(Node.name == node)
                    transaction.execute(row.values(inventory_digest=digest, inventory=payload))
        self._due_at = due_at
        return tuple(asked)
