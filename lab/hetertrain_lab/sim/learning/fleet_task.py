"""A user's task on many vehicles in one process. As in a real fleet, each vehicle has its own task
object, model and personal tensors, and the cloud has its own.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from hetertrain._task import (
    Node,
    Task,
    build_model,
    check_node_model,
    evaluate,
    find_task,
    frozen_of,
    layout_of,
    make_task,
    read_tensors,
    write_tensors,
)
from hetertrain._task.conversion import Conversion
from hetertrain._task.device import find_device, forked_rng, place_model
from hetertrain._task.failures import describe
from hetertrain._task.gpu_fallback import is_gpu_fault
from hetertrain._task.pretrained import start_of
from hetertrain._task.private import with_frozen
from hetertrain._task.tensors import state_of
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.aggregation.bound import Start
from hetertrain_core.base.errors import DeviceError, TaskError, TrainError
from hetertrain_core.evaluation.comparison import is_better
from hetertrain_core.evaluation.evaluation import (
    Headline,
    Result,
    check_direction,
    choose_headline,
)
from hetertrain_core.learning.layout import matches
from hetertrain_core.protocol.description import differing
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.topics import CLOUD_CELL
from hetertrain_lab.sim.learning.gpu_trainer import GpuTrainer, make_room
from hetertrain_lab.sim.learning.step_log import StepLog
from hetertrain_vehicle.trainer.trainer import Trainer, count_examples


class FleetTask:
    """Builds the vehicles' trainers, and evaluates models on their data or on the cloud's."""

    def __init__(
        self,
        reference: str,
        parameters: Mapping[str, Any],
        seed: int,
        names: Mapping[str, str],
        start: Path | None = None,
        *,
        device: str = "cpu",
    ) -> None:
        """``seed`` builds the model, and ``names`` has what messages call a vehicle, by node id.
        ``start`` is the file of an initial model, which is converted as for a job. All
        vehicles and the cloud compute on the ``device``.
        """
        self._class, self._parameters = find_task(reference), parameters
        self.seed, self._names, self.device = seed, names, find_device(device)
        self.log: StepLog | None = None
        """If set, it records the steps of all vehicles."""
        self._evaluated: tuple[Checkpoint, dict[str, torch.Tensor]] | None = None
        with attributed_to("the cloud"):
            self.task = make_task(self._class, parameters)
            self._model = build_model(self.task, None, seed)
        self.layout = with_frozen(layout_of(self.task, self._model), self.task, self._model)
        self.conversion = None if start is None else self._start_from(start)
        self.initial = Checkpoint(0, *self.layout.flatten(read_tensors(self._model)))
        self.frozen = frozen_of(self.task, self._model)

    def _start_from(self, file: Path) -> Conversion:
        from hetertrain._task.conversion.convert import start_from

        with attributed_to("the cloud"):
            return start_from(self.task, self._model, self.layout, file)

    @cached_property
    def start(self) -> Start:
        """Whether the model begins with trained weights."""
        if self.conversion is not None:
            return self.conversion.start
        with attributed_to("the cloud"):
            return start_of(self.task, self._model, self.seed)

    @property
    def has_batch_norm(self) -> bool:
        """Whether a layer of the model can normalise by the statistics of its batch."""
        kind = nn.modules.batchnorm._BatchNorm
        return any(isinstance(module, kind) for module in self._model.modules())

    @property
    def model_bytes(self) -> int:
        """The size of the model's parameters, including those that do not travel."""
        return sum(each.numel() * each.element_size() for each in self._model.parameters())

    def shares_weights_with(self, other: FleetTask) -> bool:
        """Tell whether both have built their models on the same trainable parameters."""
        own = {id(each) for each in self._model.parameters() if each.requires_grad}
        trained = {place.name for place in self.layout.places if place.role.travels}
        return any(id(p) in own and name in trained for name, p in other._model.named_parameters())

    def name(self, node: Node) -> str:
        """Return what messages call a vehicle."""
        return self._names.get(node.id, node.id)

    def new_task(self) -> Task:
        """Build a task object that has seen no vehicle's data."""
        return make_task(self._class, self._parameters)

    def trainer(self, node: Node, learning_rate: float | None = None) -> Trainer:
        """Build a vehicle's trainer.

        Raises:
            DeviceError: the GPU fails, or is too small.
            TaskError: the task fails on this vehicle, or builds another model there.
        """
        with attributed_to(self.name(node)):
            trainer = (Trainer if self.device == "cpu" else GpuTrainer)(
                self.new_task(),
                replace(node, device=self.device),
                learning_rate=learning_rate,
                model_seed=self.seed,
                on_step=self._on_step,
                job_frozen=self.frozen,
                job_layout=self.layout,
            )
            check_node_model(trainer.layout, self.layout)
            if isinstance(trainer, GpuTrainer):
                trainer.shares_with = self._model
                make_room(trainer)
            return trainer

    def _on_step(self, loss: float, learning_rate: float) -> None:
        if self.log is not None:
            self.log.add(loss, learning_rate)

    def trainer_again(self, node: Node, learning_rate: float | None = None) -> Trainer:
        """Build a trainer that was dropped, and leave the global random generators as they are."""
        with forked_rng(self._model):
            return self.trainer(node, learning_rate)

    def in_cloud(self, checkpoint: Checkpoint) -> Result:
        """Evaluate a version on the cloud's held-out data."""
        place_model(self._model, self.device)  # Most trials never evaluate in the cloud.
        write_tensors(self._model, self.layout.unflatten(checkpoint.vector, checkpoint.integers))
        return self.result(self._model, None)

    def on_vehicle(self, checkpoint: Checkpoint, vehicle: Trainer) -> Result:
        """Evaluate a version with a vehicle's data and personal tensors; its training goes on."""
        make_room(vehicle)
        model, tensors = vehicle.model, self._tensors_of(checkpoint)
        own = {name: each for name, each in state_of(model).items() if name in tensors}
        before = {name: each.to(tensors[name].dtype, copy=True) for name, each in own.items()}
        for name in own.keys() - vehicle.kept:
            own[name].copy_(tensors[name])
        result = self.result(model, vehicle)
        for name, each in state_of(model).items():  # The evaluation may have replaced a tensor.
            if name in before:
                each.copy_(before[name])
        return result

    def _tensors_of(self, checkpoint: Checkpoint) -> dict[str, torch.Tensor]:
        """Return a version's tensors on the device. All vehicles evaluate the same copy."""
        if self._evaluated is None or self._evaluated[0] is not checkpoint:
            arrays = self.layout.unflatten(checkpoint.vector, checkpoint.integers)
            shared = {
                n: torch.from_numpy(np.require(a, None, ["C", "W"])) for n, a in arrays.items()
            }
            self._evaluated = checkpoint, {n: each.to(self.device) for n, each in shared.items()}
        return self._evaluated[1]

    def result(self, model: nn.Module, vehicle: Trainer | None) -> Result:
        """Evaluate any model on a vehicle's data, or the cloud's; a failure is in the result.

        Raises:
            DeviceError: the GPU fails, or is too small.
        """
        name = CLOUD_CELL if vehicle is None else vehicle.node.id
        try:
            if vehicle is None:
                metrics, examples = evaluate(self.task, model, None)
                weight = examples or 0
            else:
                metrics, examples = evaluate(vehicle.task, model, vehicle.node)
                weight = self.examples(vehicle) if examples is None else examples
        except Exception as error:  # the user's code may raise anything
            if is_gpu_fault(error, self.device):
                raise DeviceError(f"evaluate raised {describe(error)}") from error
            return Result(node=name, failure=f"evaluate raised {describe(error)}"[:500])
        return Result(
            node=name,
            metrics=metrics,
            examples=weight,
            is_held_out=examples is not None,
            differing=() if vehicle is None else differing(vehicle.frozen, self.frozen),
        )

    def count(self, node: Node) -> int:
        """Count a vehicle's training examples without building its model, if the task allows."""
        with suppress(Exception):  # A task may count what ``train_batches`` has loaded.
            task = self.new_task()
            if (examples := count_examples(task, replace(node, parameters=task.parameters))) > 0:
                return examples
        return self.examples(self.trainer(node))

    def examples(self, vehicle: Trainer) -> int:
        """Count a vehicle's training examples, once."""
        if not vehicle.examples:
            make_room(vehicle)
            with attributed_to(self.name(vehicle.node)):
                vehicle.examples = vehicle.ready().examples
        return vehicle.examples


class BestModelChoice:
    """Picks the best of successive models, as a job does."""

    def __init__(
        self, task: Task | None, headline: Headline | None = None, options: JobOptions | None = None
    ) -> None:
        """Without a ``headline``, the job's options, the task and its first results fix one."""
        self._task, self.headline, self._options = task, headline, options or JobOptions()
        self.best: dict[str, Result] = {}

    def offer(self, results: list[Result]) -> bool:
        """Take the next model's results; tell whether it is the best so far.

        Raises:
            TaskError: the direction of the headline metric is unknown.
        """
        task, by_node = self._task, {result.node: result for result in results}
        if self.headline is None and task is not None:
            job = self._options.with_headline(task.headline_metric, task.headline_direction)
            check_direction(results, job.headline_metric, job.headline_direction)
            self.headline = choose_headline(results, job.headline_metric, job.headline_direction)
        if self.headline is None or not is_better(self.headline, by_node, self.best):
            return False
        self.best = by_node
        return True


def copy_personal(source: Trainer, target: Trainer) -> None:
    """Copy the task's ``local`` tensors from one model to another, where their shapes agree."""
    if patterns := source.task.local:
        found, own = read_tensors(source.model), read_tensors(target.model)
        names = [n for n in found if matches(n, patterns) and found[n].shape == own[n].shape]
        write_tensors(target.model, {name: found[name] for name in names})


@contextmanager
def attributed_to(name: str) -> Iterator[None]:
    """Turn what the user's code raises into a ``TrainError`` or ``TaskError`` that says where."""
    try:
        yield
    except DeviceError:
        raise
    except Exception as error:  # the user's code may raise anything
        kind = TrainError if isinstance(error, TrainError) else TaskError
        raise kind(f"{name}: {describe(error)}") from error
