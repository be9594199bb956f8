"""What a job's store says about BatchNorm's statistics, for a restart and for the job's status."""

import json
from dataclasses import asdict

from hetertrain_cloud.decisions.batch_norm_watch import BatchNormStatus, StatisticsFit

STATUS_NOTE = "batch_norm"
"""It holds a ``BatchNormStatus`` as JSON, and is missing or empty if the rule does not concern the
job."""
FIT_NOTE = "batch_norm_fit"
"""It holds a ``StatisticsFit`` as JSON, and is missing or empty unless fixed statistics were
checked."""


def write_note(content: BatchNormStatus | StatisticsFit | None) -> str:
    """Return the text of ``STATUS_NOTE`` or ``FIT_NOTE``."""
    return "" if content is None else json.dumps(asdict(content))


def read_status(text: str | None) -> BatchNormStatus | None:
    """Read the text of ``STATUS_NOTE``."""
    return BatchNormStatus(**json.loads(text)) if text else None


def read_fit(text: str | None) -> StatisticsFit | None:
    """Read the text of ``FIT_NOTE``."""
    return StatisticsFit(**json.loads(text)) if text else None
