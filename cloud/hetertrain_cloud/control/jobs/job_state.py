"""A job's state as the API shows it. The database has what its supervisor saw last; whether that
still holds depends on who is heard now.
"""

from dataclasses import dataclass
from datetime import timedelta

from hetertrain_cloud.control.bucket.placement import SILENT, is_to_run, live_supervisors
from hetertrain_cloud.control.db.problems import time_text
from hetertrain_cloud.control.db.shared_tables import JobPlacement, SupervisorRow
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.jobs import why_waiting
from hetertrain_cloud.control.nodes.fleet import Census
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.stores import Stores

START = timedelta(seconds=60)
"""An aggregator may take this long to be heard for the first time."""
LOSS_SHOWN = timedelta(days=1)


@dataclass(frozen=True, slots=True)
class JobState:
    """How a job stands right now."""

    state: str
    waiting: tuple[str, str]
    """Why it makes no new version, as a code and in words."""
    supervisor: str | None = None
    problem: str = ""
    """Why the shared store lags behind the aggregator; empty: it does not."""
    loss: str = ""
    """What a recent forced move has lost."""


def job_state(stores: Stores, job: Job, census: Census, live: LiveFleet) -> JobState:
    """Return a job's state; it is ``running`` only while aggregator and supervisor are heard."""
    now, state, waiting = stores.now(), job.state, why_waiting(job, census, live)
    if state == "running" and live.status(job.name) is None:
        age = now - job.state_at
        is_new = age < START and live.silence_of(job.name) > age.total_seconds()
        state = "starting" if is_new else "silent"
    if stores.objects is None:
        return JobState(state, waiting)
    with stores.database.read() as transaction:
        placement = transaction.get(JobPlacement, job.name)
        if placement is None or not placement.supervisor:
            if is_to_run(job) and not live_supervisors(transaction, now):
                state, waiting = "silent", ("supervisor_silent", "no live supervisor can run it")
            return JobState(state, waiting)
        supervisor = transaction.get_one(SupervisorRow, placement.supervisor)
    name = supervisor.name
    if supervisor.seen_at <= now - SILENT:
        if is_to_run(job) or state in ("starting", "running", "silent"):
            text = f"its supervisor {name} has not responded since {time_text(supervisor.seen_at)}"
            state, waiting = "silent", ("supervisor_silent", text)
    elif placement.move_to is not None:
        waiting = "job_moving", f"the job is moving from {name} to {placement.move_to}"
    is_recent = placement.lost_at is not None and now - placement.lost_at < LOSS_SHOWN
    return JobState(state, waiting, name, placement.problem, placement.loss if is_recent else "")
