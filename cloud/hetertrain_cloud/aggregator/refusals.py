"""Notes in a job's history what its aggregator refused, from which node and why.

A refusal is noted within seconds. What the same node is refused for the same reason after that
shares a row every ``GATHER_SECONDS``, with its count, so that a flood costs little. The newest
``ROWS_MAX`` rows are kept.
"""

import sqlite3
from collections import OrderedDict
from dataclasses import dataclass
from math import isfinite
from typing import Any

from hetertrain_cloud.store.history import DISCARDED_NOTE, add_row
from hetertrain_core.link.cell import Refusal
from hetertrain_core.protocol.link_events import FrameRefused
from hetertrain_core.protocol.messages import Bundle, PartialSums, Reason, UpdateOutcome, Verdict
from hetertrain_core.storage.store import Store

ROWS_MAX = 10_000
FLUSH_SECONDS = 1.0
GATHER_SECONDS = 60.0
GROUPS_MAX = 256
"""This many nodes and reasons are told apart between two writes; the rest share a row a reason."""
WRITTEN_MAX = 4096
"""Of this many it is known when they were written last."""
DETAIL_CHARACTERS_MAX = 300
Key = tuple[str, str]
"""Node and reason."""


def count_discarded(store: Store, batch: PartialSums | Bundle, verdict: Verdict) -> None:
    """Add the updates that a gateway's batch has lost, or says were lost, to ``DISCARDED_NOTE``."""
    lost = batch.discarded if verdict.outcome is UpdateOutcome.MERGED else 0
    if verdict.reason == Reason.LEFT_OUT:
        # A gateway that has missed the verdict offers the same batch again, also after a restart.
        last = f"{DISCARDED_NOTE.name} {batch.node}"
        lost = len(verdict.known) * (store.noted(last) != str(batch.seq))
        store.note(last, str(batch.seq))
    add_discarded(store, lost)


def add_discarded(store: Store, num: int) -> None:
    """Add so many updates to ``DISCARDED_NOTE``."""
    if num:
        DISCARDED_NOTE.write(store, DISCARDED_NOTE.read(store) + num)


def quarantined_at_gateway(batch: PartialSums | Bundle, verdict: Verdict) -> list[Verdict]:
    """Return the refusals that a gateway reports. It repeats them until a batch is merged."""
    detail = f"gateway {batch.node} reports that it has refused this update"
    return [
        Verdict(node=node, seq=seq, outcome=UpdateOutcome.QUARANTINED, reason=reason, detail=detail)
        for node, seq, reason in batch.quarantined
        if verdict.outcome is UpdateOutcome.MERGED
    ]


@dataclass(slots=True)
class _Group:
    """Refusals that share a row."""

    refusal: Refusal
    """The newest."""
    count: int
    first_at: float
    at: float

    def row(self) -> dict[str, Any]:
        """Return what is noted of them."""
        refusal = self.refusal
        plain: dict[str, Any] = {
            "node": refusal.node,
            "reason": str(refusal.reason),
            "detail": refusal.detail[:DETAIL_CHARACTERS_MAX],
            "outcome": "frame",
        }
        if isinstance(refusal, Verdict):
            measured = refusal.measured
            plain |= {
                "outcome": str(refusal.outcome),
                "seq": refusal.seq,
                "base_version": refusal.base_version,
                "measured": measured if measured is not None and isfinite(measured) else None,
                "limit": refusal.limit,
            }
        times = {"at": round(self.at, 3), "first_at": round(self.first_at, 3)}
        return plain | times | {"count": self.count}


class RefusalLog:
    """Writes one job's refusals; the aggregator's thread owns it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._pending: dict[Key, _Group] = {}
        self._written: OrderedDict[Key, float] = OrderedDict()
        """When each was written last, the longest ago first."""
        self._flush_at = 0.0

    def note(self, refusal: Refusal, at: float) -> None:
        """Take a refusal of the time of day ``at``, in seconds since 1970."""
        key = (refusal.node, refusal.reason)
        if key not in self._pending and len(self._pending) >= GROUPS_MAX:
            detail = f"{refusal.detail}; and of other nodes"
            refusal = FrameRefused(refusal.reason, detail)
            key = ("", refusal.reason)
        group = self._pending.get(key)
        if group is None:
            self._pending[key] = _Group(refusal, 1, at, at)
        else:
            group.refusal, group.count, group.at = refusal, group.count + 1, at

    def flush(self, now: float, *, is_last: bool = False) -> None:
        """Have written what is due; at the end, everything."""
        if now < self._flush_at and not is_last:
            return
        self._flush_at = now + FLUSH_SECONDS
        before = now - GATHER_SECONDS
        due = [key for key in self._pending if is_last or self._written.get(key, before) <= before]
        if due:
            self._write(due, now)

    def _write(self, keys: list[Key], now: float) -> None:
        rows = [self._pending.pop(key).row() for key in keys]
        for key in keys:
            self._written[key] = now
            self._written.move_to_end(key)
        while len(self._written) > WRITTEN_MAX:
            self._written.popitem(last=False)

        def write(database: sqlite3.Connection) -> None:
            for row in rows:
                add_row(database, "refusals", row)
            oldest = "(SELECT max(number) FROM refusals) - ?"
            database.execute(f"DELETE FROM refusals WHERE number <= {oldest}", (ROWS_MAX,))  # noqa: S608

        self._store.write(write, can_wait=True)
