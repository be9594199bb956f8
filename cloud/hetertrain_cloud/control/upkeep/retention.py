"""Deletes what has outlived its bound. Users' records go only if a setting says so."""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from itertools import takewhile
from pathlib import Path

from sqlalchemy import Connection, delete, select, text

from hetertrain_cloud.control.db import audit
from hetertrain_cloud.control.db.tables import (
    AuditEntry,
    AuditHead,
    EnrolmentToken,
    LoginSession,
    Node,
    Token,
)
from hetertrain_cloud.control.jobs import jobs
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.logging import get_logger

PERIOD = timedelta(hours=1)
ENTRIES_MAX = 10_000
"""Of the audit trail, deleted at a time: every other change waits meanwhile."""
ABANDONED = timedelta(days=1)
_HALF_WRITTEN = re.compile(r"(version-\d{8,}|rollback)(-[0-9a-f]{8})?\.tmp")


class Retention:
    """Of one control plane; its upkeep calls ``tick``."""

    def __init__(self, plane: ControlPlane, settings: CloudSettings) -> None:
        self._plane, self._settings = plane, settings
        self._swept_at: datetime | None = None

    def tick(self) -> None:
        """Sweep, once in ``PERIOD``."""
        plane, now = self._plane, self._plane.now()
        if self._swept_at is not None and abs(now - self._swept_at) < PERIOD:
            return
        self._swept_at = now
        jobs.clean_up(plane.jobs_directory)
        forget_half_written(plane.jobs_directory, now)
        with plane.database.begin() as transaction:
            transaction.execute(delete(LoginSession).where(LoginSession.expires_at < now))
        if (days := self._settings.credential_retention_days) is not None:
            before, is_unused = (
                now - timedelta(days=days),
                EnrolmentToken.id.not_in(select(Node.claim)),
            )
            with plane.database.begin() as transaction:
                transaction.execute(delete(Token).where(Token.expires_at < before))
                transaction.execute(
                    delete(EnrolmentToken).where(EnrolmentToken.expires_at < before, is_unused)
                )
        if (days := self._settings.audit_retention_days) is not None:
            # Whole days, so that the entries about pruning do not crowd the trail.
            midnight = now.replace(hour=0, minute=0, second=0, microsecond=0)
            with plane.change("retention") as change:
                _prune_audit(change, midnight - timedelta(days=days))


def forget_half_written(jobs_directory: Path, now: datetime) -> None:
    """Delete the models that a kill interrupted: no later write has the same name."""
    before = now - ABANDONED
    with suppress(FileNotFoundError):  # A job was deleted meanwhile; the next sweep goes on.
        for path in jobs_directory.rglob("*.tmp"):
            if _HALF_WRITTEN.fullmatch(path.name) and path.stat().st_mtime < before.timestamp():
                path.unlink()


def _prune_audit(change: audit.Change, before: datetime) -> None:
    """Delete the oldest entries, and append one that says where the chain begins now."""
    transaction = change.transaction
    transaction.scalars(select(AuditHead).with_for_update()).one()
    oldest = transaction.scalars(select(AuditEntry).order_by(AuditEntry.number).limit(ENTRIES_MAX))
    if not (old := list(takewhile(lambda entry: entry.at < before, oldest.all()))):
        return
    if (broken_at := audit.follow(audit.beginning(transaction), old).broken_at) is not None:
        get_logger().error("audit_not_pruned", broken_at=broken_at)  # It is the evidence.
        return
    last, connection = old[-1], transaction.connection()
    with _unguarded(connection):
        connection.execute(delete(AuditEntry).where(AuditEntry.number <= last.number))
    after = {"number": last.number, "digest": last.digest}
    change.record("audit_pruned", audit.PRUNING_KIND, "trail", after=after)


@contextmanager
def _unguarded(connection: Connection) -> Iterator[None]:
    """Lift the trigger against deleting, for this transaction alone: an error rolls that back."""
    if connection.dialect.name == "sqlite":
        name = "audit_entry_no_delete"
        definition = text("SELECT sql FROM sqlite_master WHERE name = :name")
        lift, guard = f"DROP TRIGGER {name}", connection.scalar(definition, {"name": name})
    else:
        connection.exec_driver_sql("SET LOCAL lock_timeout = '10s'")
        switch = "ALTER TABLE audit_entry {} TRIGGER audit_entry_append_only"
        lift, guard = switch.format("DISABLE"), switch.format("ENABLE")
    connection.exec_driver_sql(lift)
    yield
    connection.exec_driver_sql(guard)
