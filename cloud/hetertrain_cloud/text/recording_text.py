"""What a job's vehicles have recorded, as the commands and the console show it."""

from typing import TYPE_CHECKING

from hetertrain_cloud.schemas.options.record_options import MEANINGS, UNDISCLOSED
from hetertrain_core.protocol.rules.recording import RecordingStatus

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.jobs import JobShown


NONE_READY = "no vehicle is ready to train yet"
NONE_RECORDED = "no vehicle has recorded enough yet; those with logs train on their logs"


def span_facts(job: JobShown) -> dict[str, str]:
    """Say which time a job's recordings cover and can cover."""
    is_thinned = job.record is not None and job.record.thin
    if (span := job.recording_span) is None:
        return {}
    covered = f"{_days(span.days_median)} in the median vehicle"
    if span.days_min < span.days_max:
        covered += f" ({span.days_min:,} to {span.days_max:,})"
    kept = f"{_days(span.kept_days_median)} in the median vehicle"
    kept += ", with old trips thinned" if is_thinned else ", then the oldest trips are deleted"
    if num := span.vehicles_under_a_year:
        kept += f"; {num:,} of {span.vehicles:,} will forget a season"
        kept += ", unless their owners raise record_days" * is_thinned
    return {"Data span": f"{covered}, of {span.vehicles:,} reporting", "Kept for": kept}


def _days(num: int) -> str:
    return {0: "under a day", 1: "1 day"}.get(num, f"{num:,} days")


def recording_rows(job: JobShown) -> list[tuple[int, str, str]]:
    """Return count, code and meaning of a job's vehicles: those with
    enough data first, then the most frequent reasons. Empty: the job records nothing.
    """
    counts = job.recording
    if counts is None:
        return []
    counts = counts if set(counts) == {UNDISCLOSED} else {RecordingStatus.ENOUGH.value: 0} | counts
    codes = sorted(counts, key=lambda code: (code != RecordingStatus.ENOUGH, -counts[code], code))
    none = NONE_RECORDED if job.input and not job.specification.record else NONE_READY
    meanings = MEANINGS | (
        {} if counts.get(RecordingStatus.ENOUGH) else {RecordingStatus.ENOUGH: none}
    )
    return [(counts[code], code, meanings.get(code, code)) for code in codes]
