"""Creates, changes and deletes jobs. Slow checks come first, outside any transaction."""

from __future__ import annotations

from pathlib import Path

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.db.tables import Job, Participation
from hetertrain_cloud.control.questions.rules import detach
from hetertrain_cloud.control.shared import placement
from hetertrain_cloud.control.training.jobs import delete_folder


def delete(change: Change, name: str, jobs_directory: Path | None) -> None:
    """Delete a job that does not run, with its versions and models. ``jobs_directory``: where
    its folder is; None: its supervisor deletes that.

    Raises:
        ProblemError: 404; 409, it runs, or has not quite stopped.
    """
    job = change.find(Job, name)
    if job.wanted == "running" and job.state != "completed":
        raise conflict("job_running", f"{name} is running: stop it first")
    if job.state in ("starting", "running"):
        raise conflict(
            "job_running",
            f"{name} is still stopping: try again in a few seconds; if its supervisor is lost, "
            "use job move --force",
        )
    if job.is_changing_code and not job.code_failure:
        raise conflict("job_running", f"{name} is changing its code: try again in a few seconds")
    placement.forget(change.transaction, name)
    detach(change, name)
    change.transaction.query(Participation).filter_by(job=name).delete()
    change.note("job_deleted", job, before=job.audited())
    change.transaction.delete(job)
    change.transaction.flush()
    if jobs_directory is not None:
        delete_folder(jobs_directory, name)
