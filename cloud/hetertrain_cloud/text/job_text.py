"""A job's state and coverage, as the CLI and the console show them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.coverage import Coverage
    from hetertrain_cloud.schemas.jobs import JobShown


def state_word(job: JobShown) -> str:
    """Return a job's state for people. The API calls a job that never ran ``stopped`` too."""
    return "not started" if job.is_new else job.state


def coverage_text(coverage: Coverage | None) -> str:
    """Return the sentence of a coverage. Earlier versions of the cloud have recorded none."""
    return coverage.text if coverage else "unknown"


def has_poor_coverage(job: JobShown) -> bool:
    """Tell whether a job's best version is known to stand for too few of its vehicles."""
    return bool(job.coverage and job.coverage.is_poor)
