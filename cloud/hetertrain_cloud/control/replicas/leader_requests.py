"""What a follower asks of the leader, through the database.

Only the leader changes rights at the broker: its reconciliation would undo, or crash the broker
over, what another process changes at the same time.
"""

import secrets
import time
from collections.abc import Collection, Sequence
from datetime import timedelta

from sqlalchemy import delete, func, select, update
from sqlalchemy.dialects.postgresql import insert

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import LeaderRequest

CHANGED = "changed"
"""Jobs or labels have changed: compare rights and assignments."""
RESEND = "resend"
"""A former leader's last messages may have overwritten newer ones: send everything again."""
ACCESS = "access"
"""Bring a node's rights at the broker up to date, and answer."""
RENEWED = "renewed"
"""Add this kind of event to a node's timeline."""
ANSWER_SECONDS = 18.0
"""Longer than a failover with the default lease; the API's clients wait for 20 s."""
POLL_SECONDS_MIN, POLL_SECONDS_MAX = 0.01, 0.2
KEPT = timedelta(minutes=5)
BATCH = 100


def tell(database: Database, kind: str, node: str = "", text: str = "") -> None:
    """Leave a request that needs no answer, unless the same one still waits."""
    _add(database, f"{kind} {node}", kind, node, text)


def ask_for_access(database: Database, node: str) -> str | None:
    """Have the leader update a node's rights at the broker, and wait for that. Return why it
    failed; empty: the broker has confirmed it; None: no leader answered in ``ANSWER_SECONDS``.
    """
    key, deadline = secrets.token_hex(16), time.monotonic() + ANSWER_SECONDS
    _add(database, key, ACCESS, node, "")
    answer, seconds = None, POLL_SECONDS_MIN
    while answer is None and time.monotonic() < deadline:
        time.sleep(seconds)
        seconds = min(1.5 * seconds, POLL_SECONDS_MAX)
        with database.read() as transaction:
            answer = transaction.scalar(
                select(LeaderRequest.answer).where(LeaderRequest.key == key)
            )
    with database.begin() as transaction:
        transaction.execute(delete(LeaderRequest).where(LeaderRequest.key == key))
    return answer


def _add(database: Database, key: str, kind: str, node: str, text: str) -> None:
    row = insert(LeaderRequest).values(key=key, kind=kind, node=node, text=text, at=func.now())
    with database.begin() as transaction:
        transaction.execute(row.on_conflict_do_nothing())


def waiting(database: Database, begun: Collection[str]) -> Sequence[LeaderRequest]:
    """Return the oldest requests that are not answered, except those with these keys."""
    query = select(LeaderRequest).where(LeaderRequest.answer.is_(None))
    query = query.where(LeaderRequest.key.not_in(list(begun)))
    with database.read() as transaction:
        return transaction.scalars(query.order_by(LeaderRequest.at).limit(BATCH)).all()


def settle(database: Database, request: LeaderRequest, answer: str | None = None) -> None:
    """Answer a request; without an answer, remove it."""
    is_it = LeaderRequest.key == request.key
    with database.begin() as transaction:
        if answer is None:
            transaction.execute(delete(LeaderRequest).where(is_it))
        else:
            transaction.execute(update(LeaderRequest).where(is_it).values(answer=answer))


def forget_abandoned(database: Database) -> None:
    """Delete what a replica left behind that was killed while it waited."""
    is_old = LeaderRequest.at < func.now() - KEPT
    with database.begin() as transaction:
        transaction.execute(delete(LeaderRequest).where(is_old, LeaderRequest.kind == ACCESS))
