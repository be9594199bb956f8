"""Reads what one node gives to jobs: its recordings, and its share in recent versions."""

from collections.abc import Mapping
from itertools import accumulate
from typing import Any

from sqlalchemy import select

from hetertrain_cloud.control.db.database import Database, find
from hetertrain_cloud.control.db.declaration import record_of
from hetertrain_cloud.control.db.tables import Job, Node
from hetertrain_cloud.control.nodes.fleet import recording_status
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.nodes import (
    VERSIONS_MAX,
    NodeContribution,
    NodeRecording,
    VersionShare,
)
from hetertrain_cloud.schemas.options.record_options import MEANINGS, UNDISCLOSED
from hetertrain_core.protocol.messages import GATEWAY_ROLE

UPDATES_MAX = 20_000
"""In a large fleet, fewer versions are read: only as many as hold this number of updates."""


def recordings(database: Database, live: LiveFleet, name: str) -> list[NodeRecording]:
    """List how a vehicle's recording stands, for each job that asks it to record.

    Raises:
        ProblemError: 404.
    """
    with database.read() as transaction:
        node = find(transaction, Node, name)
        jobs = transaction.scalars(select(Job).order_by(Job.name)).all()
    seen, items = live.node(name), []
    for job in () if node.role == GATEWAY_ROLE else jobs:
        if not job.missing(node.labels) and (record := record_of(job)):
            status = recording_status(seen, job)
            spans = seen.spans if seen and status != UNDISCLOSED else None
            days, kept = (spans or {}).get(job.name, (None, None))
            items.append(
                NodeRecording(
                    job=job.name,
                    signals=list(record.signals or ()),
                    status=status,
                    text=MEANINGS.get(status, status),
                    days=days,
                    kept_days=kept,
                )
            )
    return items


def contribution(stores: Stores, live: LiveFleet, name: str) -> NodeContribution:
    """Return a node's share in each of the newest versions of its job.

    Raises:
        ProblemError: 404.
    """
    seen = live.node(name)
    with stores.database.read() as transaction:
        place = find(transaction, Node, name).share or {}
        names = (seen.state.job if seen else "", place.get("job"), place.get("lost"))
        job = next(filter(None, (transaction.get(Job, each) for each in names if each)), None)
    if job is None:
        return NodeContribution.model_validate({"job": None})
    history, rows = stores.history(job.name), []
    if newest := history.page(None, VERSIONS_MAX):
        totals = accumulate(row["num_updates"] or 0 for row in newest)
        num = max(1, sum(total <= UPDATES_MAX for total in totals))
        read = history.after(newest[num - 1]["version"] - 1, num)
        rows = [row for row in read if row["contributions"]]
    return NodeContribution(
        job=job.name,
        is_excluded=name in (job.excluded or ()),
        nodes=len({item[0] for row in rows for item in row["contributions"]}),
        versions=[_share(row, name) for row in rows],
    )


def _share(row: Mapping[str, Any], name: str) -> VersionShare:
    own = [weight for node, *_, weight in row["contributions"] if node == name]
    total = sum(weight for *_, weight in row["contributions"])
    share = round(sum(own) / total, 6) if total else 0.0
    return VersionShare(version=row["version"], updates=len(own), share=share)
