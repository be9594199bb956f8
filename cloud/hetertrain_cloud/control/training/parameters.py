"""Does a task take the parameters that a job sets? The task says so, in a process of its own: the
control plane runs no user code.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from threading import Lock
from typing import Any

import numpy as np
from safetensors import SafetensorError

from hetertrain.arrays import LAYOUT_KEY, load_initial
from hetertrain.core.layout import ParameterLayout
from hetertrain.core.results.names import Direction
from hetertrain.errors import FrameError, TaskError
from hetertrain.ota.task_process import INITIAL_MODEL, try_task
from hetertrain.task.names import Names, recorded_names
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.stored_package import StoredPackage
from hetertrain_cloud.schemas.job_specification import JobSpecification
from hetertrain_cloud.store.checkpoints import metadata_of

LOAD_SECONDS = 60.0
IMPORT_TORCH = "from hetertrain.startup import preload; preload('torch')\n"
ASK = """
import json, sys
from hetertrain.errors import HetertrainError
from hetertrain.ota.task_process import schema_of
from hetertrain.task import find_task
from hetertrain_cloud.aggregator.initial_model import from_task
try:
    if parameters := json.load(sys.stdin):
        from_task(sys.argv[1], 0, print, parameters)
    print(json.dumps(schema_of(find_task(sys.argv[1]))))
except HetertrainError as error:
    sys.exit(str(error))
"""
ASK_HEADLINE = """
import json, sys
from hetertrain.task import find_task
task = find_task(sys.argv[1])
print(json.dumps({"name": task.headline_metric, "direction": task.headline_direction}))
"""
ASK_LAYOUT = """
import json, sys
from hetertrain_cloud.aggregator.initial_model import from_task
layout = from_task(sys.argv[1], 0, print, json.load(sys.stdin)).layout
print(json.dumps({"places": layout.to_plain()}))
"""
SCHEMAS_KEPT = 64


def check_parameters(
    task: str,
    package: StoredPackage | None,
    parameters: Mapping[str, Any],
    names: Names | None = None,
) -> None:
    """Refuse parameters that a task does not take; without any, the task is not asked. ``package``:
    the file that has its code; None: that is installed here. ``names``: those of the job's initial
    model, to which a package's task must keep.

    Raises:
        ProblemError: 422, with what is wrong.
    """
    if parameters:
        _ask(task, package, parameters, names)


def schema_of(task: str, package: StoredPackage | None) -> dict[str, Any] | None:
    """Return the JSON Schema of a task's parameters; None: it has none, or cannot be loaded. It is
    asked once, even by simultaneous requests: to load a task costs seconds of a processor.
    """
    with _lock_of(task, package):
        return _schema_of(task, package)


@lru_cache(SCHEMAS_KEPT)
def _lock_of(_task: str, _package: StoredPackage | None) -> Lock:
    return Lock()


@lru_cache(SCHEMAS_KEPT)
def _schema_of(task: str, package: StoredPackage | None) -> dict[str, Any] | None:
    try:
        return _ask(task, package, {})
    except ProblemError:
        return None


@lru_cache(SCHEMAS_KEPT)
def headline_of(task: str) -> tuple[str | None, Direction | None]:
    """Return the metric and direction that an installed task declares; None: it does not, or
    cannot be loaded.
    """
    try:
        found = _ask_installed(task, {}, ASK_HEADLINE) or {}
    except TaskError:
        return None, None
    return found["name"], found["direction"]


def installed_layout(task: str, parameters: Mapping[str, Any]) -> ParameterLayout:
    """Return the layout of an installed task, without the values of its constants.

    Raises:
        TaskError: it is not installed, or cannot be built.
    """
    places = (_ask_installed(task, parameters, ASK_LAYOUT) or {})["places"]
    return ParameterLayout.from_plain(places, {name: np.empty(0) for name, *_ in places})


def packaged_layout(
    task: str, package: StoredPackage, parameters: Mapping[str, Any]
) -> ParameterLayout:
    """Return the layout of the model that a package builds, in a sandbox.

    Raises:
        FrameError, TaskError: the file is no package, or its task does not work.
    """
    with tempfile.TemporaryDirectory(prefix="hetertrain-parameters-") as folder:
        code, scratch = Path(folder) / "code", Path(folder) / "scratch"
        package.unpack(code)
        try_task(code, scratch, task, parameters)
        return load_initial(scratch / INITIAL_MODEL)[1]


def _ask(
    task: str,
    package: StoredPackage | None,
    parameters: Mapping[str, Any],
    names: Names | None = None,
) -> dict[str, Any] | None:
    try:
        if package is None:
            return _ask_installed(task, parameters)
        return _ask_packaged(task, package, parameters, names or Names())
    except (FrameError, TaskError) as error:
        raise ProblemError(422, "parameters_invalid", str(error)) from error


def _ask_packaged(
    task: str, package: StoredPackage, parameters: Mapping[str, Any], names: Names
) -> dict[str, Any] | None:
    """Let the code of a package say so, in a sandbox."""
    with tempfile.TemporaryDirectory(prefix="hetertrain-parameters-") as folder:
        code, scratch = Path(folder) / "code", Path(folder) / "scratch"
        package.unpack(code)
        tried = try_task(code, scratch, task, parameters)
        if why := recorded_names(metadata_of(scratch / INITIAL_MODEL)).misfit(names):
            raise TaskError(
                f"with these parameters {why}. Give --task too, and --initial-model job:NAME to "
                "convert what a job has learnt"
            )
        return tried.parameters


def _ask_installed(
    task: str, parameters: Mapping[str, Any], program: str = ASK
) -> dict[str, Any] | None:
    name = task.partition(":")[0].partition(".")[0]
    if not is_installed(name):
        raise TaskError(f"{name} of {task} is not installed here")
    program = IMPORT_TORCH + program
    command, text = (sys.executable, "-c", program, task), json.dumps(dict(parameters))
    try:
        done = subprocess.run(  # noqa: S603  # our own program; the task is one that the job would run
            command, input=text, capture_output=True, text=True, timeout=LOAD_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        raise TaskError(f"{task} did not load within {LOAD_SECONDS:g} s") from None
    if done.returncode:
        # What a task prints, or the last line of its traceback.
        raise TaskError(done.stderr.strip().rpartition("\n")[2][:500])
    schema: dict[str, Any] | None = json.loads(done.stdout.strip().rpartition("\n")[2])
    return schema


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
    return is_plain and is_installed(job.task.partition(":")[0].partition(".")[0])


def is_installed(package: str) -> bool:
    """Tell so without running any of its code."""
    try:
        return find_spec(package) is not None
    except ValueError:
        return False
