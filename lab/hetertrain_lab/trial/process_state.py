"""Lets a trial run in a caller's process, such as a notebook's, and leave it as it was."""

import importlib
import multiprocessing.context
import os
import random
import resource
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from hetertrain_core.base.folders import TASK_FILE

IN_MEMORY = "hetertrain_tried_task"
"""The module in which a task that was given as a class is found."""


@contextmanager
def restored_state() -> Iterator[None]:
    """Afterwards, restore the process-wide state that the simulator and most tasks change."""
    with warnings.catch_warnings(), ExitStack() as undo:
        for mapping in (os.environ, vars(multiprocessing.context._default_context)):
            undo.callback(_restore, mapping, dict(mapping))
        undo.callback(sys.path.__setitem__, slice(None), list(sys.path))
        files = resource.RLIMIT_NOFILE
        undo.callback(resource.setrlimit, files, resource.getrlimit(files))
        undo.callback(random.setstate, random.getstate())
        _restore_libraries(undo)
        yield


def _restore(mapping: MutableMapping[str, Any], before: Mapping[str, Any]) -> None:
    for key in mapping.keys() - before.keys():
        del mapping[key]
    mapping.update(before)


def _restore_libraries(undo: ExitStack) -> None:
    # These imports change the environment and the warning filters, which are saved by now.
    import numpy as np
    import torch

    from hetertrain_core.base.logging import configured_briefly
    from hetertrain_vehicle.trainer.optimizer.schedules import restoring_schedulers

    undo.callback(np.random.set_state, np.random.get_state())
    has_cuda = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    undo.enter_context(torch.random.fork_rng(()))
    for index in range(torch.cuda.device_count() if has_cuda else 0):
        with suppress(RuntimeError):  # A failed kernel may end CUDA, before or during the trial.
            state = torch.cuda.get_rng_state(index)
            undo.callback(_unless_ended, partial(torch.cuda.set_rng_state, state, index))
    undo.enter_context(torch.enable_grad())
    undo.callback(torch.set_num_threads, torch.get_num_threads())
    undo.callback(torch.set_default_dtype, torch.get_default_dtype())
    # Training scripts often set these when they are imported.
    _keep(undo, torch.get_float32_matmul_precision, torch.set_float32_matmul_precision)
    _keep(undo, torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode)
    for flag in ("benchmark", "deterministic"):
        undo.callback(setattr, torch.backends.cudnn, flag, getattr(torch.backends.cudnn, flag))
    undo.enter_context(restoring_schedulers())
    undo.enter_context(configured_briefly("warning"))  # The default prints all to standard output.


def _unless_ended(restore: Callable[[], None]) -> None:
    with suppress(RuntimeError):
        restore()


def _keep(undo: ExitStack, read: Callable[[], Any], write: Callable[[Any], None]) -> None:
    """Restore a setting of PyTorch only if it has changed, because writing has side effects."""

    def restore(before: object) -> None:
        with suppress(RuntimeError):
            if read() != before:
                write(before)

    with suppress(RuntimeError):  # PyTorch cannot name a precision that was set for one backend.
        undo.callback(restore, read())


@contextmanager
def importable(task: type | str) -> Iterator[str]:
    """Yield a reference for ``find_task``, and afterwards forget the task's own modules.

    The next trial therefore sees an edited file, or another folder's file of the same name.
    """
    if isinstance(task, type):
        sys.modules[IN_MEMORY] = ModuleType(IN_MEMORY)
        setattr(sys.modules[IN_MEMORY], task.__name__, task)
        try:
            yield f"{IN_MEMORY}:{task.__name__}"
        finally:
            del sys.modules[IN_MEMORY]
        return
    source, before = Path(task.partition(":")[0]).resolve(), dict(sys.modules)
    for file in (source, source / TASK_FILE):
        if getattr(before.get(file.stem), "__file__", None) == str(file):
            del sys.modules[file.stem]
    importlib.invalidate_caches()
    try:
        yield task
    finally:
        roots = (source, source.parent) if source.exists() else ()
        for name in [n for n in {*before, *sys.modules} if _lies_in(roots, n, before)]:
            if name in before:
                sys.modules[name] = before[name]
            else:
                del sys.modules[name]


def _lies_in(roots: tuple[Path, ...], name: str, before: Mapping[str, ModuleType]) -> bool:
    """Tell whether a module was imported anew from one of these folders, or is missing now."""
    if (module := sys.modules.get(name)) is before.get(name):
        return False
    spec = getattr(module or before.get(name), "__spec__", None)
    places = getattr(spec, "submodule_search_locations", None) or [getattr(spec, "origin", None)]
    own = {f"{root.joinpath(*name.split('.'))}{end}" for root in roots for end in ("", ".py")}
    return not own.isdisjoint(places)
