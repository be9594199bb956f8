"""A job's folder on its way between supervisors, through the store.

Leaving, a supervisor adds the journal and the folder's other files to the models that the store has
already, and the next one gets the same folder: the same run goes on. Without the journal, the next
one rebuilds the history from the database, and rolls back to the newest checkpoint: a new run, with
the version after the last that can have been broadcast.
"""

import secrets
import shutil
import sqlite3
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from sqlalchemy import ColumnElement, delete

from hetertrain_cloud.backup.snapshot import begin_reading, copy_database
from hetertrain_cloud.cluster import outbox
from hetertrain_cloud.cluster.lease import (
    LEASE_SECONDS,
    MARK_FILE,
    Lease,
    LeaseError,
    read_mark,
    take_lease,
    write_mark,
)
from hetertrain_cloud.cluster.publisher import MIRRORED, Publisher, models_in
from hetertrain_cloud.control.bucket.history import SharedHistory
from hetertrain_cloud.control.bucket.objects import CONTROL, DamagedObjectError, Objects
from hetertrain_cloud.control.bucket.placement import HANDOVER, JOURNAL, loss_of, reassign
from hetertrain_cloud.control.db.shared_tables import (
    HISTORY,
    JobPlacement,
    RetiredFolder,
    StoredName,
    StoredObject,
    columns_of,
)
from hetertrain_cloud.control.jobs.jobs import clean_up, delete_folder
from hetertrain_cloud.control.jobs.models import order_rollback
from hetertrain_cloud.control.operations import forgetting
from hetertrain_cloud.store.checkpoints import EXPORTS, PROMOTED, kept_versions
from hetertrain_cloud.store.erasure import erase_history
from hetertrain_cloud.store.history import LADDER, NEWEST_FILE, RESTORED_FILE, note_newest
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.storage.database import (
    LOCK_FILE,
    PAGE_BYTES,
    open_database,
    own_directory,
    store_errors,
)
from hetertrain_core.storage.files import sha256_of, sync
from hetertrain_core.storage.store import FILE, LOG_BYTES

INITIAL_FILE = "initial.safetensors"
"""In a job's folder: its initial model, so that an aggregator starts without the bucket."""
_STAYING = (LOCK_FILE, MARK_FILE, INITIAL_FILE, FILE, f"{FILE}-wal")
_ARRIVING = ".arriving-"


def settle(objects: Objects, job: str, directory: Path) -> None:
    """Publish what an aggregator that has ended did not, and hand the job over if it is to move.

    Raises:
        LeaseError, SQLAlchemyError, StoreError: it is not done; nothing is lost.
    """
    with own_directory(directory):
        lease = take_lease(objects.database, job, directory)
        publisher = publish_folder(lease, objects, directory)
        lease.confirm(is_published=True)
        with objects.database.read() as transaction:
            if transaction.get_one(JobPlacement, job).move_to is None:
                return
        publish_journal(publisher, directory)
        with objects.database.begin() as transaction:
            placement = transaction.get(JobPlacement, job, with_for_update=True)
            ours = lease.folder, lease.epoch
            if placement is None or (placement.folder, placement.epoch) != ours:
                raise LeaseError(f"{job} was moved or deleted while it was handed over")
            if placement.move_to is None:  # The move was cancelled.
                transaction.execute(delete(StoredName).where(*_handover_of(job)))
            else:
                get_logger().info("job_handed_over", job=job, supervisor=placement.move_to)
                reassign(transaction, placement, placement.move_to)


def erase(objects: Objects, job: str, directory: Path, nodes: Sequence[str]) -> None:
    """Take forgotten vehicles out of a job's history, in its folder and in the shared database.

    Raises:
        LeaseError, SQLAlchemyError, StoreError: it is not done, and can be repeated.
    """
    with own_directory(directory):
        lease = take_lease(objects.database, job, directory)
        erase_history(directory, nodes, lambda: publish_folder(lease, objects, directory))
    forgetting.note_erased(objects.database, job, nodes)


def publish_folder(lease: Lease, objects: Objects, directory: Path) -> Publisher:
    """Publish history and models of a folder that the caller owns, and no aggregator works in."""
    with store_errors(f"write in {directory}"):
        database, damage = open_database(directory / FILE, LADDER, PAGE_BYTES, LOG_BYTES)
        with closing(database), database:
            if damage:  # The aggregator will not see that any more, and must begin a new run.
                get_logger().error("journal_damaged", job=lease.job, damage=damage)
                (directory / RESTORED_FILE).touch()
            database.execute("BEGIN")
            outbox.install(database)
    publisher = Publisher(lease, objects, directory)
    publisher.publish_history()
    publisher.publish_models()
    return publisher


def publish_journal(publisher: Publisher, directory: Path) -> None:
    """After ``publish_folder``: upload the journal, and every file that is not in the store yet."""
    models = models_in(directory, (*MIRRORED, PROMOTED, EXPORTS))
    with store_errors(f"read {directory}"), ExitStack() as stack:
        paths = {
            HANDOVER + name: path
            for path in directory.rglob("*")
            if (name := path.relative_to(directory).as_posix()) not in (*models, *_STAYING)
            and path.is_file()
            and not name.endswith((".tmp", "-shm"))
        }
        paths[JOURNAL] = copy = directory / "handover.tmp"
        copy.unlink(missing_ok=True)
        stack.callback(copy.unlink, missing_ok=True)
        if not copy_database(begin_reading(directory / FILE, stack), copy):
            raise StoreError(f"{directory / FILE} is damaged")
        with closing(sqlite3.connect(copy)) as database, database:
            outbox.trim(database, publisher.published)
        publisher.publish_files(paths, HANDOVER)


def arrive(objects: Objects, placement: JobPlacement, directory: Path, initial: str | None) -> None:
    """Make a job's folder from the store. ``initial``: the SHA-256 of its initial model.

    Raises:
        LeaseError, SQLAlchemyError, StoreError: it is not done; nothing is lost.
    """
    job, noted = placement.job, dict[str, object]()
    if read_mark(directory)[:1] != [placement.folder]:
        staging = directory.with_name(_ARRIVING + job)
        with store_errors(f"write in {directory.parent}"):
            shutil.rmtree(staging, ignore_errors=True)
            staging.mkdir(parents=True)
            try:
                noted = _fetch(objects, placement, staging, initial)
                write_mark(staging, placement.folder)
                _make_way(objects, directory)
                staging.rename(directory)
                sync(directory.parent)
            finally:
                shutil.rmtree(staging, ignore_errors=True)
    lease = Lease(objects.database, job, placement.folder, placement.epoch)
    with lease.begin(has_arrived=True, **noted) as transaction:
        transaction.execute(delete(StoredName).where(*_handover_of(job)))
    get_logger().info("job_arrived", job=job)


def forget_arrivals(jobs_directory: Path) -> None:
    """Delete the folders that a killed supervisor was filling; their jobs may be elsewhere now."""
    for staging in jobs_directory.glob(f"{_ARRIVING}*"):
        shutil.rmtree(staging, ignore_errors=True)


def _handover_of(job: str) -> tuple[ColumnElement[bool], ...]:
    return StoredName.owner == job, StoredName.name.startswith(HANDOVER)


def fetch_initial(objects: Objects, folder: Path, initial: str) -> None:
    """Have the initial model with this SHA-256 in a job's folder.

    Raises:
        StoreError: the store lacks it, or cannot be reached.
    """
    path = folder / INITIAL_FILE
    if path.exists() and sha256_of(path) == initial:
        return
    if (row := objects.named(CONTROL).get(initial)) is None:
        raise StoreError(f"the store has no initial model {initial}: upload it again")
    objects.download(row, path)


def _fetch(
    objects: Objects, placement: JobPlacement, folder: Path, initial: str | None
) -> dict[str, object]:
    """Fill an empty folder; return what to note in the placement."""
    began_at, named = time.monotonic(), objects.named(placement.job)
    if initial is not None:
        fetch_initial(objects, folder, initial)
    _download(objects, named, folder)
    if JOURNAL in named or placement.lost_at is None:
        return {}
    _rebuild(objects, placement, folder)
    # The old aggregator may still send what it has had confirmed.
    time.sleep(max(0.0, began_at + LEASE_SECONDS - time.monotonic()))
    loss = loss_of(placement, models_in(folder))
    get_logger().warning("journal_lost", job=placement.job, loss=loss)
    return {"loss": loss}


def _download(objects: Objects, named: Mapping[str, StoredObject], folder: Path) -> None:
    for name, row in named.items():
        if name.startswith(HANDOVER):
            objects.download(row, folder / name.removeprefix(HANDOVER))
        elif name.rpartition("/")[0] in MIRRORED:
            try:
                objects.download(row, folder / name)
            except DamagedObjectError as error:  # As on a disk: the checkpoint before it serves.
                get_logger().error("model_not_fetched", name=name, error=str(error))
    for each in folder.rglob("*/"):
        sync(each)


def _rebuild(objects: Objects, placement: JobPlacement, folder: Path) -> None:
    """Give a folder without a journal its history, and order the rollback."""
    database, _ = open_database(folder / FILE, LADDER, PAGE_BYTES, LOG_BYTES)
    with closing(database), database, objects.database.read() as transaction:
        database.execute("BEGIN")
        for name, table in HISTORY.items():
            marks = ", ".join("?" * (len(table.columns) - 1))
            rows = (
                tuple(row.values()) for row in outbox.shared_rows(transaction, placement.job, name)
            )
            database.executemany(f"INSERT INTO {name} ({columns_of(table)}) VALUES ({marks})", rows)  # noqa: S608  # our own names
        outbox.install(database, is_published=True)
    newest = next(iter(SharedHistory(objects.database, placement.job).page(None, 1)), {})
    run_id = max(placement.run_id, newest.get("run_id", ""))
    version = max(placement.version, newest.get("version", 0))
    if checkpoints := kept_versions(folder / "checkpoints"):
        order_rollback(folder, checkpoints[-1])
    (folder / RESTORED_FILE).touch()
    note_newest(folder, run_id, version)
    sync(folder / NEWEST_FILE)


def _make_way(objects: Objects, directory: Path) -> None:
    """Delete an earlier folder of the job's name if it is retired; else only set it aside."""
    if not directory.exists():
        return
    with objects.database.read() as transaction:
        is_retired = transaction.get(RetiredFolder, "".join(read_mark(directory)[:1])) is not None
    if is_retired:
        discard(directory)
        return
    with own_directory(directory):
        aside = directory.rename(
            directory.with_name(f".replaced-{directory.name}-{secrets.token_hex(4)}")
        )
    get_logger().warning("folder_set_aside", job=directory.name, path=str(aside))


def discard(directory: Path) -> None:
    """Delete a job's folder; a kill leaves nothing under the job's name.

    Raises:
        StoreError: a process still works in it, or the disk fails.
    """
    with own_directory(directory), store_errors(f"delete {directory}"):
        delete_folder(directory.parent, directory.name)
    clean_up(directory.parent)
