"""Finds the input that a job's task declares, and checks the job's ``[record]`` against it.

A job keeps the declaration beside its specification, and what vehicles record is derived from both.
So a specification can be sent back with other code or parameters, and the recording follows.
"""

from collections.abc import Callable

from hetertrain._sandbox.task_bases import is_signal_task
from hetertrain._sandbox.task_declaration import TaskDeclaration
from hetertrain._sandbox.task_process import read_declaration
from hetertrain_cloud.control.db.declaration import declaration_of
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs.task_code import folders_for, is_installed
from hetertrain_cloud.control.stored_package import StoredPackage
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.schemas.options.record_options import RecordOptions
from hetertrain_core.base.errors import FrameError, TaskError

_DECIDING = ("task", "package", "parameters")


def find_declaration(
    wanted: JobSpecification, known: Job | None, package: Callable[[], StoredPackage | None]
) -> tuple[TaskDeclaration | None, list[str]]:
    """Return what the task of a specification declares, and warnings. Unless the ``known`` job has
    the answer, a ``SignalTask`` is asked in a process of its own, which takes seconds.

    Raises:
        ProblemError: 422, the declaration is faulty.
    """
    is_same = known and all(known.specification.get(n) == getattr(wanted, n) for n in _DECIDING)
    if known is not None and is_same and (found := declaration_of(known)):
        return found, []
    if wanted.task is None:
        return None, []
    stored = package()
    if stored is None and not is_installed(wanted.task):
        return None, []
    declares = is_signal_task(wanted.task, None if stored is None else stored.file)
    if declares is False or (declares is None and is_same):
        return None, []
    try:
        answer = _ask(wanted.task, stored, wanted)
    except (FrameError, TaskError) as error:  # Vehicles may have a library that the cloud lacks.
        text = f"the cloud cannot read the task's input, so [record] must name any signals: {error}"
        if declares and wanted.record is not None and not wanted.record.signals:
            raise ProblemError(422, "task_invalid", text) from error
        return None, [text] if declares else []
    if isinstance(answer, str):
        raise ProblemError(422, "task_invalid", answer)
    return answer, [] if answer is None else _warnings(wanted.record, answer)


def _ask(
    task: str, package: StoredPackage | None, job: JobSpecification
) -> TaskDeclaration | str | None:
    with folders_for(task, package) as folders:
        return read_declaration(folders.sandbox, task, job.parameters)


def _warnings(record: RecordOptions | None, declared: TaskDeclaration) -> list[str]:
    found = []
    if others := ", ".join(declared.default_signals):
        found.append(f"vehicles also need {others}: a task starts with its default parameters")
    try:
        (record or RecordOptions()).completed(declared.input, declared.default_signals)
    except ValueError as error:
        found.append(f"vehicles record nothing for this job, and train on their logs: {error}")
    return found


def check_record(wanted: JobSpecification, declared: TaskDeclaration | None) -> JobSpecification:
    """Return a specification as it is stored: with the defaults of ``[record]``, unless they follow
    from a declaration.

    Raises:
        ProblemError: 422, its ``[record]`` is incomplete, or contradicts the declaration.
    """
    if wanted.record is None:
        return wanted
    try:
        if declared is None:
            return wanted.model_copy(update={"record": wanted.record.completed()})
        wanted.record.completed(declared.input, declared.default_signals)
    except ValueError as error:
        raise ProblemError(422, "record_invalid", f"record: {error}") from error
    return wanted
