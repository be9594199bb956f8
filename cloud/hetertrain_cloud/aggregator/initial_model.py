"""What a job begins with: the model of its task, or of a file where its nodes train in loops of
their own. A file has no code, so only nodes evaluate its versions, and torch is not loaded.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hetertrain._arrays import HEADLINE_KEY, load_initial
from hetertrain._sandbox.built_model import TORCH_KEY, recorded_start, start_warm
from hetertrain._task import FROZEN_KEY, Task, frozen_of
from hetertrain._task.names import CONVERTS_KEY, NAMES_KEY, names_metadata
from hetertrain._task.pretrained import start_of
from hetertrain._task.private import recorded_in, with_frozen
from hetertrain_cloud.evaluation.evaluator import Evaluated, Evaluator
from hetertrain_cloud.store.checkpoints import metadata_of
from hetertrain_core.aggregation.bound import Start
from hetertrain_core.base.errors import TaskError
from hetertrain_core.evaluation.evaluation import Direction
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.description import Fingerprint
from hetertrain_core.protocol.model import Checkpoint

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, slots=True)
class InitialModel:
    """A layout, the model of version 0, and what measures those that follow."""

    layout: ParameterLayout
    initial: Checkpoint
    evaluation: Evaluator | None
    frozen: Mapping[str, Fingerprint]
    headline: tuple[str | None, Direction | None]
    """What the task declares of it."""
    torch_version: str = ""
    start: Start = Start.PARTLY_TRAINED
    names: Mapping[str, str] = field(default_factory=dict)
    """What its task's ``names_metadata`` returns."""


def from_task(
    reference: str,
    seed: int,
    on_result: Callable[[Evaluated], None],
    parameters: Mapping[str, Any] | None = None,
    warm_start: Path | None = None,
    *,
    is_private: bool = False,
) -> InitialModel:
    """Begin with the model that a task builds, or with the weights of ``warm_start`` in it. The
    layout of a private job names the frozen tensors.

    Raises:
        LayoutError: it has a tensor that cannot be merged.
        TaskError: the task cannot be loaded, or a parameter is not finite.
    """
    import torch

    from hetertrain._task import (
        MODEL_SEED,
        build_model,
        check_tensors,
        layout_of,
        load_task,
        read_tensors,
    )

    torch.set_num_threads(1)

    def build() -> tuple[Task, nn.Module]:
        task = load_task(reference, parameters)
        return task, build_model(task, None)

    task, model = build()
    layout = layout_of(task, model)
    if is_private:
        layout = with_frozen(layout, task, model)
    if parameters:
        usual = load_task(reference)
        check_tensors(layout, layout_of(usual, build_model(usual, None)))
    # What never travels stays as the nodes build it, whatever the seed of version 0.
    first = model if seed == MODEL_SEED else build_model(task, None, seed)
    if warm_start is not None:
        start_warm(task, first := model, layout, warm_start)
    tensors = read_tensors(first)
    initial = Checkpoint(0, *layout.flatten(tensors))
    name = layout.not_finite(tensors)
    if name is not None:
        raise TaskError(
            f"tensor {name!r} of the initial model has a value that is not finite, as float32: see "
            f"how {reference} initialises it"
        )
    return InitialModel(
        layout,
        initial,
        Evaluator(task, model, layout, on_result, build),
        frozen_of(task, model),
        (task.headline_metric, task.headline_direction),
        str(torch.__version__),
        start_of(task, model) if warm_start is None else Start.TRAINED,
        names_metadata(task),
    )


def from_file(path: Path) -> InitialModel:
    """Begin with the model that a file holds.

    Raises:
        LayoutError, SettingsError, TaskError, TrainError: it cannot be read, or is not a model.
    """
    arrays, layout = load_initial(path)
    metadata = metadata_of(path)
    name, direction = json.loads(metadata.get(HEADLINE_KEY, "[null, null]"))
    frozen = json.loads(metadata.get(FROZEN_KEY, "{}"))
    if (found := recorded_in(metadata)) is not None:
        layout = replace(layout, frozen=frozenset(found.frozen))
    initial = Checkpoint(0, *layout.flatten(arrays))
    torch_version = metadata.get(TORCH_KEY, "")
    start = recorded_start(metadata)
    names = {key: metadata[key] for key in (NAMES_KEY, CONVERTS_KEY) if key in metadata}
    headline = name, direction
    return InitialModel(layout, initial, None, frozen, headline, torch_version, start, names)
