"""Restores a backup into an empty installation.

::

    mark as incomplete -> unpack aside, verify -> name the backup in the mark
        -> load the database, all or nothing -> move the files in -> remove the mark

The cloud refuses to start while the mark is there. After a kill the same command does it all again,
and skips what is in place: a file with the same content, and a database whose audit trail has this
very restore. Nothing is overwritten, and only the folder for unpacking is deleted.
"""

import errno
import filecmp
import secrets
import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing
from datetime import datetime
from itertools import chain
from pathlib import Path
from typing import IO

from alembic.script import ScriptDirectory
from sqlalchemy import inspect, select

from hetertrain_cloud.backup import postgres
from hetertrain_cloud.backup.archive import (
    AUTHORITY,
    BLOCK_BYTES,
    CONTROL,
    DATABASE,
    JOBS,
    SQLITE_FILE,
    ArchiveReader,
    BackupSummary,
)
from hetertrain_cloud.backup.old_state import (
    Revocations,
    carry_over,
    check_authority,
    read_old_state,
    revoke,
)
from hetertrain_cloud.backup.places import control_database, name_of, refuse_shared, sqlite_file
from hetertrain_cloud.backup.resume import ACTOR, INCOMPLETE_FILE, RESTORED, amend, mark_job
from hetertrain_cloud.control import db
from hetertrain_cloud.control.access.pki.authority import (
    CERTIFICATE_FILE,
    CLOCK_SKEW,
    KEY_FILE,
    PASSPHRASE_FILE,
)
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import AuditEntry, Json
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.store.history import LADDER, RESTORED_FILE
from hetertrain_core.base.errors import BackupError, CredentialError, StoreError
from hetertrain_core.identity.security import load_or_make_key, read_certificate, write_private
from hetertrain_core.protocol.topics import is_name
from hetertrain_core.storage.database import LOCK_FILE, log_of, own_directory
from hetertrain_core.storage.files import reserved_temporary, sync, write_whole
from hetertrain_core.storage.notes import unseal
from hetertrain_core.storage.store import FILE
from hetertrain_core.storage.upgrade.formats import FOLDER_FILE, JOB_FOLDER_FORMAT

STAGING = ".hetertrain-restore"
_AUDIT_KIND = "backup"
_SQLITE_MAGIC, _USER_VERSION = b"SQLite format 3\0", slice(60, 64)


def verify(archive: ArchiveReader, folder: Path | None = None) -> BackupSummary:
    """Check that an archive is whole and that this release can use it; unpack it into ``folder``.

    Raises:
        BackupError: it is damaged, truncated or newer.
        OSError: a disk failed.
    """
    header, store_schemas = archive.header, [0]
    stamps: set[str] = set()
    dump = SQLITE_FILE if header.database == "sqlite" else f"{DATABASE}/{postgres.SCHEMA_FILE}"
    missing = {dump, f"{AUTHORITY}/{KEY_FILE}", f"{AUTHORITY}/{CERTIFICATE_FILE}"}

    def take(name: str, blocks: Iterator[bytes]) -> None:
        missing.discard(name)
        first = next(blocks, b"")
        if Path(name).match(f"{JOBS}/*/{FILE}") and first.startswith(_SQLITE_MAGIC):
            store_schemas.append(int.from_bytes(first[_USER_VERSION]))
        if Path(name).match(f"{JOBS}/*/{FOLDER_FILE}"):
            stamps.add(unseal(first.decode(errors="replace")) or "")
        if folder is not None:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            with (folder / name).open("xb") as file:
                file.writelines(chain((first,), blocks))

    summary = archive.read(take)
    if missing:
        raise archive.damaged(f"{min(missing)} is missing")
    if not all(map(is_name, header.jobs)):
        raise archive.damaged("a job's name is invalid")
    migrations = ScriptDirectory(str(Path(db.__file__).with_name("migrations")))
    if header.schema_revision > max(migrations.get_heads()):
        raise archive.newer(f"database schema {header.schema_revision}")
    if max(store_schemas) > len(LADDER):
        raise archive.newer(f"job schema {max(store_schemas)}")
    stamp = max(stamps | {JOB_FOLDER_FORMAT}, key=lambda name: (len(name), name))
    if stamp != JOB_FOLDER_FORMAT:
        raise archive.newer(f"job format {stamp}")
    return summary


def restore(
    settings: CloudSettings, archive: ArchiveReader, now: datetime, revoked: Revocations
) -> BackupSummary:
    """Restore an archive to where the settings keep state, or finish an interrupted restore of it.

    Raises:
        BackupError: the archive is unusable, the target is running, not empty or does not fit, or
            nothing says what was revoked since.
        StoreError: a disk or the database failed.
    """
    refuse_shared(settings)
    with control_database(settings, f"restore {archive.name}") as database:
        header, kind = archive.header, database.url.get_backend_name()
        if header.database != kind:
            text = f"{archive.name} is a backup of {header.database}, but database_url names {kind}"
            raise BackupError("other_database", f"{text}: restore to the same kind")
        with _own(settings.directory):
            return _Restore(settings, database, archive, now, revoked).run()


def _own(directory: Path) -> IO[str]:
    _make_private(directory)
    try:
        return own_directory(directory)
    except StoreError as error:
        if isinstance(error.__cause__, BlockingIOError):
            raise BackupError("running", str(error)) from error
        raise


class _Restore:
    """One restore under way; its process owns the control plane's folder."""

    def __init__(
        self,
        settings: CloudSettings,
        database: Database,
        archive: ArchiveReader,
        now: datetime,
        revoked: Revocations,
    ) -> None:
        self._settings, self._database, self._archive = settings, database, archive
        self._now, self._revoked = now, revoked
        self._file = sqlite_file(database)
        self._versions: dict[str, int] = {}
        self._notes: list[str] = []
        self._staging = settings.state_directory / STAGING
        self._mark = settings.state_directory / INCOMPLETE_FILE
        marked = self._mark.read_text("utf-8", "replace") if self._mark.exists() else ""
        self._is_resumed = marked.startswith(f"{archive.header.id}-")
        self._id = marked if self._is_resumed else f"{archive.header.id}-{secrets.token_hex(4)}"

    def run(self) -> BackupSummary:
        is_loaded = self._is_loaded()
        if not self._is_resumed:
            self._check_empty()
            write_private(self._mark, b"")
        try:
            shutil.rmtree(self._staging, ignore_errors=True)
            self._staging.mkdir(0o700)
            summary = verify(self._archive, self._staging)
            self._check_clock()
            self._check_passphrase()
            moves = self._prepare_files()
            write_private(self._mark, self._id.encode())
            self._load(is_loaded=is_loaded)
            _move_all(moves)
        except BackupError:
            if not self._is_resumed:  # Every refusal comes before anything is in place.
                self._mark.unlink()
            raise
        finally:
            shutil.rmtree(self._staging, ignore_errors=True)
        self._mark.unlink()
        sync(self._mark.parent)
        return summary.model_copy(update={"warnings": self._notes})

    def _is_loaded(self) -> bool:
        """Tell whether the database is this restore's, or empty; refuse any other."""
        if self._file is not None:
            if not self._file.exists() and not log_of(self._file).exists():
                return False
            if not self._is_resumed:
                raise _not_empty(self._file)
        ours = select(AuditEntry.number).filter_by(kind=_AUDIT_KIND, object=self._id)
        with self._database.read() as transaction:
            tables = inspect(transaction.connection()).get_table_names()
            if AuditEntry.__tablename__ in tables and transaction.scalar(ours):
                return True
        if tables or self._file is not None:
            text = f"{name_of(self._database)} is in use: restore into a new, empty database"
            raise BackupError("not_empty", text)
        return False

    def _check_empty(self) -> None:
        settings = self._settings
        for folder in filter(Path.exists, (settings.directory, settings.jobs_directory)):
            for path in sorted(folder.iterdir()):
                if path.name not in (LOCK_FILE, "lost+found"):
                    raise _not_empty(path)

    def _check_clock(self) -> None:
        """Orders and runs are numbered by the clock, and nodes ignore lower numbers."""
        if self._now + CLOCK_SKEW < (taken := self._archive.header.created_at):
            text = (
                f"{self._archive.name} was taken at {taken:%F %R %Z}, but it is "
                f"{self._now:%F %R %Z}"
            )
            raise BackupError("clock_behind", f"{text} here: set this machine's clock")

    def _check_passphrase(self) -> None:
        folder, file = self._staging / AUTHORITY, self._settings.authority_passphrase_file
        if file is not None and not file.exists():  # It may come with the backup.
            file = next((s for s, target in self._files() if target == file.resolve()), file)
        try:
            passphrase = (file or folder / PASSPHRASE_FILE).read_bytes().strip()
            load_or_make_key(folder / KEY_FILE, passphrase)
        except (FileNotFoundError, CredentialError) as error:
            raise BackupError(
                "passphrase",
                f"the authority's key in {self._archive.name} cannot be opened: set "
                "authority_passphrase_file to the passphrase that the installation had",
            ) from error

    def _files(self) -> Iterator[tuple[Path, Path]]:
        """Yield each unpacked file but the database's, with where it belongs."""
        settings, staging = self._settings, self._staging
        homes = {
            staging / AUTHORITY: settings.authority,
            staging / CONTROL: settings.directory,
            staging / JOBS: settings.jobs_directory,
        }
        for source in sorted(filter(Path.is_file, staging.rglob("*"))):
            if (folder := next(filter(source.is_relative_to, homes), None)) is not None:
                target = (homes[folder] / source.relative_to(folder)).resolve()
                if target != self._file:  # The source may have had an unused file of that name.
                    yield source, target

    def _prepare_files(self) -> list[tuple[Path, Path]]:
        """Return the moves that are left to do."""
        (self._staging / CONTROL / RESTORED_FILE).touch()
        for job in self._archive.header.jobs:
            self._versions[job] = mark_job(self._staging / JOBS / job)
        moves = []
        for source, target in self._files():
            if not target.exists():
                moves.append((source, target))
            elif not filecmp.cmp(source, target, shallow=False):
                text = f"{target} is not the one in {self._archive.name}"
                raise BackupError("foreign", f"{text}: move it away, or use its own backup")
        return moves

    def _load(self, *, is_loaded: bool) -> None:
        if is_loaded:
            with self._database.begin() as transaction:
                revoke(Change(transaction, ACTOR, self._now), self._revoked, ends_tokens=False)
            return
        if self._file is None:
            with self._database.begin() as transaction:
                server = postgres.server_of(transaction.connection())
                postgres.load(server, self._staging / DATABASE)
                self._amend(Change(transaction, ACTOR, self._now))
            return
        staged = self._staging / SQLITE_FILE
        with closing(Database(f"sqlite:///{staged}")) as database, database.begin() as transaction:
            self._amend(Change(transaction, ACTOR, self._now))
        if log_of(staged).exists():  # Closing reports no failure to merge the log.
            raise OSError(errno.EIO, "the database was not written completely", str(staged))
        _move_all([(staged, self._file)])

    def _amend(self, change: Change) -> None:
        backup = change.transaction.connection()
        old = read_old_state(self._settings, self._revoked, backup, self._staging)
        after: Json = {"credentials_revoked": old is None}
        if old is None:
            self._notes.append(
                "without the old state, all API and enrolment tokens were revoked. Repeat later "
                "changes of passwords and roles, exclusions and `publisher announce`"
            )
        else:
            authority = read_certificate(self._staging / AUTHORITY / CERTIFICATE_FILE)
            check_authority(old, backup, authority)
            after |= carry_over(change, old, self._versions)
            self._notes += [
                f"the job {name} does not run, because it was stopped, deleted or given other "
                "code after the backup"
                for name in after["stopped"]
            ]
        revoke(change, self._revoked, ends_tokens=old is None)
        amend(change)
        after["taken_at"] = self._archive.header.created_at.isoformat()
        change.record(RESTORED, _AUDIT_KIND, self._id, after=after)


def _not_empty(path: Path) -> BackupError:
    text = f"{path} exists: move the old state away, or restore into another state directory"
    return BackupError("not_empty", text)


def _make_private(folder: Path) -> None:
    if not folder.exists():
        _make_private(folder.parent)
        folder.mkdir(0o700, exist_ok=True)
        sync(folder.parent)


def _move_all(moves: Sequence[tuple[Path, Path]]) -> None:
    """Put each source at its target, private, durable and whole, also on another file system."""
    for source, target in moves:
        _move(source, target)
    for folder in {target.parent for _, target in moves}:
        sync(folder)


def _move(source: Path, target: Path) -> None:
    _make_private(target.parent)
    source.chmod(0o600)
    sync(source)
    try:
        source.rename(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        with source.open("rb") as file:
            blocks = iter(lambda: file.read(BLOCK_BYTES), b"")
            write_whole(target, blocks, reserved_temporary(target), mode=0o600)
