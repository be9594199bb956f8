"""A vehicle's place among jobs, as the control plane stores it in the column ``node.share``."""

import json
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import lru_cache

from sqlalchemy import ColumnElement, Text, cast, func, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.tables import Json, Node
from hetertrain_core.protocol.messages import ASSIGNED_MAX

DORMANT = timedelta(days=30)
"""A vehicle that was not heard for so long counts for no job. A holiday is shorter."""
STORED = cast(Node.share, Text)
"""The column as ``Share.read`` takes it."""


@dataclass(frozen=True, slots=True)
class Share:
    """One vehicle's place among the jobs. All values are names of jobs."""

    job: str = ""
    """The running job that the vehicle is assigned to; empty: none."""
    order: tuple[str, ...] = ()
    """The jobs that it has been assigned to, in the order in which it is to try them."""
    declined: frozenset[str] = frozenset()
    """The jobs that it is known not to take."""
    excluded: frozenset[str] = frozenset()
    """The jobs from which an operator has excluded it."""
    lost: str = ""
    """The job that it last had to leave, as when that was paused; it is the first to go back."""

    @staticmethod
    @lru_cache(maxsize=4096)  # Many vehicles have the same.
    def read(text: str | None) -> Share:
        """Parse the stored JSON; None is a vehicle that was never assigned."""
        if not text:
            return Share()
        stored = json.loads(text)
        declined, excluded = frozenset(stored["declined"]), frozenset(stored["excluded"])
        return Share(stored["job"], tuple(stored["order"]), declined, excluded, stored["lost"])

    def stored(self) -> Json:
        """Return the value for the column."""
        sets = {"declined": sorted(self.declined), "excluded": sorted(self.excluded)}
        return {"job": self.job, "order": list(self.order), "lost": self.lost, **sets}

    def vacated(self) -> Share:
        """Return the share of this vehicle once its job is no longer open to it."""
        return replace(self, job="", lost=self.job or self.lost)

    def moved_to(self, job: str) -> Share:
        """Return the share of this vehicle once it is assigned to ``job``; empty: to none.

        Jobs that it has declined stay in front. Its assignment thus remains the same when it
        falls back by itself, which matters because a new one makes an agent retry failed jobs.
        """
        if not job or job == self.job:
            return replace(self, job=job)
        others = [each for each in self.order if each != job]
        ahead = [each for each in others if each in self.declined][: ASSIGNED_MAX // 2]
        behind = [each for each in others if each not in self.declined]
        return replace(self, job=job, order=(*ahead, job, *behind)[:ASSIGNED_MAX])


Holders = tuple[dict[str, str], Share, int]
"""A set of labels, a share, and the number of vehicles that have both."""


def is_awake(now: datetime) -> ColumnElement[bool]:
    """Return the condition that a node was heard, or has enrolled, within ``DORMANT``."""
    return func.coalesce(Node.seen_at, Node.enrolled_at) > now - DORMANT


def count_shares(transaction: Transaction, now: datetime) -> list[Holders]:
    """Count the active vehicles that are not dormant, by their labels and their share."""
    labels = cast(Node.labels, Text)
    query = select(labels, STORED, func.count()).group_by(labels, STORED)
    query = query.where(Node.state == "active", Node.role == "vehicle", is_awake(now))
    rows = transaction.connection().execute(query)
    return [(json.loads(text), Share.read(share), num) for text, share, num in rows]
