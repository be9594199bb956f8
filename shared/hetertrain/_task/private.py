"""What a private job trains of a task's model, and what keeps the model from training privately.

A private job moves only the parameters that the task trains, because noise would ruin the rest.
So whatever else training changes, such as BatchNorm's statistics, never reaches a version.
"""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

import hashlib
import json
import math
import warnings
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from itertools import cycle, islice
from typing import TYPE_CHECKING, Any

import numpy as np

from hetertrain._task.interface import Node, Step, Task
from hetertrain._task.pretrained import build_watched
from hetertrain._task.tensors import COMPILED, build_model, freeze, layout_of, read_tensors
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.text import first_of
from hetertrain_core.learning.layout import Array, ParameterLayout, Role

if TYPE_CHECKING:
    import torch
    from torch import nn

SUITABILITY_KEY = "hetertrain-suitability"
"""In the metadata of a private job's initial model: a ``Suitability``, as JSON."""
STEPS, LEARNING_RATE = 2, 1e-3
"""Of the training that shows which tensors change."""
NAMES_SHOWN = 4
_UNSTEPPED = "Detected call of `lr_scheduler.step"
_STATISTICS = ("running_mean", "running_var")
_COUNTER = "num_batches_tracked"
"""Of a normalisation layer; only its statistics depend on it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Suitability:
    """How a model would fare in a private job. Each text names tensors and a remedy."""

    frozen: tuple[str, ...] = ()
    """As ``ParameterLayout.frozen``."""
    obstacles: tuple[str, ...] = ()
    """Why the job would spend its budget on a useless model."""
    warnings: tuple[str, ...] = ()
    """What may be an obstacle, and cannot be decided without data."""
    origin: str = ""
    """Identifies the code and the parameters that were examined."""
    weight_rms: float = 0.0
    """The root mean square of the weights that the job trains; 0: it is not known."""
    is_pretrained: bool = False
    """Whether most of these weights were loaded, instead of drawn at random."""

    def to_json(self) -> str:
        """Return what ``from_json`` reads."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Suitability:
        """Read what ``to_json`` wrote.

        Raises:
            TaskError: it is something else.
        """
        from pydantic import TypeAdapter, ValidationError

        try:
            return TypeAdapter(cls).validate_json(text)
        except ValidationError as error:
            raise TaskError(f"{SUITABILITY_KEY} is malformed: {error.errors()[0]['msg']}") from None


def origin_of(package: str | None, parameters: Mapping[str, Any]) -> str:
    """Identify a package, by its SHA-256, together with the parameters of its task."""
    text = json.dumps([package, dict(parameters)], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()


def recorded_in(metadata: Mapping[str, str]) -> Suitability | None:
    """Return the findings in a model file's metadata; None: it has none.

    Raises:
        TaskError: they are malformed.
    """
    text = metadata.get(SUITABILITY_KEY)
    return None if text is None else Suitability.from_json(text)


def with_frozen(
    layout: ParameterLayout,
    task: Task,
    model: nn.Module,
    optimizer: torch.optim.Optimizer | None = None,
) -> ParameterLayout:
    """Return the layout of a model that its task has just built, with ``frozen`` filled in. This
    freezes the model as ``freeze`` does. ``optimizer``: the task's, if it is built already.
    """
    _, names = freeze(task, model)
    return replace(layout, frozen=frozenset(names | _left_out(task, model, optimizer)))


def private_sgd(model: nn.Module, layout: ParameterLayout, rate: float) -> torch.optim.Optimizer:
    """Return the optimiser that replaces the task's; ``layout`` is from ``with_frozen``.

    The task's scheduler stays with an optimiser that is never stepped, so PyTorch's warning of that
    is ignored from now on.
    """
    import torch

    # Each change of the filters would repeat the warnings that have been shown.
    if not any(getattr(text, "pattern", "") == _UNSTEPPED for _, text, *_ in warnings.filters):
        warnings.filterwarnings("ignore", _UNSTEPPED)
    return torch.optim.SGD([p for n, p in _parameters(model) if n not in layout.frozen], lr=rate)


def examine(task: Task, sample: Node | None = None) -> Suitability:
    """Build a task's model as the cloud does, and find out what training changes in it: from a few
    steps on the data of ``sample``, or else from its layers and its example input.

    Raises:
        LayoutError, TaskError: the model is unusable, or the sample has no batch. The task's own
            exceptions pass.
    """
    model, loaded = build_watched(task)
    layout, (modules, declared) = layout_of(task, model), freeze(task, model)
    layout = with_frozen(layout, task, model)
    found = Suitability(frozen=tuple(sorted(layout.frozen)))
    if layout.untrained().all():
        text = (
            "the model has nothing to train: each shared parameter is frozen in model(None), or "
            "missing from the task's optimizer. Unfreeze one, or name others in 'shared'"
        )
        return replace(found, obstacles=(text,))
    names = {p.name for p in layout.places if p.role is Role.PARAMETER} - layout.frozen
    trained = [each for name, each in _parameters(model) if name in names]
    num_loaded = sum(each.numel() for each in trained if id(each) in loaded)
    found = replace(
        found,
        weight_rms=weight_rms(layout, read_tensors(model)),
        is_pretrained=2 * num_loaded > sum(each.numel() for each in trained),
    )
    kept = [
        place.name
        for place in layout.places
        if place.role is not Role.LOCAL and not place.tied_to and not place.name.endswith(_COUNTER)
        if place.role is not Role.PARAMETER or place.name in layout.frozen
    ]
    if sample is not None and task.local:
        own = build_model(task, sample)
        if layout_of(task, own).digest != layout.digest:  # Its data fits only its own shapes.
            model, (modules, _) = own, freeze(task, own)
    before = _contents(model, kept)
    model.train()
    for module in modules:
        module.training = False
    if sample is None:
        changed = _tracked_statistics(model)
        _call_with_example(task, model)
    else:
        changed = set()
        _train(task, model, layout, sample)
    after = _contents(model, kept)
    changed |= {name for name in kept if after[name] != before[name]}
    found = replace(found, obstacles=_obstacles(layout, changed))
    if sample is not None:
        return found
    decided = {*changed, *layout.constants, *_by_role(layout, declared)[0]}
    undecided = {name for name in kept if name not in decided and not name.endswith(_STATISTICS)}
    return replace(found, warnings=_warnings(layout, undecided))


def weight_rms(layout: ParameterLayout, tensors: Mapping[str, Array]) -> float:
    """Return the root mean square of the weights that a private job trains, or 0 if it has none."""
    weights = layout.flatten(tensors)[0][~layout.untrained()].astype(np.float64)
    return math.sqrt(np.square(weights).sum() / max(len(weights), 1))


def examine_layout(layout: ParameterLayout | None, why: str) -> Suitability:
    """Judge a model by its tensors' names alone, because its task cannot be asked: ``why``."""
    text = (
        f"the model could not be examined ({why}): noise may also change frozen parameters, and "
        "buffers keep their initial values. job create --task examines a task's code"
    )
    if layout is None:
        return Suitability(warnings=(text,))
    variances = {place.name for place in layout.places if place.is_variance}
    return Suitability(obstacles=_obstacles(layout, variances), warnings=(text,))


def _parameters(model: nn.Module, *, all_names: bool = False) -> list[tuple[str, nn.Parameter]]:
    named = model.named_parameters(remove_duplicate=not all_names)
    return [(name.replace(COMPILED, ""), parameter) for name, parameter in named]


def _left_out(task: Task, model: nn.Module, optimizer: torch.optim.Optimizer | None) -> set[str]:
    """Name the parameters that the task's optimiser does not train."""
    try:
        groups = (optimizer or task.optimizer(model)).param_groups
        held = {id(each): each for group in groups for each in group["params"]}
    except Exception:  # It may need a vehicle's hardware or data: then it leaves out nothing.
        return set()
    named = _parameters(model, all_names=True)
    own = {id(parameter) for _, parameter in named}
    if own.isdisjoint(held):
        return set()
    # An optimiser with master weights holds copies in place of some parameters, or of all.
    copies = {each.shape for key, each in held.items() if key not in own}
    return {name for name, each in named if id(each) not in held and each.shape not in copies}


def _contents(model: nn.Module, names: Iterable[str]) -> dict[str, bytes]:
    tensors = read_tensors(model)
    return {name: tensors[name].tobytes() for name in names}


def _tracked_statistics(model: nn.Module) -> set[str]:
    """Name the running statistics of the normalisation layers that are in training mode."""
    return {
        name.replace(COMPILED, "")
        for prefix, module in model.named_modules()
        if module.training and getattr(module, "track_running_stats", False)
        if getattr(module, "momentum", None) != 0
        for name, _ in module.named_buffers(prefix, recurse=False)
        if name.endswith(_STATISTICS)
    }


def _call_with_example(task: Task, model: Any) -> None:
    from hetertrain._export.inputs import Example

    with suppress(Exception):  # It is made for eval mode; what stays unchanged gets a warning.
        if (inputs := task.inputs()) is not None:
            example = Example.of(model, inputs)
            positional, named = example.arguments(example.copies())
            model(*positional, **named)


def _train(task: Task, model: nn.Module, layout: ParameterLayout, sample: Node) -> None:
    optimizer = private_sgd(model, layout, LEARNING_RATE)
    batches = list(islice(iter(task.train_batches(sample)), STEPS))
    if not batches:
        raise TaskError("there are no training batches in the sample")
    for number in range(STEPS):
        optimizer.zero_grad()
        step = Step(number=number, version=0, total=number)
        task.local_step(model, optimizer, cycle(batches), step)


def _obstacles(layout: ParameterLayout, changed: Collection[str]) -> tuple[str, ...]:
    parameters, buffers = _by_role(layout, changed)
    statistics = [name for name in buffers if name.endswith(_STATISTICS)]
    others = [name for name in buffers if name not in statistics]
    found = []
    if statistics:
        found.append(
            f"a private job keeps the running statistics {_listed(statistics)} at their initial "
            "values, so the model would not work as it was trained. Use GroupNorm or LayerNorm, "
            "scale inputs with constants, or freeze a pretrained layer with requires_grad_(False)"
        )
    if others:
        found.append(
            f"training changes the buffers {_listed(others)}, which a private job keeps at their "
            "initial values. Make them constants or trained parameters, or name them in the "
            "task's 'local'"
        )
    if parameters:
        found.append(
            f"training changes {_listed(parameters)}, which a private job keeps frozen. Give them "
            "requires_grad=True and a place in the task's optimizer, or name them in its 'local'"
        )
    return tuple(found)


def _warnings(layout: ParameterLayout, undecided: Collection[str]) -> tuple[str, ...]:
    parameters, buffers = _by_role(layout, undecided)
    check = "hetertrain try --epsilon and job create --sample check that with data"
    found = []
    if buffers:
        found.append(
            f"a private job keeps the buffers {_listed(buffers)} at their initial values. If "
            f"training changes them, name them in the task's 'local'; {check}"
        )
    if parameters:
        found.append(
            f"a private job keeps {_listed(parameters)} frozen, which the task's optimizer leaves "
            f"out. If another optimiser trains them, add them to this one; {check}"
        )
    return tuple(found)


def _by_role(layout: ParameterLayout, names: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the parameters and the buffers among ``names``, without ``local`` ones."""
    places = [p for p in layout.places if p.name in names and p.role is not Role.LOCAL]
    parameters = [place.name for place in places if place.role is Role.PARAMETER]
    return parameters, [place.name for place in places if place.role is not Role.PARAMETER]


def _listed(names: list[str]) -> str:
    return first_of(names, NAMES_SHOWN)
