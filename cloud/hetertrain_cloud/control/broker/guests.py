"""Remembers the *guests* of each broker: the vehicles that it must list because they have lately
been there, whatever the list of shards suggests (see ``rosters``).

The control plane hears a vehicle that a broker does not list, because it then sends its heartbeat
as one without a job. Being a guest gives a vehicle no right that its labels do not.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from datetime import datetime, timedelta

from sqlalchemy import delete, func, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import BrokerGuest, Shard
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.shards import gateway_name

GUEST_TIME, UNLISTED_GUEST_TIME = timedelta(days=14), timedelta(days=180)
"""A guest's entry lasts this long, and is renewed if it is heard in the second half. A depot's
lasts longer, because it can admit nobody while it is offline."""


class Guests:
    """Any thread may call ``hear``, and the leader's upkeep thread calls ``review``."""

    def __init__(
        self,
        database: Database,
        live: LiveFleet,
        among: Callable[[str, Collection[str]], list[str]],
    ) -> None:
        """``among`` returns the guests among the vehicles that were heard at a broker."""
        self._database, self._live, self._among = database, live, among
        self._lock = threading.Lock()
        self._heard: defaultdict[str, set[str]] = defaultdict(set)
        self._direct: set[str] = set()
        """Those that were heard at the cloud's broker before the last review."""

    def hear(self, via: str, nodes: Iterable[str]) -> None:
        """Note the vehicles that a gateway reports, or that are heard directly (``CLOUD_CELL``)."""
        with self._lock:
            self._heard[via].update(nodes)

    def review(self, now: datetime) -> None:
        """Store the new guests, renew those that were heard, and delete those that stay away."""
        with self._lock:
            heard, self._heard = self._heard, defaultdict(set)
        # Every new vehicle fetches the list of shards from the cloud's broker, and leaves at once.
        direct, self._direct = self._direct, heard.pop(topics.CLOUD_CELL, set())
        present = self._live.presence(self._among(topics.CLOUD_CELL, direct))
        stayed = [seen.state.node for seen, is_on in present if seen and is_on and not seen.via]
        with self._database.read() as transaction:
            shards = transaction.execute(select(Shard.name, Shard.is_listed, Shard.jobs)).all()
            is_expired = BrokerGuest.expires_at <= now
            has_expired = transaction.scalar(select(BrokerGuest.node).where(is_expired).limit(1))
        self._keep(topics.CLOUD_CELL, stayed, now, GUEST_TIME)
        for shard, is_listed, jobs in shards:
            gateways = (gateway_name(shard, job) for job in (topics.NO_JOB, *jobs))
            nodes = self._among(shard, {node for via in gateways for node in heard.get(via, ())})
            self._keep(shard, nodes, now, GUEST_TIME if is_listed else UNLISTED_GUEST_TIME)
        if has_expired:
            with self._database.begin() as transaction:
                transaction.execute(delete(BrokerGuest).where(is_expired))

    def _keep(self, broker: str, nodes: list[str], now: datetime, time: timedelta) -> None:
        if not nodes:
            return
        is_fresh = (BrokerGuest.broker == broker) & (BrokerGuest.expires_at >= now + time / 2)
        with self._database.read() as transaction:
            fresh = set(transaction.scalars(select(BrokerGuest.node).where(is_fresh)))
        if due := sorted(set(nodes) - fresh):
            with self._database.begin() as transaction:
                for node in due:
                    transaction.merge(
                        BrokerGuest(broker=broker, node=node, heard_at=now, expires_at=now + time)
                    )


def stored(transaction: Transaction) -> dict[str, frozenset[str]]:
    """Return the guests of each broker."""
    found = defaultdict(list)
    for broker, node in transaction.execute(select(BrokerGuest.broker, BrokerGuest.node)):
        found[broker].append(node)
    return {broker: frozenset(nodes) for broker, nodes in found.items()}


def revision(transaction: Transaction) -> object:
    """Return a value that changes whenever the result of ``stored`` does."""
    return tuple(transaction.execute(select(func.count(), func.max(BrokerGuest.heard_at))).one())
