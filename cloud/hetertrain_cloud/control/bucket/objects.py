"""Files in a bucket, with their names in the database.

::

    row of the object -> conditional PUT under a new key -> name it -> unname it -> DELETE -> no row

No key is used twice and no object is overwritten, so only a transaction changes what readers see,
and a lease can fence that. Clean-up goes by the rows and never lists the bucket: it cannot delete
what another installation wrote.
"""

import hashlib
import io
import secrets
import threading
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import IO

from sqlalchemy import Select, delete, exists, or_, select, update
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.bucket.cache import FILES, MODELS, ObjectCache
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.problems import not_found
from hetertrain_cloud.control.db.shared_tables import SharedStore, StoredName, StoredObject, upsert
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.store.bucket import BLOCK_BYTES, Bucket
from hetertrain_cloud.store.file_store import draft_beside
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.storage.database import store_errors
from hetertrain_core.storage.files import sha256_of, sync

CONTROL = ""
"""The owner of packages, initial models and release files."""
ABANDONED = timedelta(days=1)
"""An upload that has no name after this long never gets one."""
SWEEP_OBJECTS_MAX = 1000
Begin = Callable[[], AbstractContextManager[Transaction]]
"""Begins a transaction, which may be fenced."""


class DamagedObjectError(StoreError):
    """The store answers, but a file in it is missing or altered."""


class Objects:
    """The objects of one installation; any thread may use it.

    Raises:
        StoreError: from every method that reaches the bucket; it fails, or is not this database's.
        SQLAlchemyError: the database cannot be reached.
    """

    def __init__(
        self, database: Database, bucket: Bucket, cache: ObjectCache, now: Callable[[], datetime]
    ) -> None:
        self.database, self.bucket, self.cache, self.now = database, bucket, cache, now
        self._is_verified = False
        self._sweeping = threading.Lock()

    def verify(self) -> None:
        """Insist that the bucket is this database's; the first writer marks it."""
        if self._is_verified:
            return
        with self.database.read() as transaction:
            mark = f"installations/{transaction.scalars(select(SharedStore.installation)).one()}"
            is_used = transaction.scalar(select(StoredName.key).limit(1)) is not None
        if not self.bucket.has(mark):
            if is_used:
                raise StoreError(
                    f"{self.bucket.url} lacks {mark}, so it is not the store of this database: "
                    "check store_url and store_endpoint"
                )
            self.bucket.put(mark, io.BytesIO(b"Heter-Train keeps its files beside this folder.\n"))
        self._is_verified = True

    def upload(self, owner: str, file: IO[bytes], sha256: str, begin: Begin) -> StoredObject:
        """Write an object, which has no name yet."""
        self.verify()
        key = f"{f'jobs/{owner}' if owner else 'files'}/{secrets.token_hex(16)}"
        row = StoredObject(key=key, sha256=sha256, written_at=self.now(), is_pending=True)
        with begin() as transaction:
            transaction.add(row)
        try:
            self.bucket.put(key, file)
        except StoreError:
            self._is_verified = False  # So that an outage does not add a row for each attempt.
            raise
        return row

    def download(self, row: StoredObject, path: Path) -> None:
        """Write an object to a durable file, and verify it.

        Raises:
            DamagedObjectError: it is missing or altered.
        """
        self.verify()
        with store_errors(f"write {path}"):
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("wb") as file:
                is_found = self.bucket.get(row.key, file)
            sync(path)
            is_damaged = not is_found or sha256_of(path) != row.sha256
            if is_damaged:
                path.unlink()
        if is_damaged != row.is_damaged:
            with self.database.begin() as transaction:
                this = update(StoredObject).where(StoredObject.key == row.key)
                transaction.execute(this.values(is_damaged=is_damaged))
        if is_damaged:
            what = "altered: its SHA-256 does not match" if is_found else "missing"
            raise DamagedObjectError(f"{self.bucket.url}/{row.key} is {what}")

    def named(self, owner: str) -> dict[str, StoredObject]:
        """Return an owner's objects by name."""
        with self.database.read() as transaction:
            return {row[0]: row[1] for row in transaction.execute(_named(owner))}

    def sweep(self, begin: Begin) -> None:
        """Delete objects without a name."""
        has_name = exists().where(StoredName.key == StoredObject.key)
        is_over = or_(~StoredObject.is_pending, StoredObject.written_at < self.now() - ABANDONED)
        with self.database.read() as transaction:
            garbage = select(StoredObject.key).where(~has_name, is_over).limit(SWEEP_OBJECTS_MAX)
            keys = transaction.scalars(garbage).all()
        for key in keys:
            self.verify()
            self.bucket.delete(key)
            with begin() as transaction:
                transaction.execute(delete(StoredObject).where(StoredObject.key == key))

    def sweep_soon(self) -> None:
        """Sweep in a thread, unless one is at it: a slow bucket must not hold up the caller."""

        def run() -> None:
            try:
                self.sweep(self.database.begin)
            except (StoreError, SQLAlchemyError) as error:
                get_logger().error("store_not_swept", error=str(error))
            finally:
                self._sweeping.release()

        if self._sweeping.acquire(blocking=False):
            threading.Thread(target=run, name="sweep", daemon=True).start()


def set_names(transaction: Transaction, owner: str, keys: Mapping[str, str | None]) -> None:
    """Give names to objects by their keys; None takes a name away."""
    rows = [{"owner": owner, "name": name, "key": key} for name, key in keys.items() if key]
    upsert(transaction, StoredName, rows)
    uploaded = StoredObject.key.in_({row["key"] for row in rows}) & StoredObject.is_pending
    transaction.execute(update(StoredObject).where(uploaded).values(is_pending=False))
    gone = StoredName.name.in_([name for name, key in keys.items() if key is None])
    transaction.execute(delete(StoredName).where(StoredName.owner == owner, gone))


def digest_of(file: IO[bytes]) -> str:
    """Return the SHA-256 of an open file."""
    hasher = hashlib.sha256()
    file.seek(0)
    for block in iter(partial(file.read, BLOCK_BYTES), b""):
        hasher.update(block)
    return hasher.hexdigest()


def _named(owner: str) -> Select[str, StoredObject]:
    return select(StoredName.name, StoredObject).join(StoredObject).where(StoredName.owner == owner)


@dataclass(frozen=True, slots=True)
class BucketStore:
    """The ``FileStore`` of one owner: a job, or ``CONTROL``."""

    objects: Objects
    owner: str

    @property
    def directory(self) -> Path:
        """Where fetched files are, by SHA-256. Nodes may ask for any of the control plane's."""
        return self.objects.cache.directory / (MODELS if self.owner else FILES)

    def names(self, *folders: str) -> dict[str, float]:
        """List folders, from the database."""
        found = self.objects.named(self.owner).items()
        return {
            n: row.written_at.timestamp() for n, row in found if n.rpartition("/")[0] in folders
        }

    def has(self, name: str) -> bool:
        """Tell whether there is a file that is not known to be damaged."""
        return (row := self._find(name)) is not None and not row.is_damaged

    def fetch(self, name: str) -> Path | None:
        """Return the cached copy; download it first if there is none."""
        cache = self.objects.cache
        if (row := self._find(name)) is None:
            return None
        path = self.directory / row.sha256
        if not cache.find(path, row.written_at):
            with draft_beside(path) as draft:
                try:
                    self.objects.download(row, draft)
                except DamagedObjectError:
                    if (now := self._find(name)) is None or now.key != row.key:
                        return self.fetch(name)  # It was replaced or deleted meanwhile.
                    raise
                cache.add(path, draft, row.written_at)
        return path

    def draft(self, name: str) -> AbstractContextManager[Path]:
        """Lend a path in the cache."""
        return draft_beside(self.directory / Path(name).name)

    def put(self, name: str, draft: Path) -> Path:
        """Upload a draft, name it, and keep it in the cache.

        Raises:
            ProblemError: 404, the job was deleted meanwhile.
        """
        objects, owner = self.objects, self.owner
        with store_errors(f"read {draft}"), draft.open("rb") as file:
            row = objects.upload(owner, file, digest_of(file), objects.database.begin)
        with objects.database.begin() as transaction:
            # Else a later job of this name would find the file.
            if owner and transaction.get(Job, owner, with_for_update=True) is None:
                raise not_found("job", owner)
            set_names(transaction, owner, {name: row.key})
        path = self.directory / row.sha256
        with store_errors(f"write {path}"):
            objects.cache.add(path, draft, row.written_at)
        return path

    def delete(self, name: str) -> None:
        """Take a name away; the next sweep deletes its object."""
        with self.objects.database.begin() as transaction:
            set_names(transaction, self.owner, {name: None})

    def damaged(self) -> dict[str, str]:
        """Return the files that a reader, on any machine, found missing or altered."""
        with self.objects.database.read() as transaction:
            found = transaction.execute(_named(self.owner).where(StoredObject.is_damaged))
            return {name: f"{self.objects.bucket.url}/{row.key}" for name, row in found}

    def _find(self, name: str) -> StoredObject | None:
        with self.objects.database.read() as transaction:
            found = transaction.execute(_named(self.owner).where(StoredName.name == name)).first()
        return None if found is None else found[1]
