"""Limits on logins and guessed passwords that all replicas count together, in PostgreSQL."""

import math
from collections.abc import Callable

from sqlalchemy import delete, func, select, tuple_, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import RateLimit
from hetertrain_cloud.control.limiter import CALLERS_MAX, Limiter

PER_REPLICA = frozenset({"enrolment", "broker"})
"""These limits spare a process's CPU, and guard no secret that could be guessed."""


class SharedLimiter(Limiter):
    """The same leaky bucket, stored as the time at which it is empty again."""

    def __init__(self, database: Database, clock: Callable[[], float]) -> None:
        """``clock`` gives seconds since 1970, so that replicas agree on it."""
        super().__init__(clock)
        self._database = database

    def take(self, kind: str, caller: str, limit: int, seconds: float) -> int:
        """See ``Limiter``."""
        if kind in PER_REPLICA:
            return super().take(kind, caller, limit, seconds)
        now, step = self._clock(), seconds / limit
        new = insert(RateLimit).values(kind=kind, caller=caller, empty_at=now, step_seconds=step)
        # The update locks a row that exists, also against the pruning of another replica.
        upsert = new.on_conflict_do_update(
            index_elements=[RateLimit.kind, RateLimit.caller], set_={"step_seconds": step}
        )
        with self._database.begin() as transaction:
            row = transaction.scalars(upsert.returning(RateLimit)).one()
            is_new, empty_at = row.empty_at <= now, max(row.empty_at, now) + step
            wait_seconds = _wait(empty_at - seconds - now)
            if not wait_seconds:
                row.empty_at = empty_at
            if is_new:
                _prune(transaction, now)
        return wait_seconds

    def longest_wait(self, kind: str, limit: int, seconds: float) -> int:
        """See ``Limiter``."""
        if kind in PER_REPLICA:
            return super().longest_wait(kind, limit, seconds)
        with self._database.read() as transaction:
            latest = select(func.max(RateLimit.empty_at)).where(RateLimit.kind == kind)
            empty_at = transaction.scalar(latest) or 0.0
        return _wait(empty_at + seconds / limit - seconds - self._clock())

    def forget(self, kind: str) -> None:
        """See ``Limiter``."""
        super().forget(kind)
        with self._database.begin() as transaction:
            transaction.execute(delete(RateLimit).where(RateLimit.kind == kind))

    def give_back(self, kind: str, caller: str) -> None:
        """See ``Limiter``."""
        super().give_back(kind, caller)
        own = update(RateLimit).where(RateLimit.kind == kind, RateLimit.caller == caller)
        with self._database.begin() as transaction:
            transaction.execute(own.values(empty_at=RateLimit.empty_at - RateLimit.step_seconds))


def _wait(seconds: float) -> int:
    return max(0, math.ceil(round(seconds, 3)))


def _prune(transaction: Transaction, now: float) -> None:
    """Delete empty buckets, and the emptiest beyond ``CALLERS_MAX``."""
    fullest = select(RateLimit.empty_at).order_by(RateLimit.empty_at.desc())
    before = max(now, transaction.scalar(fullest.offset(CALLERS_MAX).limit(1)) or now)
    key = RateLimit.kind, RateLimit.caller
    old = select(*key).where(RateLimit.empty_at <= before).with_for_update(skip_locked=True)
    transaction.connection().execute(delete(RateLimit).where(tuple_(*key).in_(old)))
