"""The right to publish for a job: a row in the database, whose epoch rises with each holder.

Every write of a holder ends with ``UPDATE … WHERE epoch = ours``, and is rolled back if that finds
no row. Only the job's folder can take the lease: each holder writes a random claim into the folder
and then into the row, so of two copies of a volume the one that took it last keeps it.
"""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from sqlalchemy import text, update
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.bucket.placement import end_sessions, session_name
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.engines import SILENCE_SECONDS, limit_silence
from hetertrain_cloud.control.db.shared_tables import JobPlacement
from hetertrain_core.base.errors import TransportError
from hetertrain_core.storage.files import write_whole

LEASE_SECONDS = 3.0
"""A confirmation allows sending for this long; a takeover waits as long."""
CONFIRM_SECONDS = 10.0
"""A confirmation gives up on a silent server in time to retry before its process exits."""
MARK_FILE = "placement"
"""In a job's folder: the placement's ``folder``, and then the newest claims."""
CLAIMS_KEPT = 16
"""A database that has failed over may have forgotten the last ones."""
_LIMITS = """
SELECT set_config('application_name', :name, true), set_config('statement_timeout', '30s', true),
    set_config('idle_in_transaction_session_timeout', '30s', true)
"""


class LeaseError(TransportError):
    """Another process has the job's lease, or the job was moved or deleted."""


@dataclass(frozen=True, slots=True)
class Lease:
    """One epoch of one job's lease; any thread may use it.

    Raises:
        LeaseError: from every method; the lease is lost, and nothing was written.
        SQLAlchemyError: the database cannot be reached.
    """

    database: Database
    job: str
    folder: str
    epoch: int

    @contextmanager
    def begin(
        self, silence_seconds: float = SILENCE_SECONDS, /, **noted: object
    ) -> Iterator[Transaction]:
        """Work in a transaction that commits only under this lease; ``noted``: columns of the
        placement to set with it.
        """
        with self.database.begin() as transaction:
            _limit(transaction, self.folder, silence_seconds)
            yield transaction
            transaction.flush()
            # Last, so that the row is locked only for the commit.
            ours = update(JobPlacement).filter_by(
                job=self.job, folder=self.folder, epoch=self.epoch
            )
            ours = ours.values({"epoch": self.epoch} | noted)
            if not transaction.connection().execute(ours).rowcount:
                raise LeaseError(f"epoch {self.epoch} of the lease of {self.job} has ended")

    def confirm(self, **noted: object) -> None:
        """Make the conditional write alone."""
        with self.begin(CONFIRM_SECONDS, **noted):
            pass


def take_lease(database: Database, job: str, directory: Path) -> Lease:
    """Begin a new epoch for the job's folder, which the caller owns.

    Raises:
        LeaseError: the job is not placed in this folder.
        SQLAlchemyError, StoreError: the database or the disk fails.
    """
    mark = read_mark(directory)
    with database.read() as transaction:
        placement = transaction.get(JobPlacement, job)
    if placement is None or not placement.has_arrived or placement.claim not in mark:
        raise LeaseError(f"{job} is not placed in {directory}")
    claims, claim = mark[1 : mark.index(placement.claim) + 1], secrets.token_hex(16)
    write_mark(directory, placement.folder, *claims[-CLAIMS_KEPT:], claim)
    with database.begin() as transaction:
        end_sessions(transaction, placement.folder)
        _limit(transaction, placement.folder)
        same = update(JobPlacement).filter_by(job=job, claim=placement.claim)
        taken = same.values(
            claim=claim, epoch=JobPlacement.epoch + 1, is_published=False, problem=""
        )
        epoch = transaction.connection().scalar(taken.returning(JobPlacement.epoch))
    if epoch is None:
        raise LeaseError(f"another process has just taken the lease of {job}")
    return Lease(database, job, placement.folder, epoch)


def _limit(transaction: Transaction, folder: str, silence_seconds: float = SILENCE_SECONDS) -> None:
    """Give a transaction deadlines, and the name by which a takeover ends it."""
    if transaction.connection().dialect.name == "postgresql":
        limit_silence(transaction.connection(), silence_seconds)
        transaction.execute(text(_LIMITS), {"name": session_name(folder)})


def read_mark(directory: Path) -> list[str]:
    """Return a folder's mark; empty: it has none."""
    try:
        return (directory / MARK_FILE).read_text(encoding="ascii", errors="replace").split()
    except FileNotFoundError, NotADirectoryError:
        return []


def write_mark(directory: Path, folder: str, *claims: str) -> None:
    """Mark a folder durably; the first claim of a placement equals its ``folder``."""
    write_whole(directory / MARK_FILE, ("\n".join((folder, *claims, "")).encode(),))
