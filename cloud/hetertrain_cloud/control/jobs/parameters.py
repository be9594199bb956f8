"""Asks a job's task for its parameters, its headline metric and the layout of its model."""

from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from threading import Lock
from typing import Any

from safetensors import SafetensorError

from hetertrain._arrays import LAYOUT_KEY, load_initial
from hetertrain._sandbox.task_process import INITIAL_MODEL, Described, describe_task, try_task
from hetertrain._task.names import Names, recorded_names
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.jobs.task_code import folders_for, is_installed, modified_at
from hetertrain_cloud.control.stored_package import StoredPackage
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.store.checkpoints import metadata_of
from hetertrain_core.base.errors import FrameError, TaskError
from hetertrain_core.evaluation.names import Direction
from hetertrain_core.learning.layout import ParameterLayout

DESCRIPTIONS_KEPT = 64


def check_parameters(
    task: str, package: StoredPackage | None, parameters: Mapping[str, Any], names: Names
) -> None:
    """Refuse parameters that a task does not take. ``package``: the file that has its code; None:
    that is installed here. ``names``: the signals and classes to which the task must keep.

    Raises:
        ProblemError: 422, with what is wrong.
    """
    try:
        with folders_for(task, package) as folders:
            try_task(folders.code, folders.scratch, task, parameters)
            why = recorded_names(metadata_of(folders.scratch / INITIAL_MODEL)).misfit(names)
    except (FrameError, TaskError) as error:
        raise ProblemError(422, "parameters_invalid", str(error)) from error
    if why:
        text = (
            f"with these parameters {why}. Give --task too, and --initial-model job:NAME to "
            "convert what a job has learnt"
        )
        raise ProblemError(422, "parameters_invalid", text)


def schema_of(task: str, package: StoredPackage | None) -> dict[str, Any] | None:
    """Return the JSON Schema of a task's parameters; None: it has none, or cannot be loaded."""
    return _description(task, package).parameters


def headline_of(task: str) -> tuple[str | None, Direction | None]:
    """Return the metric and direction that an installed task declares; None: it does not, or
    cannot be loaded.
    """
    return _description(task, None).headline


def _description(task: str, package: StoredPackage | None) -> Described:
    """Load a task only once, even for simultaneous requests, because that takes seconds. A failure
    is not cached: the machine may have been busy, or a library may be installed later.
    """
    try:
        with _lock_of(task, package):
            return _describe(task, package, modified_at(task) if package is None else 0)
    except FrameError, TaskError:
        return Described()


@lru_cache(DESCRIPTIONS_KEPT)
def _lock_of(_task: str, _package: StoredPackage | None) -> Lock:
    return Lock()


@lru_cache(DESCRIPTIONS_KEPT)
def _describe(task: str, package: StoredPackage | None, _modified_at: int) -> Described:
    with folders_for(task, package) as folders:
        return describe_task(folders.sandbox, task)


def installed_layout(task: str, parameters: Mapping[str, Any]) -> ParameterLayout:
    """Return the layout of an installed task.

    Raises:
        HetertrainError: it is not installed, or builds no usable model.
    """
    with folders_for(task, None) as folders:
        try_task(None, folders.scratch, task, parameters)
        return load_initial(folders.scratch / INITIAL_MODEL)[1]


def runs_task(job: JobSpecification, initial: Path | None) -> bool:
    """Tell whether the cloud builds a job's task, given the file of its ``initial`` model. Plain
    weights for an installed task are a warm start: only the task knows their order and roles.
    """
    if initial is None or job.task is None or job.package is not None:
        return initial is None
    try:
        is_plain = LAYOUT_KEY not in metadata_of(initial)
    except OSError, SafetensorError:
        return False  # The aggregator says what is wrong with it.
    return is_plain and is_installed(job.task)
