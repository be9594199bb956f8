"""The rollbacks of jobs that a restore must repeat, because they were made after the backup."""

from collections import defaultdict
from collections.abc import Sequence

from sqlalchemy import Connection, select

from hetertrain_cloud.control.db.tables import AuditEntry, AuditHead, Json


def later_rollbacks(old: Connection, backup: Connection) -> dict[str, list[Json]]:
    """Return, by job, the old audit trail's entries on rollbacks since the backup, oldest first."""
    is_later = AuditEntry.number > backup.execute(select(AuditHead.number)).scalar_one()
    query = select(AuditEntry.object, AuditEntry.action, AuditEntry.after).filter_by(kind="job")
    found = defaultdict[str, list[Json]](list)
    for job, action, after in old.execute(query.where(is_later).order_by(AuditEntry.number)):
        if after is None or (target := after.get("rollback_to")) is None:
            continue
        if action != "version_rollback_failed":
            found[job].append(after)
        while action == "version_rollback_failed" and _last_target(found[job]) == target:
            found[job].pop()  # Each change of the job has repeated the order while it was pending.
    return found


def _last_target(entries: Sequence[Json]) -> int | None:
    return entries[-1]["rollback_to"] if entries else None


def target_among(entries: Sequence[Json], newest: int) -> int | None:
    """Return the version from which a restored job must continue, or None if that is its own.

    Args:
        entries: the job's ``later_rollbacks``.
        newest: its newest version in the backup. A rollback to a later one discards nothing that
            the backup has, and an automatic one that made an earlier one is in the backup.
    """
    missing = (each for each in entries if each.get("version", newest + 1) > newest)
    return _last_target([each for each in missing if each["rollback_to"] <= newest])
