"""Keeps the list of shards current; part of the leading control plane's upkeep."""

from datetime import datetime

from hetertrain_cloud.control import shards
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.fleet import SILENCE
from hetertrain_core.protocol.exchanges.shards import CellList


class ShardWatch:
    """Takes lost and expelled cells off the list, and numbers each change of it."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self._looked_at: datetime | None = None
        self._watches_since = plane.now()

    def poll(self) -> CellList | None:
        """Return the newest list, to be signed; None: there never was a cell."""
        plane, now = self._plane, self._plane.now()
        # While we or the database were away, no cell could check in: that makes none lost.
        if self._looked_at is None or now > self._looked_at + SILENCE:
            self._watches_since = now
        lost_before = now - shards.LOST if now - shards.LOST >= self._watches_since else None
        with plane.database.read() as transaction:
            due = shards.due_shards(transaction, lost_before)
        self._looked_at = now
        for name in due:
            with plane.change("upkeep") as change:
                expelled = shards.take_out(change, name)
            for node in expelled:
                plane.update_access(node)
        with plane.database.read() as transaction:
            stored, wanted = shards.stored_list(transaction), shards.addresses(transaction)
        if wanted == (() if stored is None else stored.cells):
            return stored
        with plane.database.begin() as transaction:
            shards.store_list(transaction, now)
            return shards.stored_list(transaction)
