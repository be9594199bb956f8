"""What a job's store says about BatchNorm's statistics, for a restart and for the job's status."""

from hetertrain_cloud.decisions.batch_norm_watch import BatchNormStatus, StatisticsFit
from hetertrain_core.storage.records import Note

STATUS_NOTE = Note[BatchNormStatus | None]("batch_norm", None)
"""It is None if the rule does not concern the job."""
FIT_NOTE = Note[StatisticsFit | None]("batch_norm_fit", None)
"""It is None unless fixed statistics were checked."""
