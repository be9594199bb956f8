"""Finds a task by its name, and builds it with a job's parameters."""

import importlib
import inspect
import json
import sys
from collections.abc import Mapping
from contextlib import AbstractContextManager
from copy import copy
from difflib import get_close_matches
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from hetertrain._export.signatures import parameters_of
from hetertrain._task.defaults import with_defaults
from hetertrain._task.interface import MODEL_SEED, Task
from hetertrain._task.lightning_advice import refuse_bare_module
from hetertrain_core.base.bundles import own_bundle
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.folders import (
    DEFAULTS_SUFFIX,
    TASK_FILE,
    TASK_MODULE,
    is_script_folder,
    is_task_folder,
)
from hetertrain_core.base.startup import fork_by_default

if TYPE_CHECKING:
    from pydantic import BaseModel


def load_task(reference: str, parameters: Mapping[str, Any] | None = None) -> Task:
    """Build the task named ``module:Class``, with what a job sets of its parameters.

    Raises:
        TaskError: see ``find_task`` and ``make_task``.
    """
    return make_task(find_task(reference), parameters or {})


def make_task(task_class: type[Task], parameters: Mapping[str, Any]) -> Task:
    """Build a task with parameters, which may also be given as text (``{"rate": "3e-4"}``).

    Raises:
        TaskError: there is no such parameter, or it cannot have such a value.
    """
    if not parameters:
        with _same_draws():
            return task_class()
    values = _validated(task_class, parameters)
    task = task_class.__new__(task_class)
    task.parameters = values
    with _same_draws():
        task_class.__init__(task)
    task.parameters = values  # Its ``__init__`` may have assigned the defaults.
    return task


def with_parameters(task: Task, parameters: Mapping[str, Any]) -> Task:
    """Build a task again; one that its caller may have given arguments is copied instead."""
    if not parameters_of(type(task)):
        return make_task(type(task), parameters)
    other = copy(task)
    other.parameters = _validated(type(task), parameters)
    return other


def _same_draws() -> AbstractContextManager[None]:
    """Seed a block, so that a split that is drawn in it is the same at each start."""
    from hetertrain._task.device import forked_rng

    return forked_rng(None, MODEL_SEED)


def _validated(task_class: type[Task], parameters: Mapping[str, Any]) -> BaseModel:
    from pydantic import ValidationError

    model = task_class.Parameters
    known = [] if model is None else list(model.model_fields)
    for name in parameters:
        if name not in known:
            near = get_close_matches(name, known, 1)
            names = f"it has {', '.join(known)}" if known else "it has none"
            raise TaskError(
                f"the task has no parameter {name!r}: "
                + (f"is it {near[0]!r}? " if near else "")
                + names
            ).data_free()
    assert model is not None, "it has these parameters"
    try:
        return model.model_validate(dict(parameters))
    except ValidationError as error:
        texts = (f"{'.'.join(map(str, e['loc']))}: {e['msg']}" for e in error.errors())
        raise TaskError(f"wrong parameters: {'; '.join(texts)}").data_free() from error


def find_task(reference: str) -> type[Task]:
    """Import a task: ``module:Class``, ``file.py:Class`` or ``folder:Class``; without a class, the
    only one there. A package that does not have it is searched in its ``task.py``.

    Raises:
        TaskError: the name is malformed, cannot be imported, or is not a complete Task.
    """
    fork_by_default()
    module_name, separator, class_name = reference.partition(":")
    is_file = module_name.endswith(".py") or _is_package_folder(module_name, bool(separator))
    if not separator and not is_file:
        raise TaskError(
            f"task {reference!r} is not of the form module:Class, file.py or a package folder "
            f"(one with {TASK_FILE} or __init__.py)"
        ).data_free()
    try:
        with _same_draws():
            module = import_file(module_name) if is_file else importlib.import_module(module_name)
            has_task = hasattr(module, class_name) if class_name else _tasks_in(module)
            if not has_task and any((each / TASK_FILE).is_file() for each in _folders_of(module)):
                module = importlib.import_module(f"{module.__name__}.{TASK_MODULE}")
        task_class = getattr(module, class_name) if class_name else _only_task(module)
    except ModuleNotFoundError as error:
        if str(error.name).startswith("hetertrain."):  # No installation would help.
            text = f"there is no module {error.name}: import its classes from hetertrain itself"
            raise TaskError(f"task {reference!r} cannot be imported: {text}").data_free() from None
        raise TaskError(f"task_unsupported: {error.name} is missing").data_free() from error
    except (ImportError, AttributeError) as error:
        raise TaskError(f"task {reference!r} cannot be imported: {error}").data_free() from error
    if not (isinstance(task_class, type) and issubclass(task_class, Task)):
        refuse_bare_module(module, [task_class])
        raise TaskError(f"task {reference!r} is not a subclass of hetertrain.Task").data_free()
    if missing := ", ".join(sorted(task_class.__abstractmethods__)):
        raise TaskError(
            f"task {task_class.__name__} is incomplete: implement {missing}"
        ).data_free()
    return _with_packaged_defaults(task_class)


def _with_packaged_defaults(task_class: type[Task]) -> type[Task]:
    top = sys.modules.get(task_class.__module__.partition(".")[0])
    places = [*getattr(top, "__path__", ()), getattr(top, "__file__", None)]
    if not places[0] or not (file := Path(places[0]).with_suffix(DEFAULTS_SUFFIX)).is_file():
        return task_class
    try:
        return fixed_class(task_class, dict(json.loads(file.read_bytes())))
    except (TypeError, ValueError) as error:
        raise TaskError(f"{file.name} is not a JSON object of parameters").data_free() from error


def fixed_class(task_class: type[Task], parameters: Mapping[str, Any]) -> type[Task]:
    """Return a task whose defaults are these parameters, or raise a ``TaskError``."""
    if not parameters:
        return task_class
    values = _validated(task_class, parameters)
    return with_defaults(task_class, {name: getattr(values, name) for name in parameters})


def _is_package_folder(name: str, has_class: bool) -> bool:
    """``name:Class`` means an installed module, whatever the working directory holds."""
    return ("/" in name or not has_class) and is_task_folder(Path(name))


def import_file(name: str) -> ModuleType:
    """Import a file or package as Python does a program: what is beside it can be imported too."""
    path = Path(name).resolve()
    if (bundle := path / own_bundle()).is_dir() and str(bundle) not in sys.path:
        sys.path.insert(0, str(bundle))
    if is_script_folder(path):
        path /= TASK_FILE
    if not path.is_file() and not is_task_folder(path):
        raise TaskError(f"there is no file {path}").data_free()
    if str(path.parent) not in sys.path:
        sys.path.insert(0, str(path.parent))
    module = importlib.import_module(path.stem)
    if path not in (_folders_of(module) or [Path(getattr(module, "__file__", "")).resolve()]):
        raise TaskError(
            f"there is another module {path.stem}: give {path.name} another name"
        ).data_free()
    return module


def _folders_of(module: ModuleType) -> list[Path]:
    return [Path(each).resolve() for each in getattr(module, "__path__", ())]


def _tasks_in(module: ModuleType) -> list[type[Task]]:
    own = (each for each in vars(module).values() if isinstance(each, type))
    tasks = [each for each in own if issubclass(each, Task) and each is not Task]
    found = [each for each in tasks if each.__module__.startswith(module.__name__)]
    # Abstract classes are bases of the task, unless there is nothing else.
    return [each for each in found if not inspect.isabstract(each)] or found


def _only_task(module: ModuleType) -> type[Task]:
    found = _tasks_in(module)
    if not found:
        refuse_bare_module(module, vars(module).values())
    if len(found) != 1:
        names = ", ".join(each.__name__ for each in found) or "none"
        text = f"{module.__name__} must have one task, or name it after a colon; it has {names}"
        raise TaskError(text).data_free()
    return found[0]
