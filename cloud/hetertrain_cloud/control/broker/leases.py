"""Lends a gateway the general inboxes of those of its vehicles that it cannot reach otherwise.

A gateway on the cloud's broker publishes to ``node/NODE/in/GATEWAY``, which a vehicle hears only in
that cell. Nodes up to 0.7.0 know only the general inbox. A gateway gets a lease on that inbox once
the vehicle's own heartbeat, which no gateway can publish, has named its cell.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime, timedelta

from sqlalchemy import delete, func, select
from sqlalchemy.orm import Session as Transaction

from hetertrain.core.messages import GATEWAY_ROLE
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import InboxLease
from hetertrain_cloud.control.nodes.live import LiveFleet

OLDER_AGENT_TIME = timedelta(days=7)
"""A lease is this long, so that a roaming or parked vehicle does not change the rights each day."""
OLDER_GATEWAY_TIME = timedelta(minutes=10)
"""If only the gateway is older, the lease is short, because any gateway can pretend to be."""


class Leases:
    """Grants, renews and ends leases. The leader's upkeep thread owns it."""

    def __init__(self, database: Database, live: LiveFleet) -> None:
        self._database, self._live = database, live
        self._ends: dict[tuple[str, str], datetime] | None = None
        """By gateway and vehicle, a copy of the stored expiries."""

    def review(self, now: datetime) -> bool:
        """Update the leases, and return whether rights have changed."""
        if self._ends is None:
            with self._database.read() as transaction:
                rows = transaction.scalars(select(InboxLease))
                self._ends = {(row.gateway, row.node): row.expires_at for row in rows}
        before = self._ends
        due = {
            key: now + time for key, time in self._needed() if before.get(key, now) < now + time / 2
        }
        after = {key: ends for key, ends in (before | due).items() if ends > now}
        if after != before:
            with self._database.begin() as transaction:
                for (gateway, node), ends in due.items():
                    lease = InboxLease(gateway=gateway, node=node, granted_at=now, expires_at=ends)
                    transaction.merge(lease)
                transaction.flush()
                transaction.execute(delete(InboxLease).where(InboxLease.expires_at <= now))
            self._ends = after
        return after.keys() != before.keys()

    def _needed(self) -> Iterator[tuple[tuple[str, str], timedelta]]:
        for state in self._live.in_shared_cells():
            gateway = self._live.node(state.cell)
            if gateway is None or gateway.state.role != GATEWAY_ROLE:
                continue
            if not state.cell_inbox:
                yield (state.cell, state.node), OLDER_AGENT_TIME
            elif gateway.state.is_online and not gateway.state.cell_inbox:
                yield (state.cell, state.node), OLDER_GATEWAY_TIME


def leased(transaction: Transaction) -> dict[str, list[str]]:
    """Return the vehicles whose general inboxes each gateway may publish to, sorted by name."""
    found = defaultdict(list)
    for gateway, node in sorted(transaction.execute(select(InboxLease.gateway, InboxLease.node))):
        found[gateway].append(node)
    return dict(found)


def revision(transaction: Transaction) -> object:
    """Return a value that changes whenever the result of ``leased`` does."""
    return tuple(transaction.execute(select(func.count(), func.max(InboxLease.granted_at))).one())
