"""Asks a job's task how its model fares in a private job: for ``job create``, which refuses an
unsuitable one, and for the aggregator, which keeps noise from the frozen parameters.
"""

import json
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain._arrays import load_initial
from hetertrain._sandbox.task_process import examine_task
from hetertrain._task.private import Suitability, examine_layout, origin_of, recorded_in, weight_rms
from hetertrain_cloud.control.jobs.task_code import folders_for, modified_at
from hetertrain_cloud.control.stored_package import StoredPackage
from hetertrain_cloud.store.checkpoints import metadata_of
from hetertrain_core.base.errors import FrameError, HetertrainError, TaskError

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.job_specification import JobSpecification

FINDINGS_KEPT = 64
"""Of installed tasks: to load one takes seconds."""


def examine_job(
    job: JobSpecification, initial: Path | None, package: Callable[[], StoredPackage | None]
) -> Suitability:
    """Return what ``job create --task`` has recorded in the ``initial`` model. If that is not of
    the job's package and parameters, ask the task in a process of its own, which takes seconds. If
    that fails too, judge by the names of the tensors, with a warning.

    Raises:
        StoreError: from ``package``.
    """
    layout, recorded, tensors = None, None, dict[str, Any]()
    if initial is not None:
        with suppress(HetertrainError):  # The aggregator says what is wrong with the file.
            tensors, layout = load_initial(initial)
            recorded = recorded_in(metadata_of(initial))
    if recorded and recorded.origin == origin_of(job.package, job.parameters):
        found = recorded
    elif job.task is None:
        return examine_layout(layout, "the job has no task")
    else:
        try:
            found = _ask(job.task, package(), job.parameters)
        except (FrameError, TaskError) as error:
            return examine_layout(layout, str(error))
    if layout is None or not found.weight_rms:
        return found
    # Weights that the task would not have built come from a warm start.
    try:
        rms = weight_rms(replace(layout, frozen=frozenset(found.frozen)), tensors)
    except HetertrainError:
        return found
    is_warm = not math.isclose(rms, found.weight_rms, rel_tol=1e-4)
    return replace(found, weight_rms=rms, is_pretrained=found.is_pretrained or is_warm)


def _ask(task: str, package: StoredPackage | None, parameters: Mapping[str, Any]) -> Suitability:
    if package is None:
        return _ask_installed(task, json.dumps(dict(parameters)), modified_at(task))
    with folders_for(task, package) as folders:
        return examine_task(folders.sandbox, task, parameters)


@lru_cache(FINDINGS_KEPT)
def _ask_installed(task: str, parameters: str, _modified_at: int) -> Suitability:
    return examine_task(None, task, json.loads(parameters))
