"""Which supervisor runs a job.

::

    no placement --started--> assigned --its supervisor fetches it--> arrived
    arrived --move--> its supervisor uploads the journal --> assigned to the next
    arrived --forced move: the lease is revoked--> assigned to the next

A job that has arrived stays, also while its supervisor is away: acknowledged updates are in the
journal on that volume. One that is only assigned has nothing there, and follows whoever is live.
"""

import secrets
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from datetime import datetime, timedelta

from sqlalchemy import delete, select, text
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.pages import by_name, page_of
from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.db.shared_tables import (
    HISTORY,
    JobPlacement,
    RetiredFolder,
    StoredName,
    StoredObject,
    SupervisorRow,
    upsert,
)
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.system import SupervisorShown
from hetertrain_cloud.store.checkpoints import versions_in

SILENT = timedelta(seconds=20)
"""A supervisor that has not reported for this long is not live."""
HANDOVER = "handover/"
"""Begins the names of the files that only a job's next supervisor needs."""
JOURNAL = f"{HANDOVER}state.db"


def is_to_run(job: Job) -> bool:
    """Tell whether a job needs an aggregator: to train, or to carry its models to new code."""
    return job.trains or job.is_changing_code


def live_supervisors(transaction: Transaction, now: datetime) -> list[str]:
    """Return the names of the live supervisors, in order."""
    live = select(SupervisorRow.name).where(SupervisorRow.seen_at > now - SILENT)
    return sorted(transaction.scalars(live))


def least_loaded(transaction: Transaction, supervisors: Collection[str]) -> str | None:
    """Return the one with the fewest jobs to run; of several, the first by name."""
    placed = select(JobPlacement, Job).join(Job, Job.name == JobPlacement.job)
    load = Counter(
        placement.move_to or placement.supervisor
        for placement, job in transaction.execute(placed)
        if is_to_run(job)
    )
    return min(supervisors, key=lambda name: (load[name], name), default=None)


def place(transaction: Transaction, job: str, supervisor: str) -> None:
    """Assign a job that has no placement; of two attempts at once, one takes effect."""
    token = secrets.token_hex(16)
    row = {"job": job, "supervisor": supervisor, "folder": token, "claim": token}
    upsert(transaction, JobPlacement, [row], replaces=False)


def reassign(transaction: Transaction, placement: JobPlacement, supervisor: str) -> None:
    """Give a locked placement to a supervisor, which revokes its lease and retires its folder."""
    _retire(transaction, placement)
    placement.folder = placement.claim = secrets.token_hex(16)
    placement.supervisor, placement.move_to, placement.has_arrived = supervisor, None, False
    placement.epoch, placement.is_published, placement.problem = placement.epoch + 1, True, ""


def move(change: Change, name: str, to: str | None, *, is_forced: bool) -> Job:
    """Move a job to a supervisor; None: the least loaded other one. To name its present one
    cancels a move. ``is_forced``: without its journal, from the newest checkpoint in the store.

    Raises:
        ProblemError: 404; 409, no such supervisor is live, or the present one cannot hand over.
    """
    transaction = change.transaction
    job, placement = change.find(Job, name), transaction.get(JobPlacement, name)
    if placement is not None:
        if is_forced:
            end_sessions(transaction, placement.folder)
        transaction.refresh(placement, with_for_update=True)
    source = None if placement is None else placement.supervisor
    live = live_supervisors(transaction, change.now)
    target = to or least_loaded(transaction, live if is_forced else set(live) - {source})
    if target is None or target not in live:
        which = "no other supervisor is" if to is None else f"the supervisor {to} is not"
        raise conflict("supervisor_unknown", f"{which} live: see hetertrain supervisor list")
    after = {"supervisor": target}
    if placement is None:
        place(transaction, name, target)
    elif is_forced and _forfeits_journal(transaction, placement):
        names = transaction.scalars(select(StoredName.name).where(StoredName.owner == name))
        placement.loss = after["loss"] = loss_of(placement, names)
        placement.lost_at = change.now
        reassign(transaction, placement, target)
    elif not placement.has_arrived:
        reassign(transaction, placement, target)
    elif source not in live:
        raise conflict(
            "supervisor_silent",
            f"the supervisor {source} has the journal of {name}, and is not responding: bring it "
            "back, or force the move and lose the updates since the newest checkpoint",
        )
    else:
        placement.move_to = None if target == source else target
    change.note("job_moved", job, before={"supervisor": source}, after=after)
    return job


def _forfeits_journal(transaction: Transaction, placement: JobPlacement) -> bool:
    """Give up a job's journal, unless the store has it whole; tell whether it was given up."""
    mine = StoredName.owner == placement.job
    journal = select(StoredObject.is_damaged).join(StoredName)
    is_damaged = transaction.scalar(journal.where(mine, StoredName.name == JOURNAL))
    if placement.has_arrived or is_damaged:
        transaction.execute(delete(StoredName).where(mine, StoredName.name.startswith(HANDOVER)))
        return True
    return False


def loss_of(placement: JobPlacement, names: Iterable[str]) -> str:
    """Say what a job loses that continues from these files, without its journal."""
    newest = max(versions_in(names, "checkpoints"), default=None)
    start = "its initial model" if newest is None else f"the checkpoint of version {newest}"
    first, last = (newest or 0) + 1, placement.version
    versions = {0: "", 1: f"version {last}, and "}.get(
        max(last - first + 1, 0), f"versions {first} to {last}, and "
    )
    return (
        f"the job was moved without its journal, and continues from {start}; it has lost "
        f"{versions}the updates acknowledged after version {max(last, newest or 0)}"
    )


def forget(transaction: Transaction, job: str) -> None:
    """Delete a job's placement, history and names; its objects and its folder follow later."""
    if (placement := transaction.get(JobPlacement, job)) is not None:
        end_sessions(transaction, placement.folder)
        transaction.refresh(placement, with_for_update=True)
        _retire(transaction, placement)
        transaction.delete(placement)
    transaction.execute(delete(StoredName).where(StoredName.owner == job))
    for table in HISTORY.values():
        transaction.execute(delete(table).where(table.c.job == job))


def _retire(transaction: Transaction, placement: JobPlacement) -> None:
    row = {"folder": placement.folder, "job": placement.job, "supervisor": placement.supervisor}
    upsert(transaction, RetiredFolder, [row], replaces=False)


def session_name(folder: str) -> str:
    """Return the ``application_name`` of a lease holder's transactions."""
    return f"hetertrain lease {folder}"


def end_sessions(transaction: Transaction, folder: str) -> None:
    """End the open transactions of a lease holder: a paused one would keep its locks."""
    if transaction.connection().dialect.name == "postgresql":
        theirs = (
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = :name "
            "AND pid <> pg_backend_pid() AND usename = current_user"
        )
        transaction.execute(text(theirs), {"name": session_name(folder)})


def supervisor_page(
    database: Database, now: datetime, limit: int, cursor: str | None
) -> Page[SupervisorShown]:
    """List supervisors and their jobs, by name."""
    query = by_name(SupervisorRow, cursor)
    jobs: defaultdict[str, list[str]] = defaultdict(list)
    with database.read() as transaction:
        rows = transaction.scalars(query.limit(limit + 1)).all()
        live = live_supervisors(transaction, now)
        for each in transaction.scalars(select(JobPlacement).order_by(JobPlacement.job)):
            jobs[each.supervisor].append(each.job)
    found, next_cursor = page_of(rows, limit, lambda row: row.name)
    items = [
        SupervisorShown.of(row, is_live=row.name in live, jobs=jobs[row.name]) for row in found
    ]
    return Page(items=items, next_cursor=next_cursor)
