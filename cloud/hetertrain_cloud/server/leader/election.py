"""Elects one leader among the control planes of a PostgreSQL database.

The leader holds an advisory lock in an open transaction on a connection of its own, and renews
its lease by using that connection. PostgreSQL frees the lock when the connection closes or has been
idle for the lease. A lock of the transaction, not the session, also works through a pooler.

A leader can be paused between any check and its action, so three things make late actions harmless:

- Each new leader increments the term. Every write of the upkeep locks and compares the term first.
- A new leader gives all orders greater numbers, so nodes ignore late ones.
- A deposed leader asks for everything to be sent again (``follower``), since a late message may
  have replaced a retained one, or changed rights.
"""

import threading
import time
from contextlib import AbstractContextManager, suppress
from datetime import datetime, timedelta

from sqlalchemy import Connection, delete, func, select, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session as Transaction

from hetertrain import __version__
from hetertrain_cloud.control.access.pki.shared_authority import bind
from hetertrain_cloud.control.db.database import LEADER_LOCK, advisory_key, set_timeouts
from hetertrain_cloud.control.db.engines import limit_silence
from hetertrain_cloud.control.db.tables import ControlReplica, Job, SharedInstallation, number_after
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.replicas.leadership import Leadership, NotLeaderError, RunningReplica
from hetertrain_core.base.logging import get_logger

ROUND_SECONDS = 0.5
TRUSTED_SHARE = 0.8
"""Of the lease: the leader stops acting before PostgreSQL frees its lock."""
STALL_SECONDS = 90.0
"""A leader whose upkeep makes no progress for this long resigns. The broker may take 60 s."""
VACANT_LEASES = 3
STOP_SECONDS = 3.0


class Election(Leadership):
    """One replica's part in it."""

    def __init__(self, plane: ControlPlane, lease_seconds: float) -> None:
        super().__init__()
        self._plane, self._lease_seconds = plane, lease_seconds
        self._database = plane.database.private()  # A full pool must not cost the lease.
        self._log = get_logger(part="control", replica=self.name)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="election", daemon=True)
        self._lock: Connection | None = None
        self._lease: tuple[int, float] | None = None
        """Our term, and until when (monotonic seconds) no other replica can have the lock."""
        self._members: tuple[RunningReplica, ...] = ()
        self._led_at = plane.now()
        self._progress_at, self._upkeep = time.monotonic(), threading.current_thread()
        self._others_hear_broker = False

    @property
    def term(self) -> int | None:
        """See ``Leadership``."""
        lease = self._lease
        return lease[0] if lease is not None and time.monotonic() < lease[1] else None

    @property
    def vacant_since(self) -> datetime | None:
        """See ``Leadership``."""
        seconds = (self._plane.now() - self._led_at).total_seconds()
        return self._led_at if seconds > VACANT_LEASES * self._lease_seconds else None

    def members(self) -> tuple[RunningReplica, ...]:
        """See ``Leadership``."""
        return self._members

    def check(self) -> None:
        """See ``Leadership``. A long step of the upkeep shows its progress by this call."""
        if threading.current_thread() is self._upkeep:
            self.note_progress()
        if self.term is None:
            raise NotLeaderError(f"the control plane {self.name} does not lead any more")

    def fenced(self, term: int) -> AbstractContextManager[None]:
        """See ``Leadership``."""

        def compare(transaction: Transaction) -> None:
            self.check()
            current = select(SharedInstallation.term).with_for_update(read=True)
            if transaction.scalar(current) != term:
                raise NotLeaderError(f"term {term} of the control plane {self.name} has ended")

        return self._plane.database.guarded(compare)

    def note_progress(self) -> None:
        """See ``Leadership``."""
        self._progress_at, self._upkeep = time.monotonic(), threading.current_thread()

    def start(self) -> None:
        """See ``Leadership``."""
        with self._database.begin() as transaction:
            bind(transaction, self._plane.authority)
            self._report(transaction)
        self._round()
        self._thread.start()

    def stop(self) -> None:
        """See ``Leadership``."""
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join(STOP_SECONDS)

    def _run(self) -> None:
        while not self._stopping.wait(ROUND_SECONDS):
            self._round()
        self._resign("it is stopping")
        with suppress(SQLAlchemyError), self._database.begin() as transaction:
            transaction.execute(delete(ControlReplica).where(ControlReplica.name == self.name))
        self._database.close()

    def _round(self) -> None:
        try:
            if reason := self._unfit():
                self._resign(reason)
            else:
                self._campaign()
        except Exception as error:  # the thread must outlive a database that comes and goes
            self._log.warning("election_failed", error=repr(error))
            self._resign("its connection to the database failed")
        try:
            with self._database.begin() as transaction:
                self._set_timeouts(transaction.connection())
                self._report(transaction)
                self._look(transaction)
        except Exception as error:  # likewise
            self._log.warning("replica_not_reported", error=repr(error))

    def _unfit(self) -> str:
        """Return why another replica is to lead; empty: this one may."""
        if time.monotonic() - self._progress_at > STALL_SECONDS:
            return f"its maintenance has made no progress for {STALL_SECONDS:g} s"
        lost_at = self._plane.broker_lost_at
        seconds = 0.0 if lost_at is None else (self._plane.now() - lost_at).total_seconds()
        if self._others_hear_broker and seconds > self._lease_seconds:
            return "it cannot reach the broker, and another replica can"
        if self._lease is not None and self.term is None:
            return "its lease has expired"
        return ""

    def _campaign(self) -> None:
        """Renew the lease, or try to get it."""
        until = time.monotonic() + TRUSTED_SHARE * self._lease_seconds
        if self._lease is not None and self._lock is not None:
            self._lock.execute(select(1))
            self._lease = self._lease[0], until
            return
        self._lock = self._database.engine.connect()
        self._set_timeouts(self._lock)
        if not self._lock.scalar(
            select(func.pg_try_advisory_xact_lock(*advisory_key(LEADER_LOCK)))
        ):
            self._resign("")
            return
        with self._database.begin() as transaction:
            self._set_timeouts(transaction.connection())
            # It waits for the former leader's writes that are under way.
            next_term = update(SharedInstallation).values(term=SharedInstallation.term + 1)
            term = transaction.scalars(next_term.returning(SharedInstallation.term)).one()
            number = func.greatest(Job.order_number + 1, number_after(0, self._plane.now()))
            transaction.execute(update(Job).values(order_number=number))
        self._lease = term, until
        self._log.info("leader_elected", term=term)
        self._plane.access_changed.set()  # Wakes the upkeep.

    def _set_timeouts(self, connection: Connection) -> None:
        seconds = self._lease_seconds
        limit_silence(connection, seconds)
        set_timeouts(connection, idle_seconds=seconds, lock_seconds=seconds / 4)

    def _resign(self, reason: str) -> None:
        lease, lock, self._lease, self._lock = self._lease, self._lock, None, None
        if lease is not None:
            self._log.warning("leader_resigned", term=lease[0], reason=reason)
        if lock is not None:
            with suppress(SQLAlchemyError):  # A broken connection has freed the lock already.
                lock.close()

    def _report(self, transaction: Transaction) -> None:
        """Say that we run, by the database's clock."""
        plane = self._plane
        state = {
            "term": self.term,
            "expires_at": func.now() + timedelta(seconds=self._lease_seconds),
            "hears_broker": not plane.live.broker_error,
            "access_error": plane.access_error,
        }
        new = insert(ControlReplica).values(
            name=self.name, version=__version__, started_at=self.started_at, **state
        )
        transaction.execute(
            new.on_conflict_do_update(index_elements=[ControlReplica.name], set_=state)
        )

    def _look(self, transaction: Transaction) -> None:
        """Learn who else runs, and who leads."""
        plane, is_alive = self._plane, ControlReplica.expires_at > func.now()
        term = transaction.scalar(select(SharedInstallation.term))
        if self._lease is not None and self._lease[0] != term:
            # After a failover, our lock may be on a former primary that still answers.
            self._resign("the database has another term")
        rows = transaction.scalars(
            select(ControlReplica).where(is_alive).order_by(ControlReplica.name)
        ).all()
        has_left = bool({each.name for each in self._members} - {row.name for row in rows})
        self._members = tuple(
            RunningReplica(
                name=r.name, version=r.version, started_at=r.started_at, is_leader=r.term == term
            )
            for r in rows
        )
        self._others_hear_broker = any(r.hears_broker and r.name != self.name for r in rows)
        leader = next((row for row in rows if row.term == term), None)
        if leader is None:
            return
        self._led_at = plane.now()
        if leader.name != self.name:
            plane.access_error = leader.access_error
            since = plane.access_failed_at or plane.now()
            plane.access_failed_at = since if leader.access_error else None
            return
        if has_left:  # It may have saved a change, and died before it could tell us.
            plane.access_changed.set()
        gone = select(ControlReplica.name).where(~is_alive).with_for_update(skip_locked=True)
        transaction.connection().execute(
            delete(ControlReplica).where(ControlReplica.name.in_(gone))
        )
