"""What a job's store says about BatchNorm's statistics, for a restart and for the job's status."""

from __future__ import annotations

import json
from dataclasses import asdict

from hetertrain.core.batch_norm.watch import Status

STATUS_NOTE = "batch_norm"
"""It holds a ``Status`` as JSON, and is missing or empty if the rule does not concern the job."""
AUTO_NOTE = "batch_norm_auto"
"""It is missing in a job that began before 0.8.0, for which ``auto`` means ``off``."""


def write_status(status: Status | None) -> str:
    """Return the text of ``STATUS_NOTE``."""
    return "" if status is None else json.dumps(asdict(status))


def read_status(text: str | None) -> Status | None:
    """Read what ``write_status`` returned."""
    return Status(**json.loads(text)) if text else None
