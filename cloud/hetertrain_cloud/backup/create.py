"""Takes a backup. It only reads the installation, which may be running, and of an earlier release.

The control plane is pinned first, then each job in turn. So a version that the database names as
promoted or released is never newer than its job's folder in the archive.
"""

import fcntl
import io
import os
import re
import secrets
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import IO

from hetertrain import __version__
from hetertrain_cloud.backup import postgres
from hetertrain_cloud.backup.archive import (
    AUTHORITY,
    CONTROL,
    DATABASE,
    JOBS,
    SQLITE_FILE,
    ArchiveHeader,
    ArchiveWriter,
    BackupSummary,
    Progress,
    is_member_name,
)
from hetertrain_cloud.backup.key_holder import identity_files
from hetertrain_cloud.backup.places import (
    control_database,
    has_file,
    name_of,
    refuse_shared,
    sqlite_file,
)
from hetertrain_cloud.backup.resume import check_complete
from hetertrain_cloud.backup.snapshot import Files, begin_reading, copy_database, files_in, pinned
from hetertrain_cloud.control.access.pki.authority import CERTIFICATE_FILE, KEY_FILE
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.jobs.jobs import unknown_folders
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_cloud.key_holder.own_key_holder import FINGERPRINT_FILE
from hetertrain_core.base.errors import BackupError
from hetertrain_core.storage.database import LOCK_FILE, log_of, own_directory, store_errors
from hetertrain_core.storage.files import sync

SCRATCH_PREFIX = ".hetertrain-backup-"
_BY_DIGEST = re.compile(rf"{CONTROL}/files/([0-9a-f]{{64}})")


def back_up(
    settings: CloudSettings, target: Path | IO[bytes], now: datetime, progress: Progress
) -> BackupSummary:
    """Write a backup to a stream, or to a new private file that appears once it is complete.
    Files that are damaged already are taken as they are, and named in the warnings.

    Raises:
        BackupError: there is no installation, its database is damaged, or the target exists.
        StoreError: a disk or the database failed.
    """
    with control_database(settings, "take the backup", allows_standby=True) as database:
        check_source(settings, database)
        if not isinstance(target, Path):
            # Not the system's temporary folder, which in a container is memory.
            with _scratch(settings.state_directory) as scratch:
                return _Backup(settings, database, scratch).write(target, now, progress)
        _check_target(settings, target)
        with store_errors(f"back up to {target}"), _scratch(target.parent) as scratch:
            partial = scratch / "archive"
            partial.touch(0o600)
            with partial.open("wb") as stream:
                summary = _Backup(settings, database, scratch).write(stream, now, progress)
            sync(partial)
            _check_target(settings, target)
            partial.rename(target)
            sync(target.parent)
            return summary


def check_source(settings: CloudSettings, database: Database) -> None:
    """Raise ``BackupError`` unless the settings name a whole installation on this machine."""
    refuse_shared(settings)
    check_complete(settings)
    keys = (settings.authority / name for name in (KEY_FILE, CERTIFICATE_FILE))
    for path in (*keys, sqlite_file(database)):
        if path is not None and not has_file(path):
            text = f"there is no {path}: give the same settings as to hetertrain cloud"
            raise BackupError("no_installation", text)
    refuse_shared(settings, database)


def _check_target(settings: CloudSettings, target: Path) -> None:
    if os.path.lexists(target):
        raise BackupError("exists", f"{target} exists: name a new file")
    if not target.parent.is_dir():
        raise BackupError("misplaced", f"there is no folder {target.parent}: create it first")
    for folder in (settings.directory, settings.jobs_directory):
        if target.resolve().is_relative_to(folder.resolve()):
            raise BackupError("misplaced", f"{folder} is being backed up: write {target} elsewhere")


@contextmanager
def _scratch(parent: Path) -> Iterator[Path]:
    """Make a private folder, and delete those of backups that were killed."""
    for lock in list(parent.glob(f"{SCRATCH_PREFIX}*/{LOCK_FILE}")):
        with suppress(OSError), lock.open("r+b") as file:
            if file.read():  # Its owner writes to it once it has the lock.
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(lock.parent)
    with (
        tempfile.TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=parent) as folder,
        own_directory(Path(folder)),
    ):
        yield Path(folder)


class _Backup:
    """One backup under way."""

    _archive: ArchiveWriter

    def __init__(self, settings: CloudSettings, database: Database, scratch: Path) -> None:
        self._settings, self._database, self._scratch = settings, database, scratch
        self._file = sqlite_file(database)
        self._warnings: list[str] = []

    def write(self, stream: IO[bytes], now: datetime, progress: Progress) -> BackupSummary:
        settings = self._settings
        # Before the database is pinned: a job that is created later is not missing from it.
        existing = unknown_folders(settings.jobs_directory, ())
        identity, warning = identity_files(settings)
        self._warnings += filter(None, [warning])
        with ExitStack() as stack:
            pins = pinned(settings.directory, self._control_files, self._begin_reading)
            files, source = stack.enter_context(pins)
            header = self._describe(
                source, now, identity.get(FINGERPRINT_FILE, b"").decode().strip()
            )
            self._warnings += [
                f"{folder} was left out: {name_of(self._database)} has no such job. Check "
                "database_url, or move the folder away"
                for folder in unknown_folders(settings.jobs_directory, header.jobs)
                if folder in existing
            ]
            # An open folder keeps its inode, which tells a job from a later one of its name.
            folders: dict[Path, int] = {}
            for folder in (settings.jobs_directory / job for job in header.jobs):
                with suppress(FileNotFoundError):  # It has never run.
                    folders[folder] = os.open(folder, os.O_RDONLY)
                    stack.callback(os.close, folders[folder])
            self._archive = ArchiveWriter(stream, header, progress)
            self._add_database(source)
            self._add(files | {name: (io.BytesIO(v), len(v)) for name, v in identity.items()})
            for folder, descriptor in folders.items():
                self._add_job(folder, os.fstat(descriptor))
        return self._archive.finish().model_copy(update={"warnings": self._warnings})

    def _control_files(self) -> dict[str, Path]:
        found = files_in(self._settings.directory, CONTROL)
        if (own := self._settings.authority_directory) is not None:
            # The user's folder may hold other programs' keys too.
            found = {name: path for name, path in found.items() if not _is_authority(name)}
            ours = (path for path in own.iterdir() if path.name.startswith("authority"))
            found |= {f"{AUTHORITY}/{path.name}": path for path in ours if has_file(path)}
        return {name: path for name, path in found.items() if path.resolve() != self._file}

    def _begin_reading(self, stack: ExitStack) -> sqlite3.Connection | postgres.Server:
        if self._file is not None:
            return begin_reading(self._file, stack)
        server = postgres.server_of(stack.enter_context(self._database.engine.connect()))
        postgres.begin_reading(server)
        return server

    def _describe(
        self, source: sqlite3.Connection | postgres.Server, now: datetime, key_holder: str
    ) -> ArchiveHeader:
        revision = source.execute("SELECT version_num FROM alembic_version").fetchone()
        if revision is None:
            raise BackupError("no_installation", f"{name_of(self._database)} has no schema")
        return ArchiveHeader(
            id=secrets.token_hex(8),
            created_at=now,
            written_by=__version__,
            database="postgresql" if self._file is None else "sqlite",
            schema_revision=revision[0],
            jobs=sorted(name for (name,) in source.execute("SELECT name FROM job")),
            key_holder=key_holder,
        )

    def _add_database(self, source: sqlite3.Connection | postgres.Server) -> None:
        folder = self._scratch / DATABASE
        folder.mkdir()
        if not isinstance(source, sqlite3.Connection):
            postgres.dump(source, folder)
            source.rollback()
        elif not copy_database(source, self._scratch / SQLITE_FILE):
            raise BackupError("damaged", f"{self._file} is damaged: restore an earlier backup")
        for name, path in files_in(folder, DATABASE).items():
            self._add_path(name, path)
            path.unlink()

    def _add_job(self, folder: Path, known: os.stat_result) -> None:
        prefix = f"{JOBS}/{folder.name}"

        def listing() -> dict[str, Path]:
            if not folder.exists() or not os.path.samestat(known, folder.stat()):
                raise BackupError("busy", f"the job {folder.name} was deleted meanwhile: try again")
            stores = set(folder.glob("*.db"))
            return {n: path for n, path in files_in(folder, prefix).items() if path not in stores}

        def begin(stack: ExitStack) -> dict[Path, sqlite3.Connection]:
            return {path: begin_reading(path, stack) for path in sorted(folder.glob("*.db"))}

        with pinned(folder, listing, begin) as (files, stores):
            for path, source in stores.items():
                copy = self._scratch / path.name
                if copy_database(source, copy):
                    self._add_path(f"{prefix}/{path.name}", copy)
                else:  # One job must not leave the others without a backup.
                    self._warnings.append(f"{path} is damaged, and was copied as is")
                    for raw in filter(has_file, (path, log_of(path))):
                        self._add_path(f"{prefix}/{raw.name}", raw)
                copy.unlink(missing_ok=True)
            self._add(files)

    def _add_path(self, name: str, path: Path) -> None:
        with path.open("rb") as file:
            self._add({name: (file, path.stat().st_size)})

    def _add(self, files: Files) -> None:
        for name, (file, size) in files.items():
            if not is_member_name(name):
                self._warnings.append(f"{name!r} was left out: its name is not printable")
                continue
            digest = self._archive.add(name, file, size)
            if (named := _BY_DIGEST.fullmatch(name)) and named[1] != digest:
                self._warnings.append(f"{file.name} is damaged, and was copied as is")


def _is_authority(name: str) -> bool:
    return name.startswith(f"{AUTHORITY}/")
