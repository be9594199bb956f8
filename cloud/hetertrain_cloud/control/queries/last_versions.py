"""The leader's step that has a private job's last version evaluated when the job has completed.

The query itself records that this was done, so no restart or other replica repeats it.
"""

from datetime import datetime, timedelta

from sqlalchemy import select

from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.query_tables import QueryRow
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.queries.evaluations import EvaluatedJob, NewEvaluation
from hetertrain_cloud.control.queries.opening import ACTOR
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.key_holder.key_holders import KeyHolders
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger

RETRY = timedelta(seconds=60)


class LastVersions:
    """Of one leader's term; one thread owns it."""

    def __init__(self, stores: Stores, key_holders: KeyHolders) -> None:
        self._stores, self._key_holders = stores, key_holders
        self._log = get_logger(part="control")
        self._failed: dict[str, tuple[int, datetime, str]] = {}
        """By job: its revision, and when and why it could not be evaluated."""

    def tick(self) -> None:
        """Ask for each evaluation that is due."""
        asked = select(QueryRow.job).where(
            QueryRow.is_reserved.is_(True), QueryRow.job.is_not(None)
        )
        query = select(Job).where(Job.state == "completed", Job.name.not_in(asked))
        with self._stores.database.read() as transaction:
            found = transaction.scalars(query)
            jobs = [
                j for j in found if (j.specification.get("privacy") or {}).get("evaluation_share")
            ]
        self._failed = {j.name: self._failed[j.name] for j in jobs if j.name in self._failed}
        for job in jobs:
            now = self._stores.now()
            revision, at, before = self._failed.get(job.name, (None, now, ""))
            if revision == job.revision and abs(now - at) < RETRY:
                continue
            try:
                self._evaluate(job)
            except (ProblemError, StoreError) as error:
                self._failed[job.name] = job.revision, now, str(error)
                if str(error) != before:
                    self._log.warning("evaluation_not_asked", job=job.name, error=str(error))

    def _evaluate(self, job: Job) -> None:
        subject = EvaluatedJob.of(self._stores, job)
        if subject is not None and subject.is_due and (version := subject.last_version()):
            subject.ask(version, NewEvaluation(), self._key_holders, ACTOR)
