"""Keeps a restore from reviving what was revoked after the backup.

The state that the restore replaces knows who has access now, so its rows replace the backup's.
Without that state, the operator names what was revoked, and no token is trusted. Both databases
may be of any release, so only the columns that they have are used.
"""

import shutil
import sqlite3
from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from sqlalchemy import Connection, TableClause, column, inspect, select, table
from sqlalchemy.exc import SQLAlchemyError

from hetertrain_cloud.backup.job_rollbacks import later_rollbacks, target_among
from hetertrain_cloud.backup.places import has_file
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.publisher_tables import ListOfPublishers
from hetertrain_cloud.control.db.tables import (
    AuditEntry,
    AuditHead,
    Certificate,
    EnrolmentToken,
    Job,
    Json,
    Node,
    Release,
    Shard,
    Table,
    Token,
    User,
)
from hetertrain_cloud.control.nodes.enrolment import EXPELLED
from hetertrain_cloud.control.settings import CONTROL_DIRECTORY, CloudSettings
from hetertrain_cloud.decisions.lifecycle import ENDED, Phase
from hetertrain_core.base.acceptance import Finding, refusal_text
from hetertrain_core.base.errors import BackupError, StoreError
from hetertrain_core.identity.security import is_issued_by
from hetertrain_core.storage.database import log_of, store_errors
from hetertrain_core.storage.full_disk import is_disk_full

Rows = dict[Any, Json]
"""The rows of a table, by their key."""
OldState = Mapping[type[Table], Rows]
_ACCESS = (User, Token, EnrolmentToken, Node, Certificate, Shard, ListOfPublishers)
"""The tables that decide who has access, each after those that it refers to."""
_NOT_TAKEN = ("share", "rights_heard", "assignments_heard")
"""These columns refer to jobs and audit entries that the backup may lack."""
_BAD_CONTENT = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
"""SQLite reports a missing table or column as ``SQLITE_ERROR``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Revocations:
    """Where to find what was revoked after the backup, and what the operator names of it."""

    old_state: str | None = None
    """A state directory or a database's address. None stands for the directory ``STATE.old``."""
    nodes: tuple[str, ...] = ()
    releases: tuple[str, ...] = ()
    users: tuple[str, ...] = ()
    accepts_missing: bool = False

    @property
    def is_stated(self) -> bool:
        """Whether the operator has named what was revoked, or has stated that nothing was."""
        return self.accepts_missing or any((self.nodes, self.releases, self.users))


def read_old_state(
    settings: CloudSettings, revoked: Revocations, backup: Connection, scratch: Path
) -> OldState | None:
    """Read the state that continues the backup. Return None if the operator does without it.

    Raises:
        BackupError: it is absent, damaged or not a continuation of the backup, and the operator has
            not said what was revoked.
        StoreError: a disk failed or is full. The state may be intact, so no flag overrides this.
    """
    own = settings.state_directory.absolute()
    place = revoked.old_state or f"{own}.old"
    if revoked.old_state is None and Path(place, own.name).is_dir():
        # A second `mv state state.old` has this effect.
        text = f"{place} holds another state directory, which may be newer"
        raise BackupError("old_state_unusable", f"{text}: name the newest one with --old-state")
    try:
        with closing(_open(settings, place, scratch)) as database, database.read() as transaction:
            old = transaction.connection()
            _check_continues(old, backup)
            state: OldState = {model: _rows(old, model) for model in (*_ACCESS, Release, Job)}
            rollbacks = later_rollbacks(old, backup)
            for name, job in state[Job].items():
                job["rollbacks"] = rollbacks.get(name, [])
            return state
    except (OSError, ValueError, StoreError, SQLAlchemyError) as error:
        if _is_disk_failure(error):
            with store_errors("read the old state"):
                raise getattr(error, "orig", error) from None
        if revoked.old_state is None and revoked.is_stated:
            return None
        reason = str(getattr(error, "orig", error)).partition("\n")[0]  # Others may quote rows.
        if revoked.old_state is not None:
            text = f"{reason}: correct --old-state. Leave it out only if that state is lost"
            raise BackupError("old_state_unusable", text) from error
        refusal = Finding(
            "old_state_missing",
            f"the backup would revive what was revoked after it, and {place} cannot say what "
            f"that is: {reason}",
            "Give the old state directory or the old database's address with --old-state. If both "
            "are lost, name what was revoked with --revoke, --rollback and --deactivate",
        )
        raise BackupError(refusal.code, refusal_text([refusal])) from error


def _is_disk_failure(error: Exception) -> bool:
    """Tell whether an error comes from a disk or a permission, and not from the state's content."""
    if isinstance(cause := getattr(error, "orig", error), sqlite3.Error):
        return getattr(cause, "sqlite_errorcode", 0) & 0xFF not in _BAD_CONTENT
    return isinstance(error, OSError) or is_disk_full(error)


def _open(settings: CloudSettings, place: str, scratch: Path) -> Database:
    """Open a server's database, or a copy of a file, which SQLite could otherwise change."""
    if "://" in place:
        has_password = (server := Database(place)).url.password is not None
        if server.is_shared:
            file = None if has_password else settings.database_password_file
            return Database(place, password_file=file, allows_standby=True)
        place = server.url.database or ""
    source = Path(place) if has_file(Path(place)) else Path(place, CONTROL_DIRECTORY, "control.db")
    if not has_file(source):
        raise StoreError(f"there is no SQLite database at {source}")
    copy = shutil.copyfile(source, scratch / "old.db")
    if has_file(log_of(source)):
        shutil.copyfile(log_of(source), log_of(copy))
    return Database(f"sqlite:///{copy}")


def _check_continues(old: Connection, backup: Connection) -> None:
    """Refuse another installation's state, and an earlier one. Audit entries may be pruned."""
    head = select(AuditHead.number, AuditHead.digest)
    number, digest = backup.execute(head).one()
    entry = old.scalar(select(AuditEntry.digest).where(AuditEntry.number == number))
    users = select(User.name, User.created_at)
    is_ours = set(backup.execute(users)) <= set(old.execute(users))
    if not is_ours or old.execute(head).one().number < number or entry not in (None, digest):
        raise StoreError("that state is older than the backup, or of another installation")


def check_authority(old: OldState, backup: Connection, authority: x509.Certificate) -> None:
    """Raise ``BackupError`` if the backup's fleet CA was replaced, as it is after a theft."""
    known = {None, *backup.scalars(select(Node.certificate))}
    certified = [node for node in old[Node].values() if node["certificate"] not in known]
    if newest := max(certified, key=lambda node: node["expires_at"], default=None):
        certificate = x509.load_pem_x509_certificate(newest["certificate"].encode())
        if not is_issued_by(certificate, authority):
            text = "the fleet CA was replaced after this backup: restore a later one"
            raise BackupError("authority_replaced", text)


def carry_over(change: Change, old: OldState, versions: Mapping[str, int]) -> Json:
    """Take access, rollbacks and exclusions from the old state, given the newest version that the
    backup has of each job. Return the vehicles to forget, and the jobs that were stopped.
    """
    connection = change.transaction.connection()
    held = {model: _rows(connection, model) for model in old}
    for kind in (Token, EnrolmentToken):
        _revoke_tokens(change, kind, but=old[kind])
    for name in held[Shard].keys() - old[Shard].keys():
        cells = _table(connection, Shard)
        connection.execute(cells.delete().where(cells.c.name == name))
    for model in _ACCESS:
        _put(change, model, held[model], old[model])
    rolled_back = {n: row for n, row in old[Release].items() if row["state"] == Phase.TAKEN_BACK}
    _put(change, Release, held[Release], rolled_back)
    if old[ListOfPublishers] != held[ListOfPublishers]:
        change.record("publishers_announced", "publishers", "restored")
    forgotten = sorted(held[Node].keys() - old[Node].keys())
    _expel(change, forgotten, "decommissioned")
    jobs = {n: _job(job, old[Job].get(n), versions.get(n, 0)) for n, job in held[Job].items()}
    _put(change, Job, held[Job], jobs)
    stopped = sorted(
        name for name, job in jobs.items() if job["wanted"] != held[Job][name]["wanted"]
    )
    return {"forgotten": forgotten, "stopped": stopped}


def _job(job: Json, old: Json | None, newest: int) -> Json:
    """Return a job with its exclusions and rollbacks. It does not run if it, or its code, was
    withdrawn.
    """
    if old is None or old["created_at"] != job["created_at"]:
        return job | {"wanted": "stopped"}
    codes = [
        (each["specification"].get("task"), each["specification"].get("package"))
        for each in (job, old)
    ]
    wanted = old["wanted"] if codes[0] == codes[1] else "stopped"
    excluded = old.get("excluded") and {
        node: sound and min(sound, newest) for node, sound in old["excluded"].items()
    }
    taken = {"excluded": excluded, "included": old.get("included")}
    if (target := target_among(old["rollbacks"], newest)) is not None:
        taken["rollback_to"] = target
    return job | taken | ({"wanted": wanted} if wanted != "running" else {})


def revoke(change: Change, revoked: Revocations, *, ends_tokens: bool) -> None:
    """Revoke what the operator has named, and all API and enrolment tokens if it ``ends_tokens``.

    Raises:
        BackupError: a name is unknown, or no admin would be left.
    """
    connection = change.transaction.connection()
    named = {Node: revoked.nodes, Release: revoked.releases, User: revoked.users}
    held = {model: _rows(connection, model) if names else {} for model, names in named.items()}
    for model, names in named.items():
        if unknown := set(names) - held[model].keys():
            text = f"the backup has no {model.noun()} {min(unknown)!r}, and cannot revive it"
            raise BackupError(
                f"unknown_{model.noun()}", f"{text}: correct the name, or leave it out"
            )
    _expel(change, revoked.nodes, "revoked")
    end = {"state": Phase.TAKEN_BACK, "state_at": change.now, "reason": "named in a restore"}
    offered = (name for name in revoked.releases if held[Release][name]["state"] not in ENDED)
    _put(change, Release, held[Release], {name: held[Release][name] | end for name in offered})
    closed = {name: held[User][name] | {"is_active": False} for name in revoked.users}
    _put(change, User, held[User], closed)
    left = (user for user in (held[User] | closed).values() if user["is_active"])
    if closed and not any(user["role"] == "admin" and not user.get("issuer") for user in left):
        text = "no admin with a password would be left: keep one, and change that password at once"
        raise BackupError("last_admin", text)
    tokens = _table(connection, Token)
    valid = tokens.update().where(tokens.c.user.in_(closed), tokens.c.revoked_at.is_(None))
    connection.execute(valid.values(revoked_at=change.now))
    for kind in (Token, EnrolmentToken) if ends_tokens else ():
        _revoke_tokens(change, kind)


def _revoke_tokens(change: Change, model: type[Table], but: Collection[str] = ()) -> None:
    held = _rows(change.transaction.connection(), model)
    valid = (key for key, row in held.items() if key not in but and not row["revoked_at"])
    _put(change, model, held, {key: {"revoked_at": change.now} for key in valid})


def _expel(change: Change, names: Collection[str], state: str) -> None:
    connection, out = change.transaction.connection(), {"certificate": None, "expires_at": None}
    held = _rows(connection, Node) if names else {}
    _put(change, Node, held, {name: held[name] | out | {"state": state} for name in names})
    certificates = _table(connection, Certificate)
    own = certificates.update().where(certificates.c.node.in_(names))
    connection.execute(own.values(revoked_at=change.now, is_barred=True))


def _table(connection: Connection, model: type[Table]) -> TableClause:
    """Return a table with the columns that this database has of it; none if it lacks the table."""
    name, schema = model.__tablename__, inspect(connection)
    found = {each["name"] for each in schema.get_columns(name)} if schema.has_table(name) else ()
    known = (each for each in model.__table__.c if each.name in found)
    return table(name, *(column(each.name, each.type) for each in known))


def _rows(connection: Connection, model: type[Table]) -> Rows:
    source, key = _table(connection, model), inspect(model).primary_key[0].name
    found = connection.execute(select(source)).mappings() if source.c else ()
    return {row[key]: dict(row) for row in found}


def _put(change: Change, model: type[Table], held: Rows, wanted: Rows) -> None:
    """Add or change rows, and note in the audit trail what depots and brokers must hear of."""
    connection = change.transaction.connection()
    target, key = _table(connection, model), inspect(model).primary_key[0].name
    columns = set(target.c.keys()).difference(_NOT_TAKEN)
    for name, row in wanted.items() if columns else ():
        before = held.get(name, {})
        values = {c: v for c, v in row.items() if c in columns and (not before or before[c] != v)}
        if not values:
            continue
        write = target.update().where(target.c[key] == name) if before else target.insert()
        connection.execute(write, values)
        if shown := {c: values[c] for c in model.AUDITED if c in values}:
            was = {c: before[c] for c in shown} if before else None
            change.record(
                _action(model, row, is_new=not before), model.noun(), name, before=was, after=shown
            )


def _action(model: type[Table], row: Json, *, is_new: bool) -> str:
    if model is Node:
        return f"node_{row['state']}" if row["state"] in EXPELLED else "node_enrolled"
    if model is Release:
        return "release_taken_back"
    return f"{model.noun()}_{'created' if is_new else 'changed'}"
