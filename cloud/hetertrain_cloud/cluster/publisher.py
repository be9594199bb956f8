"""Copies a job's history to the shared database, and its models to the bucket, under its lease."""

import os
import threading
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO

from sqlalchemy import update
from sqlalchemy.exc import SQLAlchemyError

from hetertrain_cloud.backup.snapshot import pinned
from hetertrain_cloud.cluster import outbox
from hetertrain_cloud.cluster.lease import Lease
from hetertrain_cloud.control.bucket.objects import BucketStore, Objects, digest_of, set_names
from hetertrain_cloud.control.db.shared_tables import StoredObject
from hetertrain_cloud.store.checkpoints import (
    BEST,
    EVALUATED,
    OLDER,
    PROMOTED,
    STRATEGY,
    checkpoint_path,
    versions_in,
)
from hetertrain_core.base.errors import StoreError
from hetertrain_core.storage.database import store_errors

MIRRORED = ("checkpoints", f"checkpoints/{OLDER}", f"checkpoints/{STRATEGY}", EVALUATED, BEST)
"""The folders that the aggregator writes; the store has the same files under the same names."""
Identity = tuple[int, int, int]
"""Inode, size and time of modification: our files are replaced, never changed."""


def reason_of(error: Exception) -> str:
    """Say in one line why a server failed; further lines of a database's error may quote rows."""
    text = str(getattr(error, "orig", None) or error).partition("\n")[0]
    return (text or type(error).__name__)[:400]


def models_in(directory: Path, folders: Iterable[str] = MIRRORED) -> dict[str, Path]:
    """Return the models in some folders of a job, by their names in the store."""
    paths = (path for each in folders for path in (directory / each).glob("version-*.safetensors"))
    return {path.relative_to(directory).as_posix(): path for path in paths}


class Publisher:
    """Of one job's folder. One thread may publish history while another publishes models.

    Raises:
        LeaseError: from every method; the lease is lost.
        SQLAlchemyError, StoreError: database, bucket or disk fails; a later call goes on.
    """

    def __init__(self, lease: Lease, objects: Objects, directory: Path) -> None:
        self._lease, self._objects, self._directory = lease, objects, directory
        self._history_lock = threading.Lock()
        self._life = 0
        self._published = (0, 0)
        """A life of the job's store, and the last entry of its outbox that is published."""
        self._digests: dict[Identity, str] = {}
        self._mirrored: dict[str, Identity] | None = None

    def reopened(self) -> None:
        """Learn that the job's store was opened again: a repaired one has a new outbox."""
        self._life += 1

    @property
    def published(self) -> int:
        """The last entry of the outbox that is published."""
        life, last = self._published
        return last if life == self._life else 0

    def publish_history(self) -> None:
        """Copy all changes of the history."""
        with self._history_lock:
            while True:
                life = self._life
                if (batch := outbox.read_batch(self._directory, self.published)) is None:
                    return
                with self._lease.begin() as transaction:
                    batch.write(transaction, self._lease.job)
                self._published = life, batch.last

    def publish_models(self) -> None:
        """Make the store's models those of the folder at one instant."""
        directory = self._directory
        with store_errors(f"read {directory}"):
            with suppress(FileNotFoundError):  # One has just moved, so there is a change.
                listed = {n: _identity(path.stat()) for n, path in models_in(directory).items()}
                if listed == self._mirrored:
                    return
            with pinned(directory, lambda: models_in(directory), lambda _: None) as (pins, _):
                files = {name: file for name, (file, _) in pins.items()}
                self._publish(files, tuple(f"{each}/" for each in MIRRORED))
                self._mirrored = {n: _identity(os.fstat(f.fileno())) for n, f in files.items()}
        self._digests = {each: self._digests[each] for each in self._mirrored.values()}
        self._objects.sweep(self._lease.begin)

    def publish_files(self, paths: Mapping[str, Path], prefix: str) -> None:
        """Make these files, which do not change, the only ones whose names have a prefix."""
        with store_errors(f"read {self._directory}"), ExitStack() as stack:
            files = {name: stack.enter_context(path.open("rb")) for name, path in paths.items()}
            self._publish(files, (prefix,))

    def _publish(self, files: Mapping[str, IO[bytes]], prefixes: tuple[str, ...]) -> None:
        """Upload what the store lacks, and then replace the names in one transaction."""
        lease, objects = self._lease, self._objects
        before = {n: row for n, row in objects.named(lease.job).items() if n.startswith(prefixes)}
        keys = {row.sha256: row.key for row in before.values() if not row.is_damaged}
        names: dict[str, str | None] = dict.fromkeys(before)
        uploaded: list[str] = []
        try:
            for name, file in files.items():
                if (digest := self._digest(file)) not in keys:
                    keys[digest] = objects.upload(lease.job, file, digest, lease.begin).key
                    uploaded.append(keys[digest])
                names[name] = keys[digest]
        except StoreError:
            with suppress(SQLAlchemyError), lease.begin() as transaction:
                given_up = update(StoredObject).where(StoredObject.key.in_(uploaded))
                transaction.execute(given_up.values(is_pending=False))
            raise
        self.publish_history()  # First, so that whoever sees a best version finds its metrics.
        changed = {n: key for n, key in names.items() if n not in before or before[n].key != key}
        with lease.begin() as transaction:
            set_names(transaction, lease.job, changed)

    def _digest(self, file: IO[bytes]) -> str:
        identity = _identity(os.fstat(file.fileno()))
        if identity not in self._digests:
            self._digests[identity] = digest_of(file)
        return self._digests[identity]

    def mark_kept(self) -> None:
        """Give each promoted version an empty file in the job's folder, where the aggregator looks
        for the versions whose history must stay.
        """
        names = BucketStore(self._objects, self._lease.job).names(PROMOTED)
        with store_errors(f"write in {self._directory}"):
            for version in versions_in(names, PROMOTED):
                if not (path := checkpoint_path(self._directory / PROMOTED, version)).exists():
                    path.parent.mkdir(exist_ok=True)
                    path.touch()


def _identity(status: os.stat_result) -> Identity:
    return status.st_ino, status.st_size, status.st_mtime_ns
