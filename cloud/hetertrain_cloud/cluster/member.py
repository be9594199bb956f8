"""A supervisor as one of several: it reports that it lives, takes its share of new jobs, and keeps
their folders in step with the database.

The supervisor's thread calls all of it. What needs the bucket is a *background task*, in a thread
of its own while the job has no aggregator.
"""

import secrets
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from math import inf
from pathlib import Path

from sqlalchemy import delete, select, update
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.cluster import handover
from hetertrain_cloud.cluster.lease import read_mark
from hetertrain_cloud.cluster.publisher import reason_of
from hetertrain_cloud.control.alerts.server import disk_free
from hetertrain_cloud.control.bucket import placement as placing
from hetertrain_cloud.control.bucket.objects import BucketStore, DamagedObjectError, Objects
from hetertrain_cloud.control.bucket.placement import SILENT, is_to_run
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.shared_tables import (
    JobPlacement,
    RetiredFolder,
    SupervisorRow,
    upsert,
)
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs import jobs as rules
from hetertrain_cloud.control.jobs.models import order_rollback
from hetertrain_cloud.control.operations import forgetting
from hetertrain_cloud.control.upkeep.retention import forget_half_written
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.retry import RetryDelay
from hetertrain_core.storage.database import own_directory, store_errors
from hetertrain_core.storage.files import write_whole

VOLUME_FILE = ".volume"
REPORT_SECONDS = 3.0
TIDY_SECONDS = 3600.0
RETRY_SECONDS_MAX = 15.0
FORGOTTEN = timedelta(days=7)
"""A supervisor without jobs that has been silent this long leaves the list."""


@dataclass(slots=True)
class _BackgroundTask:
    """The last one of a job."""

    thread: threading.Thread | None = None
    failure: str = ""
    retry_at: float = 0.0
    delay: RetryDelay = field(default_factory=lambda: RetryDelay(seconds_max=RETRY_SECONDS_MAX))


class ClusterMember:
    """One supervisor's part in the placement of jobs.

    Raises:
        SQLAlchemyError: from every method; the database cannot be reached.
    """

    def __init__(self, objects: Objects, name: str, jobs_directory: Path) -> None:
        """Take a supervisor's name and volume.

        Raises:
            StoreError: the volume cannot be written.
        """
        self._objects, self._database = objects, objects.database
        self._name, self._directory = name, jobs_directory
        self._log = get_logger(part="supervisor")
        with store_errors(f"use {jobs_directory}"):
            if not (path := jobs_directory / VOLUME_FILE).exists():
                write_whole(path, (secrets.token_hex(16).encode(),))
            self._volume = path.read_text(encoding="ascii", errors="replace").strip()[:32]
        handover.forget_arrivals(jobs_directory)
        self._background: defaultdict[str, _BackgroundTask] = defaultdict(_BackgroundTask)
        self._initial: dict[str, str] = {}
        """By job whose code has changed, the SHA-256 of the initial model in its folder."""
        self._placed: dict[str, JobPlacement] = {}
        self._erasures: dict[str, list[str]] = {}
        """By job, the forgotten vehicles that its history still has."""
        self._reported_at = self._tidied_at = -inf
        self._has_name = False
        self.serves_files = False
        """Only the first live supervisor answers nodes, or each would get a file several times."""

    def look(self, jobs: Sequence[Job]) -> list[Job]:
        """Report, and place new jobs; return the jobs whose state is ours to write."""
        if time.monotonic() >= self._reported_at + REPORT_SECONDS:
            self._report()
        if not self._has_name:
            self.serves_files = False
            return []
        with self._database.read() as transaction:
            self._placed = {each.job: each for each in transaction.scalars(select(JobPlacement))}
            live = placing.live_supervisors(transaction, self._objects.now())
            self._erasures = forgetting.due_by_job(transaction)
        self.serves_files = live[:1] == [self._name]
        ours = []
        for job in jobs:
            found = self._placed.get(job.name)
            is_free = found is None or (not found.has_arrived and found.supervisor not in live)
            if found is None and (nodes := self._erasures.get(job.name)):  # It has no history.
                forgetting.note_erased(self._database, job.name, nodes)
            must_erase = found is not None and job.name in self._erasures
            if is_free and (is_to_run(job) or must_erase):
                self._adopt(job.name, live)
            elif is_free or (found is not None and found.supervisor == self._name):
                ours.append(job)
        for name in self._background.keys() - {job.name for job in ours}:
            if not self._is_busy(name):
                del self._background[name]
        return ours

    def _report(self) -> None:
        now, moment = self._objects.now(), time.monotonic()
        with self._database.begin() as transaction:
            row = {"name": self._name, "volume": self._volume, "seen_at": now}
            row["free_share"], row["free_bytes"] = disk_free(self._directory)
            upsert(transaction, SupervisorRow, [row], replaces=False)
            is_ours = (SupervisorRow.volume == self._volume) | (
                SupervisorRow.seen_at <= now - SILENT
            )
            mine = (
                update(SupervisorRow).where(SupervisorRow.name == self._name, is_ours).values(row)
            )
            self._has_name = bool(transaction.connection().execute(mine).rowcount)
        self._reported_at = moment
        if not self._has_name:
            advice = "another live supervisor has this name: set supervisor_name"
            self._log.error("supervisor_name_taken", name=self._name, advice=advice)
            return
        self._delete_retired()
        if moment >= self._tidied_at + TIDY_SECONDS:
            self._tidied_at = moment
            self._tidy()

    def _adopt(self, job: str, live: Sequence[str]) -> None:
        """Take a job that nobody has fetched, if we are the least loaded."""
        with self._database.begin() as transaction:
            if placing.least_loaded(transaction, live) != self._name:
                return
            if transaction.get(Job, job, with_for_update=True) is None:
                return
            found = transaction.get(JobPlacement, job, with_for_update=True, populate_existing=True)
            if found is None:
                placing.place(transaction, job, self._name)
            elif not found.has_arrived and found.supervisor not in live:
                placing.reassign(transaction, found, self._name)

    def _delete_retired(self) -> None:
        """Delete the folders of deleted jobs, and of moved ones once these have arrived."""
        with self._database.read() as transaction:
            moving = select(JobPlacement.job).where(~JobPlacement.has_arrived)
            due = RetiredFolder.supervisor == self._name, RetiredFolder.job.not_in(moving)
            retired = transaction.scalars(select(RetiredFolder).where(*due)).all()
        for each in retired:
            directory = self._directory / each.job
            if self._is_busy(each.job):
                continue
            with suppress(StoreError, OSError):  # Its aggregator may not have ended yet.
                if read_mark(directory)[:1] == [each.folder]:
                    handover.discard(directory)
                with self._database.begin() as transaction:
                    transaction.execute(delete(RetiredFolder).filter_by(folder=each.folder))

    def _tidy(self) -> None:
        now = self._objects.now()
        rules.clean_up(self._directory)
        forget_half_written(self._directory, now)
        with self._database.begin() as transaction:
            awaited = select(JobPlacement.move_to).where(JobPlacement.move_to.is_not(None))
            is_idle = SupervisorRow.name.not_in(select(JobPlacement.supervisor).union(awaited))
            is_gone = SupervisorRow.seen_at < now - FORGOTTEN
            transaction.execute(delete(SupervisorRow).where(is_idle, is_gone))
            is_orphan = RetiredFolder.supervisor.not_in(select(SupervisorRow.name))
            transaction.execute(delete(RetiredFolder).where(is_orphan))

    def may_note(self, transaction: Transaction, job: str) -> bool:
        """Tell whether a job's state is still ours to write: it may have moved since ``look``."""
        found = transaction.get(JobPlacement, job)
        return found is None or found.supervisor == self._name or not found.has_arrived

    def hold(self, job: Job, end_aggregator: Callable[[], None]) -> tuple[str, str] | None:
        """Start a job's next background task. Return the job's state and the reason for it until
        that is done; None: it needs none, and its aggregator may run.
        """
        work = self._background[job.name]
        if not self._is_busy(job.name):
            if self._chore_of(job, self._placed.get(job.name)) is None:
                del self._background[job.name]
                return None
            end_aggregator()  # At its end it publishes, which may be all that was needed.
            if time.monotonic() >= work.retry_at and (do := self._next_action(job.name)):
                run = partial(self._perform, job.name, work, do)
                work.thread = threading.Thread(target=run, name=job.name, daemon=True)
                work.thread.start()
        if job.trains:
            return ("failed", work.failure) if work.failure else ("starting", "")
        return (job.state, job.reason) if job.wanted == "running" else (job.wanted, "")

    def _is_busy(self, job: str) -> bool:
        thread = self._background[job].thread if job in self._background else None
        return thread is not None and thread.is_alive()

    def _next_action(self, name: str) -> Callable[[], None] | None:
        with self._database.read() as transaction:  # Reread: an action may have changed both.
            job, found = transaction.get(Job, name), transaction.get(JobPlacement, name)
            self._erasures = forgetting.due_by_job(transaction)
        return None if job is None else self._chore_of(job, found)

    def _chore_of(self, job: Job, found: JobPlacement | None) -> Callable[[], None] | None:
        if found is None or found.supervisor != self._name:
            return None
        name = job.name
        directory, needs_aggregator = self._directory / name, is_to_run(job)
        initial = job.specification.get("initial_model")
        forgotten = self._erasures.get(name)
        if not found.has_arrived:
            self._initial.pop(name, None)
            arrive = partial(handover.arrive, self._objects, found, directory, initial)
            return arrive if needs_aggregator or forgotten else None
        must_settle = found.move_to is not None or not (needs_aggregator or found.is_published)
        if (needs_aggregator or must_settle) and found.claim not in read_mark(directory):
            return partial(self._miss, directory)
        if forgotten and found.claim in read_mark(directory):
            return partial(handover.erase, self._objects, name, directory, forgotten)
        if must_settle:
            return partial(handover.settle, self._objects, name, directory)
        if needs_aggregator and job.earlier_code and initial not in (None, self._initial.get(name)):
            return partial(self._fetch_initial, name, initial)
        if job.trains and job.rollback_to is not None:
            return partial(self._roll_back, name, job.rollback_to)
        return None

    def _fetch_initial(self, job: str, initial: str) -> None:
        """Have the initial model of a job's present code in its folder."""
        handover.fetch_initial(self._objects, self._directory / job, initial)
        self._initial[job] = initial

    def _miss(self, directory: Path) -> None:
        raise StoreError(
            f"the supervisor {self._name} does not have the job's newest journal in {directory}: "
            f"mount its volume, or abandon the journal with hetertrain job move {directory.name} "
            "--force"
        )

    def _roll_back(self, job: str, version: int) -> None:
        directory, failure, newest = self._directory / job, "", 0
        try:
            with own_directory(directory):
                newest = order_rollback(directory, version, BucketStore(self._objects, job))
        except (ProblemError, DamagedObjectError) as error:  # Any other may pass.
            failure = str(error)
            self._log.error("rollback_failed", job=job, error=failure)
        with self._database.begin() as transaction:
            transaction.get(Job, job, with_for_update=True)
            if transaction.get_one(JobPlacement, job).claim in read_mark(directory):
                change = Change(transaction, "supervisor", self._objects.now())
                rules.end_rollback(change, job, version, failure, newest)

    def _perform(self, job: str, work: _BackgroundTask, do: Callable[[], None]) -> None:
        try:
            do()
        except Exception as error:  # whatever it was, it is shown and tried again
            work.failure = reason_of(error)
            work.retry_at = time.monotonic() + work.delay.failed()
            self._log.error("job_not_prepared", job=job, error=work.failure)
        else:
            work.failure = ""
        with suppress(SQLAlchemyError), self._database.begin() as transaction:
            ours = update(JobPlacement).filter_by(job=job, supervisor=self._name)
            transaction.execute(ours.values(problem=work.failure))
