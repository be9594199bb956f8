"""When a job lets other jobs have its vehicles, whatever its priority.

::

    keeps --rests for GRACE, after KEEPS--> resting --learns, decays, or RESTS pass--> keeps
    keeps --keeps failing for GRACE-------> failing --runs for GRACE---------> keeps

Each move costs a vehicle a whole model, so a job gets its vehicles back once a day at most, unless
an operator starts or changes it. Vehicles that no other job wants never move.
"""

from datetime import datetime, timedelta

from sqlalchemy import select

from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.jobs import note_change
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.releases.production_error import degraded_jobs
from hetertrain_core.protocol.exchanges.reports import AggregatorStatus

GRACE = timedelta(minutes=10)
KEEPS = timedelta(days=1)
"""Time enough for most vehicles to come by."""
RESTS = timedelta(days=7)
"""Only vehicles can tell whether they have new data for a job, so it gets them back after this."""


class Yielding:
    """Decides for all jobs; the leader's upkeep thread owns it."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self._failing_since: dict[str, datetime] = {}

    def review(self) -> None:
        """Store which jobs yield; their vehicles' assignments follow."""
        plane, now = self._plane, self._plane.now()
        with plane.database.read() as transaction:
            jobs = transaction.scalars(select(Job).where(Job.wanted == "running")).all()
            decays = degraded_jobs(transaction) if any(job.yields for job in jobs) else {}
        self._failing_since = {
            job.name: self._failing_since.get(job.name, now)
            for job in jobs
            if job.state == "failed"
            or (job.name in self._failing_since and job.restarts and not _is_steady(job, now))
        }
        for job in jobs:
            why = self._why(job, plane.live.status(job.name), decays.get(job.name), now)
            if why != job.yields:
                with plane.change("control plane") as change:
                    row = change.find(Job, job.name)
                    if row.revision == job.revision:  # Else an operator was first.
                        action = "job_reclaimed_nodes" if why is None else "job_yielded_nodes"
                        change.note(action, row, after={"yields": why})
                        row.yields, row.yields_at = why, now
                        note_change(row, now)

    def _why(
        self, job: Job, status: AggregatorStatus | None, decayed_at: datetime | None, now: datetime
    ) -> str | None:
        if job.state == "failed" and now - self._failing_since[job.name] >= GRACE:
            return "failing"
        if job.yields == "failing":
            return None if _is_steady(job, now) else "failing"
        age = RESTS if job.yields_at is None else now - job.yields_at
        if job.yields == "resting":
            learns = status is not None and status.active > 0 and not status.plateau_seconds
            has_decayed = decayed_at is not None and now - decayed_at < age
            return None if learns or has_decayed or age >= RESTS else "resting"
        rests = status is not None and status.plateau_seconds >= GRACE.total_seconds()
        return "resting" if rests and age >= KEEPS else None


def _is_steady(job: Job, now: datetime) -> bool:
    return job.state == "running" and now - job.state_at >= GRACE
