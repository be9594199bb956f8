"""Reads the input that a stored job declares, and what vehicles therefore record for it."""

from hetertrain._sandbox.task_declaration import TaskDeclaration
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.schemas.options.record_options import RecordOptions


def declaration_of(job: Job) -> TaskDeclaration | None:
    """Return what a job's present code declares with its present parameters."""
    return TaskDeclaration.model_validate(job.declaration) if job.declaration else None


def record_of(job: Job) -> RecordOptions | None:
    """Return what vehicles record for a job, with all keys; None: nothing."""
    given, declared = job.specification.get("record"), declaration_of(job)
    if declared is None:
        record = RecordOptions(**given).completed() if given else None
    else:
        try:
            record = RecordOptions(**given or {})
            record = record.completed(declared.input, declared.default_signals)
        except ValueError:  # Only logs can have these signals, as the job's creator was told.
            return None
    is_private = job.specification.get("privacy") is not None
    return record.for_private_job() if record and is_private else record
