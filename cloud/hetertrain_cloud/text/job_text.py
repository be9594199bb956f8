"""The word for a job's state, as the CLI and the console show it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def state_word(job: Mapping[str, Any]) -> str:
    """Return a job's state for people. The API calls a job that never ran ``stopped`` too."""
    return "not started" if job.get("is_new") else str(job["state"])
