"""The vehicles that a job's aggregator should expect, though it has not heard them yet."""

from __future__ import annotations

from datetime import datetime, timedelta

from sqlalchemy import select
from sqlalchemy.orm import Session

from hetertrain.core.messages import GATEWAY_ROLE
from hetertrain.core.recipe import RECIPE
from hetertrain_cloud.control.db.tables import Job, Node

PARKED_SECONDS = 3600.0
"""A vehicle seen since may be online, and at work on another job."""


def parked_nodes(transaction: Session, job: Job, now: datetime) -> tuple[str, ...]:
    """Name the vehicles with a job's labels that were online in the last week, but not lately."""
    since, until = (
        now - timedelta(seconds=ago) for ago in (RECIPE.schedule.fleet_seconds, PARKED_SECONDS)
    )
    query = select(Node.name, Node.labels).where(
        Node.state == "active", Node.role != GATEWAY_ROLE, Node.seen_at.between(since, until)
    )
    return tuple(name for name, labels in transaction.execute(query) if not job.missing(labels))
