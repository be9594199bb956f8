"""Which of a job's codes each of its versions has, as a note in its history.

The control plane numbers a job's codes from 0, and knows the task of each. A job whose code has
never changed has no note.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.storage.records import Note


@dataclass(frozen=True, slots=True)
class JobCode:
    """What a job trains with."""

    number: int = 0
    """How often the job's code has changed."""
    generation: int = 0
    """The job's option: with a higher one, it begins from a new model."""
    package: str | None = None
    """SHA-256; None: the task is installed."""


@dataclass(frozen=True, slots=True)
class CodeRecord:
    """A code, and the first version that has it."""

    first_version: int
    code: JobCode


CODES_NOTE = Note[list[CodeRecord]]("codes", [])
"""The changes of a job's code, oldest first. It is written in the transaction that adds the last
change's versions."""


def code_at(history: JobHistory, version: int | None = None) -> CodeRecord:
    """Return the record of a version's code; None: of the present code."""
    return code_among(CODES_NOTE.read(history), version)


def model_start(history: JobHistory) -> int:
    """Return the first version of a job's present model, which a new generation begins."""
    records = CODES_NOTE.read(history)
    generation = records[-1].code.generation if records else 0
    if not generation:
        return 0
    return next(each.first_version for each in records if each.code.generation == generation)


def is_untrained(history: JobHistory, version: int) -> bool:
    """Tell whether a version is the first of a model, or a copy of that, as a rollback makes."""
    while version and (row := history.row(version)):
        if (older := row["rolled_back_to"]) is None or older >= version:
            return older is None and version == code_at(history, version).first_version
        version = older
    return not version


def code_among(records: Sequence[CodeRecord], version: int | None) -> CodeRecord:
    """As ``code_at``, with the content of ``CODES_NOTE``."""
    found = [e for e in records if version is None or e.first_version <= version]
    return found[-1] if found else CodeRecord(0, JobCode())
