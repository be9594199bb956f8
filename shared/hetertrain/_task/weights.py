"""Loads a version's or a release's file into a task's model."""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain._task.interface import Task
from hetertrain._task.loading import load_task, with_parameters
from hetertrain._task.names import Names, declared_names, names_beside, recorded_names
from hetertrain._task.tensors import (
    COMPILED,
    StateArrays,
    build_model,
    frozen_of,
    read_tensors,
    state_of,
    unchecked_layout,
    write_tensors,
)
from hetertrain_core.aggregation.bound import Start
from hetertrain_core.base.errors import TaskError
from hetertrain_core.learning.layout import Array, ParameterLayout

if TYPE_CHECKING:
    from torch import nn


PARAMETERS_KEY, FROZEN_KEY = "hetertrain-parameters", "hetertrain-frozen"
"""In the metadata of a model's file, as JSON: the job's parameters, and ``frozen_of``."""
START_KEY = "hetertrain-start"
"""In an initial model's metadata: its ``Start``."""


def load_model(
    task: Task | str, file: Path | str, parameters: Mapping[str, Any] | None = None
) -> nn.Module:
    """Build a task's PyTorch model, and load trained weights into it.

    Args:
        task: a ``Task`` object, or the task's name as ``"module:Class"``.
        file: the safetensors file of a version or a release.
        parameters: the job's parameters to build the model with. By default they are read from the
            file, or from the release's manifest beside it, unless the task object has parameters of
            its own.

    Returns:
        The model, in eval mode.

    Raises:
        TaskError: the task cannot be loaded, the file is not in safetensors format or belongs to
            another model, or the task builds other frozen tensors than the model was trained with.
            A file belongs to another model if it was trained with other signals, units or classes,
            or with another rate, window, offset, target or horizon than the task declares.
        FileNotFoundError: the file does not exist.

    Example::

        import torch
        from hetertrain import load_model

        model = load_model("consumption:Consumption", "model.safetensors")
        litres = model(torch.tensor([[2.5]])).item()
    """
    from hetertrain_core.protocol.description import differing

    tensors, metadata = read_weights(file)
    task = load_task(task) if isinstance(task, str) else task
    if parameters is None and task.parameters == type(task).parameters and task.Parameters:
        parameters = _recorded_parameters(Path(file), metadata)
    if parameters:
        task = with_parameters(task, parameters)
    model = build_model(task, None)
    check_weights(task, model, tensors, file)
    check_meaning(task, metadata, file)
    write_tensors(model, tensors)
    frozen = json.loads(metadata.get(FROZEN_KEY, "{}"))
    if frozen and (names := differing(frozen_of(task, model), frozen)):
        raise TaskError(
            f"the task builds other frozen tensors here than the job has: {', '.join(names)}. "
            "Build them alike everywhere: from torch's generator, a fixed seed or a pinned file, "
            "and not from a node's data"
        )
    return model.eval()


def _recorded_parameters(file: Path, metadata: Mapping[str, str]) -> Any:
    if PARAMETERS_KEY in metadata:
        return json.loads(metadata[PARAMETERS_KEY])
    with suppress(OSError, ValueError, LookupError, TypeError):  # It is no release's file.
        manifest = json.loads(file.with_name("manifest.json").read_bytes())
        if file.name in manifest["files"]:
            return manifest["parameters"]
    return None


def read_weights(file: Path | str) -> tuple[Mapping[str, Array], dict[str, str]]:
    """Return the tensors of a safetensors file, by the names of the plain model, and its metadata.

    The metadata of a release's file also gets the names in the manifest beside it.

    Raises:
        FileNotFoundError: there is no such file.
        TaskError: it is not in that format.
    """
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(file, framework="pt") as opened:
            names, metadata = opened.keys(), opened.metadata() or {}
            tensors = {n.replace(COMPILED, ""): opened.get_tensor(n) for n in names}
    except SafetensorError as error:
        raise TaskError(
            f"{file} is not a safetensors file ({error}): write one with "
            "safetensors.torch.save_model(model, path)"
        ) from error
    return StateArrays(tensors), names_beside(Path(file)).metadata() | metadata


def read_start(file: Path) -> tuple[Mapping[str, Array], dict[str, str]]:
    """As ``read_weights``, but a missing file is a ``TaskError`` too."""
    if not file.is_file():
        raise TaskError(f"there is no initial model {file}")
    tensors, metadata = read_weights(file)
    if metadata.get(START_KEY) == Start.RANDOM:  # Untrained weights suit any rate and target.
        names = recorded_names(metadata)
        metadata |= Names(names.signals, names.units, names.classes).metadata()
    return tensors, metadata


def load_start(
    task: Task, model: nn.Module, layout: ParameterLayout, tensors: Mapping[str, Array], file: Path
) -> None:
    """Load the tensors of an initial model's ``file`` into a model that its task has just built.

    Raises:
        TaskError: they are of another model, or have values that would not reach the nodes.
    """
    from hetertrain_core.protocol.description import are_alike, fingerprint

    check_weights(task, model, tensors, file)
    built, staying = read_tensors(model), {p.name for p in layout.places if not p.role.travels}
    for name in tensors:
        if name in staying and not are_alike(fingerprint(built[name]), fingerprint(tensors[name])):
            raise TaskError(
                f"tensor {name!r} of {file} would not reach the nodes, because the task does not "
                "share it: load it in the task's model(), or leave it out of the file"
            )
    write_tensors(model, tensors)
    if (bad := layout.not_finite(read_tensors(model))) is not None:
        raise TaskError(f"tensor {bad!r} of {file} has a value that is not finite")


def check_meaning(task: Task, metadata: Mapping[str, str], file: Path | str) -> None:
    """Raise a ``TaskError`` if a file's inputs or outputs mean something else than the task's."""
    if why := declared_names(task).misfit(recorded_names(metadata)):
        raise TaskError(
            f"{file} is of another model: {why}. Load it with the task that has trained it, or "
            "convert it: job create --task with --initial-model"
        )


def check_weights(
    task: Task, model: nn.Module, tensors: Mapping[str, Array], file: Path | str
) -> None:
    """Insist that a file has all tensors that the fleet learns, and none that the model lacks.

    Raises:
        TaskError: naming the first that differs.
    """
    state, other = state_of(model), f"{file} is of another model"
    for name in tensors:
        if name not in state:
            raise TaskError(f"{other}: the task has no tensor {name!r}")
        if (found := tensors[name].shape) != (wanted := tuple(state[name].shape)):
            raise TaskError(f"{other}: its tensor {name!r} has shape {found}, not {wanted}")
    places, names = unchecked_layout(task, model).places, set(tensors)
    present = {place.tied_to or place.name for place in places if place.name in names}
    for place in places:
        if place.role.travels and (place.tied_to or place.name) not in present:
            raise TaskError(f"{other}: it lacks the tensor {place.name!r}")
