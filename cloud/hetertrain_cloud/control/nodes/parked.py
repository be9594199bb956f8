"""The vehicles that a job's aggregator should expect, though it has not heard them yet."""

from datetime import datetime

from sqlalchemy import select
from sqlalchemy.orm import Session

from hetertrain_cloud.control.db.tables import Job, Node
from hetertrain_core.aggregation.pacing.roster import is_parked
from hetertrain_core.protocol.messages import GATEWAY_ROLE


def parked_nodes(transaction: Session, job: Job, now: datetime) -> tuple[str, ...]:
    """Name the vehicles with a job's labels that were online in the last week, but not lately."""
    query = select(Node.name, Node.labels, Node.seen_at).where(
        Node.state == "active", Node.role != GATEWAY_ROLE
    )
    return tuple(
        name
        for name, labels, seen_at in transaction.execute(query)
        if seen_at and is_parked((now - seen_at).total_seconds()) and not job.missing(labels)
    )
