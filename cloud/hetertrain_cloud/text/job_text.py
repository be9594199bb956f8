"""A job's state and coverage, as the CLI and the console show them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def state_word(job: Mapping[str, Any]) -> str:
    """Return a job's state for people. The API calls a job that never ran ``stopped`` too."""
    return "not started" if job.get("is_new") else str(job["state"])


def coverage_text(coverage: Mapping[str, Any] | None) -> str:
    """Return the sentence of a coverage. Earlier versions of the cloud have recorded none."""
    return str(coverage["text"]) if coverage else "unknown"


def has_poor_coverage(job: Mapping[str, Any]) -> bool:
    """Tell whether a job's best version is known to stand for too few of its vehicles."""
    return bool(job.get("coverage") and job["coverage"]["is_poor"])
