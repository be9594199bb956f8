"""A task's model as the cloud builds it, and the file with which a job begins.

This runs the task's code, so it belongs into a ``task_process`` or a ``dry_run``.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from hetertrain._arrays import HEADLINE_KEY, write_initial
from hetertrain._data.signal_task import declared_input
from hetertrain._sandbox.task_declaration import check_declaration
from hetertrain._task import (
    FROZEN_KEY,
    Task,
    build_model,
    check_tensors,
    frozen_of,
    layout_of,
    make_task,
    read_tensors,
)
from hetertrain._task.conversion import Conversion
from hetertrain._task.loading import fixed_class
from hetertrain._task.names import names_metadata
from hetertrain._task.pretrained import start_of
from hetertrain._task.weights import START_KEY, check_meaning, load_start, read_start
from hetertrain_core.aggregation.bound import Start
from hetertrain_core.learning.layout import Array, ParameterLayout, Role

TORCH_KEY = "hetertrain-torch"
"""In an initial model's metadata: the version of PyTorch that built its frozen tensors."""
ORIGIN_KEY = "hetertrain-origin"
"""In an initial model's metadata: the ``origin_mark`` of the code that has built it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Beginning:
    """What an initial model is made of, beside its task."""

    weights: Path | None = None
    """A safetensors file; None: the model is as the task builds it."""
    converts: bool = True
    """False: the weights must fit as they are."""
    origin: str = ""
    """The ``origin_of`` the package and the parameters, for the file to record."""
    metadata: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Built:
    """A task with its model as the cloud builds it."""

    task: Task
    model: Any
    layout: ParameterLayout
    shaping: Mapping[str, Any]
    """The parameters that decide its tensors, and have therefore become the task's defaults."""

    @classmethod
    def of(
        cls, task_class: type[Task], parameters: Mapping[str, Any], *, may_shape: bool = False
    ) -> Built:
        """Build it. ``may_shape``: its code is being packed, so parameters may decide its tensors.

        Raises:
            LayoutError, TaskError: the model is unusable, or the parameters change its tensors. The
                task's own exceptions pass.
        """
        task = make_task(task_class, parameters)
        declared_input(task)  # A faulty declaration would fail less clearly in ``model``.
        model = build_model(task, None)
        layout, usual = layout_of(task, model), task_class()
        check_declaration(task, usual)
        by_default = layout_of(usual, build_model(usual, None))
        if may_shape and parameters and layout.digest != by_default.digest:
            shaping = _shaping(task_class, parameters, layout)
            return replace(cls.of(fixed_class(task_class, shaping), parameters), shaping=shaping)
        check_tensors(layout, by_default)
        return cls(task, model, layout, {})

    @property
    def name(self) -> str:
        """The task, as module:Class."""
        return f"{type(self.task).__module__}:{type(self.task).__name__}"

    def convert(self, file: Path) -> tuple[Conversion, Start]:
        """Load older weights into the model. Return what became of them, and how trained they are.

        Raises:
            TaskError: they cannot be converted. The task's own exceptions pass.
        """
        from hetertrain._task.conversion.convert import start_from

        conversion = start_from(self.task, self.model, self.layout, file)
        metadata = read_start(file)[1]
        if HEADLINE_KEY in metadata and (start := recorded_start(metadata)) is not Start.TRAINED:
            return conversion, start  # It is another job's initial model.
        return conversion, conversion.start

    def write(
        self, file: Path, metadata: Mapping[str, str] | None = None, *, start: Start | None = None
    ) -> None:
        """Write the model as a job begins with it, with further ``metadata``.

        ``start`` is given if the weights are those of an initial model.
        """
        metadata = {**self.metadata(start), **(metadata or {})}
        write_shared(self.layout, read_tensors(self.model), file, metadata)

    def metadata(self, start: Start | None = None) -> dict[str, str]:
        """Return what an initial model's file says of this model; ``start`` is as for ``write``."""
        import torch

        task = self.task
        return {
            HEADLINE_KEY: json.dumps([task.headline_metric, task.headline_direction]),
            FROZEN_KEY: json.dumps(frozen_of(task, self.model)),
            TORCH_KEY: str(torch.__version__),
            START_KEY: str(start or start_of(task, self.model)),
            **names_metadata(task),
        }


def write_shared(
    layout: ParameterLayout, tensors: Mapping[str, Array], file: Path, metadata: Mapping[str, str]
) -> None:
    """Write an initial model's file, with those of the ``tensors`` that all nodes have alike."""
    names = [p.name for p in layout.places if p.role is not Role.LOCAL and not p.tied_to]
    write_initial(file, layout, {name: tensors[name] for name in names}, metadata)


def recorded_start(metadata: Mapping[str, str]) -> Start:
    """Return how trained an initial model is, by its file's metadata."""
    return next((each for each in Start if each == metadata.get(START_KEY)), Start.PARTLY_TRAINED)


def _shaping(
    task_class: type[Task], parameters: Mapping[str, Any], layout: ParameterLayout
) -> dict[str, Any]:
    """Return those of the parameters without which a task does not build this layout."""
    needed = dict(parameters)
    for name in parameters:
        with suppress(Exception):  # It may be valid only together with another.
            task = make_task(task_class, {n: each for n, each in needed.items() if n != name})
            if layout_of(task, build_model(task, None)).digest == layout.digest:
                del needed[name]
    return needed


def start_warm(task: Task, model: Any, layout: ParameterLayout, file: Path) -> None:
    """Load a file's weights, without a conversion, into a model that its task has just built.

    Raises:
        TaskError: it is of another model, or has values that would not reach the nodes.
    """
    tensors, metadata = read_start(file)
    check_meaning(task, metadata, file)
    load_start(task, model, layout, tensors, file)


def origin_mark(task: str, origin: str) -> str:
    """Identify what has built a model: ``module:Class``, and the ``origin_of`` its code."""
    return f"{task} {origin}"
