"""Reconciles a restored installation with a fleet that has moved on since the backup.

``amend`` and ``mark_job`` run in the restore, on any release's state, so they touch only what all
releases have. ``take_up`` runs when the cloud next starts, on the current schema.
"""

import secrets
import sqlite3
from contextlib import closing, suppress
from datetime import datetime
from pathlib import Path

from sqlalchemy import case, delete, inspect, select, update

from hetertrain_cloud.backup.key_holder import recall
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import (
    AuditEntry,
    Certificate,
    Job,
    LoginSession,
    Node,
    ShardList,
    number_after,
)
from hetertrain_cloud.control.nodes.enrolment import CERTIFICATE_LIFETIME, ENROLLED
from hetertrain_cloud.control.operations.forgetting import forget
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.store.history import RESTORED_FILE, note_newest
from hetertrain_core.base.errors import BackupError
from hetertrain_core.storage.store import FILE

INCOMPLETE_FILE = ".hetertrain-restore-incomplete"
"""In the state directory, from a restore's first write to its last."""
ACTOR, RESTORED = "restore", "backup_restored"
LOST_ORDERS_MAX = 1 << 20
"""Numbers that are ahead of the clock grow by one for each order, so a restore skips this many."""


def check_complete(settings: CloudSettings) -> None:
    """Refuse half-restored state, for which a start would make a new authority or database.

    Raises:
        BackupError: a restore is under way, or was interrupted.
    """
    if (settings.state_directory / INCOMPLETE_FILE).exists():
        text = f"a restore into {settings.state_directory} has not finished"
        raise BackupError("incomplete", f"{text}: wait for it, or run hetertrain restore again")


def amend(change: Change) -> None:
    """End all logins, and put the jobs' orders ahead of those that nodes hold."""
    change.transaction.connection().execute(delete(LoginSession))
    connection, number = change.transaction.connection(), number_after(0, change.now)
    if any(each["name"] == "order_number" for each in inspect(connection).get_columns("job")):
        connection.execute(update(Job).where(Job.order_number < number).values(order_number=number))


def mark_job(folder: Path) -> int:
    """Have a job continue as a new run, because nodes hold later versions of the one in the backup.
    Return its newest version, or 0.
    """
    folder.mkdir(parents=True, exist_ok=True)
    (folder / RESTORED_FILE).touch()
    # A release that does not know the mark begins a new run if it finds that versions are missing.
    uri = f"{(folder / FILE).absolute().as_uri()}?immutable=1&mode=ro"
    newest = "SELECT run_id, version FROM versions ORDER BY version DESC LIMIT 1"
    with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as store:
        for run_id, version in store.execute(newest):
            note_newest(folder, run_id, version + 1)
            return int(version)
    return 0


def take_up(settings: CloudSettings, database: Database, now: datetime) -> None:
    """At a start, check the key holder. At the first after a restore, also allow for all that the
    lost cloud did until now.
    """
    recall(settings, database)
    mark = settings.directory / RESTORED_FILE
    if not mark.exists():
        return
    with database.begin() as transaction:
        clock = number_after(0, now)
        for column in (Job.order_number, Node.message_number, ShardList.number):
            number = case((column > clock, column + LOST_ORDERS_MAX), else_=clock)
            transaction.execute(update(column.class_).values({column: number}))
        restores = select(AuditEntry.after).where(AuditEntry.action == RESTORED)
        noted = transaction.scalar(restores.order_by(AuditEntry.number.desc()).limit(1)) or {}
        for name in noted.get("forgotten", ()):
            forget(Change(transaction, ACTOR, now), name)
        # Any node may hold a certificate that we do not know. A row stands in for it, so that a
        # revoked node's name goes to no other key while that certificate may be valid.
        nodes = select(Node.name, Node.public_key, Node.state)
        transaction.add_all(
            Certificate(
                serial=secrets.token_hex(19).zfill(40),
                node=name,
                public_key=public_key,
                expires_at=now + CERTIFICATE_LIFETIME,
                is_barred=state not in ENROLLED,
            )
            for name, public_key, state in transaction.execute(nodes).all()
        )
    mark.unlink()
