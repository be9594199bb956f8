"""Keeps over a restart which version a node held last, so that it takes no older one after it.

It is a note in the node's store, written at most every ``WRITE_SECONDS``: after a crash, a version
that is older by as much may be taken. After a restart, a gateway's version binds the node only in
that gateway's cell. A forged one would otherwise make it refuse all genuine versions for ever.
"""

import json
from dataclasses import asdict

from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol.exchanges.model_content import VersionFloor
from hetertrain_core.protocol.topics import CLOUD_CELL
from hetertrain_core.storage.store import Store

WRITE_SECONDS = 10.0


class SavedVersionFloor:
    """The note of one node and job; whoever drives the node's uplink calls ``tick``."""

    def __init__(self, store: Store, uplink: Uplink) -> None:
        """Tell the uplink what was noted; it may know better."""
        self._store = store
        self._uplink = uplink
        self._job, self._cell = uplink.state.job, uplink.state.cell
        self._noted = self._read(self._cell, self._read(CLOUD_CELL, None))
        uplink.version_floor = uplink.version_floor or self._noted
        self._write_at = 0.0

    def _name(self, cell: str) -> str:
        return f"newest {self._job}" if cell == CLOUD_CELL else f"newest {self._job} {cell}"

    def _read(self, cell: str, known: VersionFloor | None) -> VersionFloor | None:
        """Return the newer of a cell's note and ``known``."""
        noted = self._store.noted(self._name(cell))
        return known if noted is None else VersionFloor(**json.loads(noted), cell=cell).newer(known)

    def tick(self, now: float) -> None:
        """Write what changed, if it is time."""
        if self._cell != self._uplink.state.cell:
            self._cell = self._uplink.state.cell
            self._uplink.version_floor = self._read(self._cell, self._uplink.version_floor)
        if now >= self._write_at and self._uplink.version_floor != self._noted:
            self._write_at = now + WRITE_SECONDS
            self.write()

    def write(self) -> None:
        """Write what changed."""
        newest = self._uplink.version_floor
        if newest is not None and newest != self._noted:
            plain = asdict(newest)
            self._store.note(self._name(plain.pop("cell")), json.dumps(plain), can_wait=True)
            self._noted = newest
