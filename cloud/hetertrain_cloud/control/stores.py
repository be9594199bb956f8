"""Where the control plane keeps its state: the database, and the files, models and histories."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from hetertrain_cloud.control.bucket.history import SharedHistory
from hetertrain_cloud.control.bucket.objects import CONTROL, BucketStore, Objects
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.room import Priority
from hetertrain_cloud.control.stored_package import StoredPackage
from hetertrain_cloud.store.file_store import FileStore, FolderStore
from hetertrain_cloud.store.history import JobHistory


@dataclass(frozen=True, slots=True, kw_only=True)
class Stores:
    """What an operation takes if one transaction is not enough; any thread may use it."""

    database: Database
    now: Callable[[], datetime]
    jobs_directory: Path
    files_directory: Path
    objects: Objects | None
    """The shared store, if one takes the place of both directories."""
    local_history: Callable[[Path], JobHistory]
    """Returns the history in a job's folder."""
    allow_older_landlock: bool

    @contextmanager
    def change(self, actor: str, priority: Priority | None = None) -> Iterator[Change]:
        """Make a change: committed at the end, undone if an error leaves it. Its ``priority``
        matters on a full disk; None: that of this thread.
        """
        claim = nullcontext() if priority is None else self.database.room.claim(priority)
        with claim, self.database.begin() as transaction:
            yield Change(transaction, actor, self.now())

    def change_urgently[T](self, actor: str, work: Callable[[Change], T]) -> T:
        """Make a change that a full disk must not block. ``work`` may be undone and repeated."""

        def attempt() -> T:
            with self.change(actor) as change:
                return work(change)

        return self.database.room.insist(attempt)

    @property
    def files(self) -> FileStore:
        """Packages, initial models and release files, by SHA-256."""
        if self.objects is None:
            return FolderStore(self.files_directory)
        return BucketStore(self.objects, CONTROL)

    def models(self, job: str) -> FileStore:
        """Return a job's models."""
        if self.objects is None:
            return FolderStore(self.jobs_directory / job)
        return BucketStore(self.objects, job)

    def history(self, job: str) -> JobHistory:
        """Return a job's history."""
        if self.objects is not None:
            return SharedHistory(self.database, job)
        return self.local_history(self.jobs_directory / job)

    def file(self, name: str) -> Path:
        """Return the path of one of the ``files``. If it is absent, its reader reports that."""
        return self.files.fetch(name) or self.files_directory / name

    def package(self, name: str | None) -> StoredPackage | None:
        """Return the package that a job names, or None if it names none."""
        return None if name is None else StoredPackage(self.file(name), self.allow_older_landlock)
