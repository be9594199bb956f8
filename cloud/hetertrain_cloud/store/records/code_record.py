"""Which of a job's codes each of its versions has, as a note in its history.

The control plane numbers a job's codes from 0, and knows the task of each. A job whose code has
never changed has no note.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.storage.store import Store

CODES_NOTE = "codes"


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


def code_records(history: JobHistory) -> list[CodeRecord]:
    """Return the changes of a job's code, oldest first."""
    noted = json.loads(history.notes([CODES_NOTE]).get(CODES_NOTE, "[]"))
    return [CodeRecord(each["first_version"], JobCode(**each["code"])) for each in noted]


def note_codes(store: Store, records: Sequence[CodeRecord]) -> None:
    """Write all changes of a job's code, in the transaction that adds the last one's versions."""
    store.note(CODES_NOTE, json.dumps([asdict(each) for each in records]))


def code_at(history: JobHistory, version: int | None = None) -> CodeRecord:
    """Return the record of a version's code; None: of the present code."""
    return code_among(code_records(history), version)


def model_start(history: JobHistory) -> int:
    """Return the first version of a job's present model, which a new generation begins."""
    records = code_records(history)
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
    """As ``code_at``, with the result of ``code_records``."""
    found = [e for e in records if version is None or e.first_version <= version]
    return found[-1] if found else CodeRecord(0, JobCode())
