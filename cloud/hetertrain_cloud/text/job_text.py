"""Describes a job: its state, its version, its vehicles and its coverage."""

from typing import TYPE_CHECKING

from hetertrain_cloud.text.description import State, Tone
from hetertrain_core.base.text import many

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.coverage import Coverage
    from hetertrain_cloud.schemas.jobs import JobShown


_TONES: dict[str, Tone] = {
    "running": "good",
    "starting": "busy",
    "pausing": "busy",
    "stopping": "busy",
    "completed": "good",
    "failed": "bad",
    "silent": "bad",
}


def state(job: JobShown) -> State:
    """Return a job's state, which from an order on says where the job is heading.

    The API calls a job that never ran ``stopped`` too.
    """
    text: str = job.state
    if job.wanted == "running":
        text = "starting" if text in ("stopped", "paused") else text
    elif text in ("running", "starting", "silent", "paused") and text != job.wanted:
        text = "pausing" if job.wanted == "paused" else "stopping"
    elif job.is_new:
        text = "not started"
    return State(text, _TONES.get(text, "quiet"))


def version(job: JobShown) -> str:
    """Write a job's newest version."""
    missing = "unknown" if job.history_error else "none yet"
    return missing if job.version is None else f"{job.version:,}"


def vehicles_online(job: JobShown) -> str:
    """Say how many of a job's eligible vehicles work on it now."""
    return f"{job.vehicles_online:,} of {job.vehicles_eligible:,}"


def coverage(job: JobShown) -> str:
    """Write a job's coverage, and explain it if it counts another fleet than the present one."""
    text = coverage_text(job.coverage)
    if job.coverage is None or job.coverage.eligible == job.vehicles_eligible:
        return text
    now = many(job.vehicles_eligible, "is", "are")
    return f"{text}; counted earlier, and {now} eligible now"


def coverage_text(coverage: Coverage | None) -> str:
    """Return the sentence of a coverage. Earlier versions of the cloud have recorded none."""
    return coverage.text if coverage else "unknown"


def has_poor_coverage(job: JobShown) -> bool:
    """Tell whether a job's best version is known to stand for too few of its vehicles."""
    return bool(job.coverage and job.coverage.is_poor)
