"""Moves an installation from one machine's folders to PostgreSQL and a bucket.

::

    copy the database -> mark it incomplete -> files -> each job, as for a hand-over -> complete

The cloud refuses an incomplete database. After an interruption the same call goes on, and uploads
only what is missing. Everything is read back and compared. The source is only read: whatever needs
converting is converted in a copy.
"""

import fcntl
import hashlib
import re
import shutil
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from sqlalchemy import inspect, select, update
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.aggregator.upgrade.jobs import convert_history
from hetertrain_cloud.backup.create import check_source
from hetertrain_cloud.backup.places import control_database
from hetertrain_cloud.cluster import outbox
from hetertrain_cloud.cluster.database_copy import checksum, copy_database, readable
from hetertrain_cloud.cluster.handover import publish_folder, publish_journal
from hetertrain_cloud.cluster.lease import Lease
from hetertrain_cloud.cluster.publisher import models_in
from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE
from hetertrain_cloud.control.access.pki.shared_authority import bind_certificate
from hetertrain_cloud.control.bucket.objects import CONTROL, Objects, set_names
from hetertrain_cloud.control.bucket.opening import begin_sharing
from hetertrain_cloud.control.bucket.placement import place
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.shared_tables import (
    HISTORY,
    JobPlacement,
    SharedStore,
    StoredObject,
)
from hetertrain_cloud.control.db.tables import AuditEntry, AuditHead, Job
from hetertrain_cloud.control.jobs.jobs import unknown_folders
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.key_holder.key_holders import OWN
from hetertrain_cloud.key_holder.own_key_holder import OwnKeyHolder
from hetertrain_cloud.store.checkpoints import EXPORTS, PROMOTED
from hetertrain_cloud.store.history import LADDER, RESTORED_FILE
from hetertrain_core.base.errors import BackupError
from hetertrain_core.storage.database import LOCK_FILE, read_database
from hetertrain_core.storage.files import sha256_of
from hetertrain_core.storage.store import FILE
from hetertrain_core.storage.upgrade.formats import OLD_INBOX, check_folder

_AUDIT_KIND = "migration"
_PROBE = "installations/probe"


@dataclass(slots=True)
class Migrated:
    """What the target has."""

    jobs: list[str] = field(default_factory=list)
    files: int = 0
    """That were read back from the bucket and compared."""
    bytes: int = 0
    was_complete: bool = False
    """An earlier call had finished, so nothing was done."""
    warnings: list[str] = field(default_factory=list)


def migrate(source: CloudSettings, target: Objects, progress: Callable[[str], None]) -> Migrated:
    """Copy a stopped installation. The temporary folder must have room for its largest job.

    Raises:
        BackupError: the source is missing or running, the target in use, or a copy differs.
        StoreError: a disk, a database or the bucket failed; the same call goes on.
    """
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hetertrain-")))
        original = stack.enter_context(
            control_database(source, "migrate", target.database, allows_standby=True)
        )
        _lock(source, stack)
        check_source(source, original)
        if (source.directory / RESTORED_FILE).exists():
            raise BackupError("incomplete", "the source was just restored: start its cloud once")
        target.bucket.has(_PROBE)  # Wrong keys show before anything is written.
        database = stack.enter_context(closing(readable(original, scratch)))
        return _Migration(source, database, target, scratch, progress).run()


def _lock(source: CloudSettings, stack: ExitStack) -> None:
    """Keep the source's processes from starting, without writing to their lock files."""
    paths = (source.directory / LOCK_FILE, *source.jobs_directory.glob(f"*/{LOCK_FILE}"))
    for path in filter(Path.exists, paths):
        try:
            fcntl.flock(stack.enter_context(path.open("rb")), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BackupError("running", f"{path.parent} is in use: stop the cloud first") from None


class _Migration:
    """One attempt."""

    def __init__(
        self,
        source: CloudSettings,
        database: Database,
        target: Objects,
        scratch: Path,
        progress: Callable[[str], None],
    ) -> None:
        self._source, self._database, self._target = source, database, target
        self._scratch, self._progress = scratch, progress
        self._result = Migrated()

    def run(self) -> Migrated:
        result, target, state = self._result, self._target.database, self._state()

        if not self._has_begun(state):
            self._progress("the database")
            copy_database(self._database, target, self._scratch, partial(self._note, state))
        target.migrate()
        with target.begin() as transaction:
            begin_sharing(transaction, is_complete=False)
            result.was_complete = transaction.get_one(SharedStore, 1).is_complete
            result.jobs = sorted(transaction.scalars(select(Job.name)))
        if result.was_complete:  # Its cloud may be running by now.
            self._target.verify()
            return result
        self._copy_files()
        for job in result.jobs:
            if (self._source.jobs_directory / job).exists():
                self._copy_job(job)
        for folder in unknown_folders(self._source.jobs_directory, result.jobs):
            result.warnings.append(f"{folder} was left out: the database has no such job")
        result.warnings += _about_key_holder(self._source)
        if self._state() != state:
            raise _changed()
        authority = (self._source.authority / CERTIFICATE_FILE).read_text("ascii")
        with target.begin() as transaction:
            # Else the first process would bind its own, which no node may trust.
            bind_certificate(transaction, authority, may_replace=True)
            transaction.execute(update(SharedStore).values(is_complete=True))
        return result

    def _note(self, state: str, transaction: Transaction) -> None:
        """Record the source's state, in the transaction that copies its database."""
        if not self._database.is_shared:  # The target's empty schema was open to a cloud so far.
            begin_sharing(transaction, is_complete=False)
            if transaction.get_one(SharedStore, 1).is_complete:
                text = "a cloud has started on the target: stop it, and name a new, empty database"
                raise BackupError("not_empty", text)
        change = Change(transaction, "migrate", self._target.now())
        change.record("installation_migrated", _AUDIT_KIND, state)

    def _state(self) -> str:
        """Return a digest of the source that changes whenever its cloud does something."""
        with self._database.read() as transaction:
            hasher = hashlib.sha256(transaction.scalars(select(AuditHead.digest)).one().encode())
        folder = self._source.jobs_directory
        for path in sorted(folder.rglob("*")):
            # Whoever reads a job's history leaves an index and an empty log.
            if path.is_file() and not path.name.endswith("-shm") and (found := path.stat()).st_size:
                hasher.update(repr((path.relative_to(folder), found.st_mtime_ns)).encode())
        return hasher.hexdigest()

    def _has_begun(self, state: str) -> bool:
        with self._target.database.read() as transaction:
            if not inspect(transaction.connection()).has_table(AuditEntry.__tablename__):
                return False
            found = transaction.scalar(select(AuditEntry.object).filter_by(kind=_AUDIT_KIND))
        if found not in (None, state):
            raise _changed()
        return found is not None

    def _copy_files(self) -> None:
        target, known = self._target, self._target.named(CONTROL)
        for path in sorted(self._source.files_directory.glob("*")):
            if not re.fullmatch(r"[0-9a-f]{64}(\.damaged)?", path.name):
                continue  # An upload that was interrupted.
            self._progress(f"files/{path.name}")
            if sha256_of(path) != path.name:
                self._result.warnings.append(f"{path} was left out: it is damaged")
            elif path.name not in known or known[path.name].is_damaged:
                with path.open("rb") as file:
                    row = target.upload(CONTROL, file, path.name, target.database.begin)
                with target.database.begin() as transaction:
                    set_names(transaction, CONTROL, {path.name: row.key})
        self._read_back(target.named(CONTROL))

    def _copy_job(self, job: str) -> None:
        self._progress(f"jobs/{job}")
        target, folder = self._target, self._scratch / "jobs" / job
        shutil.copytree(self._source.jobs_directory / job, folder)
        check_folder(folder)
        if (folder / OLD_INBOX).exists():
            convert_history(folder, LADDER)
        with target.database.begin() as transaction:
            place(transaction, job, "")  # The first supervisor to start takes it.
            placement = transaction.get_one(JobPlacement, job)
        lease = Lease(target.database, job, placement.folder, placement.epoch)
        publisher = publish_folder(lease, target, folder)
        for name in (PROMOTED, EXPORTS):
            publisher.publish_files(models_in(folder, (name,)), f"{name}/")
        publish_journal(publisher, folder)
        with closing(read_database(folder / FILE, LADDER)) as own, target.database.read() as shared:
            for name in HISTORY:
                copy = outbox.shared_rows(shared, job, name)
                if checksum(outbox.own_rows(own, name)) != checksum(copy):
                    raise BackupError("damaged", f"the copy of the {name} of {job} differs")
        self._read_back(target.named(job))
        shutil.rmtree(folder)

    def _read_back(self, named: dict[str, StoredObject]) -> None:
        path = self._scratch / "read-back"
        for row in {row.key: row for row in named.values()}.values():
            self._target.download(row, path)
            self._result.files += 1
            self._result.bytes += path.stat().st_size


def _about_key_holder(source: CloudSettings) -> list[str]:
    """Warn of the ledger, which is never copied, and of the fingerprint: replicas remember none."""
    own, listed = OwnKeyHolder(source.state_directory), source.key_holders.addresses().get(OWN)
    pin = f'fingerprint = "{own.remembered() or "FINGERPRINT"}"'
    if listed is not None:
        is_forgotten = listed.fingerprint is None and own.remembered()
        return [f"add {pin} to [{OWN}] in the target's key_holders_file"] if is_forgotten else []
    if problem := source.key_holders.problem():
        return [problem]
    if not own.directory.exists():
        return []
    return [
        f"{own.directory} was left out, and its private jobs and queries need it: run hetertrain "
        f"key-holder --state-directory {own.state_directory} --batch-min 2, and list that as "
        f"[{OWN}] in key_holders_file, with {pin}"
    ]


def _changed() -> BackupError:
    text = "the target has a copy of another installation, or the source has run since"
    return BackupError("not_empty", f"{text}: name a new, empty database")
