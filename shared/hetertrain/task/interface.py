"""What a user implements: the model, the node's data, the loss, the evaluation."""

from __future__ import annotations

import zlib
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, SupportsFloat

from hetertrain.core.layout import EVERYTHING
from hetertrain.errors import TaskError

if TYPE_CHECKING:
    import torch
    from pydantic import BaseModel
    from torch import nn

    from hetertrain.core.results.evaluation import Direction

Batch = Any
"""Whatever the task's ``train_batches`` gives and its ``loss`` understands."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """The node that trains: its stable id, its labels, and where its own data lies."""

    id: str
    """Its name in the fleet."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """Its labels, such as a region."""
    data_directory: Path | None = None
    """The folder of its local data."""
    recordings: Path | None = None
    """The folder of what it has recorded for this job; None: its owner allows no recording."""
    seed: int = 0
    """A random seed that stays the same across restarts."""
    device: str = "cpu"
    """Where it trains, as torch names it."""
    parameters: Any = None
    """What the job sets, an instance of the task's ``Parameters``; None: it has none."""
    start: int = 0
    """Counts the starts of its trainer; 0: they are not counted."""

    @property
    def order_seed(self) -> int:
        """A seed for the order of batches, which differs by node and start. ``seed`` stays the
        same, so that a held-out split made with it does too.
        """
        return (
            zlib.crc32(f"{self.seed} {self.id} {self.start}".encode()) if self.start else self.seed
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """Training progress, for learning rate schedules."""

    number: int
    """Local steps since the trainer started; synchronisations do not reset it."""
    version: int
    """The fleet's version that the node trains on; it outlives restarts."""
    total: int = 0
    """The node's local steps in this job, over all restarts. New code counts from 0."""


class Task(ABC):
    """A model to train and how to train it on one node's own data."""

    headline_metric: str | None = None
    """The metric that picks the best version; None: the first that ``evaluate`` returns."""
    headline_direction: Direction | None = None
    """``"min"`` or ``"max"``; None: maximised, unless its name denotes an error, as ``mae``."""
    onnx_outputs: tuple[str, ...] = ()
    """Names of the outputs in a release's ONNX file."""
    onnx_dynamic_axes: Mapping[str | int, Mapping[int, str]] | None = None
    """Free axes beside the batch's, by name or position of an input: ``{"x": {1: "time"}}``."""
    local: tuple[str, ...] = ()
    """Patterns of tensors that never leave the node (``"*.running_mean"``). Their shapes may
    differ between nodes.
    """
    shared: tuple[str, ...] = EVERYTHING
    """Patterns of the tensors that the fleet learns together (``"*.lora_*"``). All others stay as
    ``model`` built them, and cost neither memory nor bytes beyond the model's own.
    """
    Parameters: type[BaseModel] | None = None
    """A pydantic model of what a job may set, such as a learning rate; each field has a default."""
    parameters: Any = None
    """Their values, set before ``__init__`` runs. When a job changes them, task and model are
    built again, and the model's tensors must stay the same."""

    def __init_subclass__(cls) -> None:
        """Begin with the defaults.

        Raises:
            TaskError: a parameter has none, or the headline is malformed.
        """
        super().__init_subclass__()
        if cls.headline_direction not in (None, "min", "max"):
            raise TaskError(f'headline_direction is "min" or "max", not {cls.headline_direction!r}')
        if cls.Parameters is not None:
            from pydantic import ValidationError  # Loops of one's own do without it.

            try:
                cls.parameters = cls.Parameters()
            except ValidationError as error:
                names = ", ".join(str(each["loc"][0]) for each in error.errors())
                raise TaskError(f"give each parameter a default: {names} has none") from error

    def label(self, node: Node) -> str:
        """Return a short description of the node's data, for display.

        Args:
            node: the node whose data is described.
        """
        return node.id

    @abstractmethod
    def model(self, node: Node | None) -> nn.Module:
        """Build the model. Where the node has a graphics card, it is moved there afterwards.

        Names of the tensors must be the same everywhere, and so must their shapes outside
        ``local``. The seed is the same too, so that tensors which never travel begin alike. A task
        that has no use for ``node`` may define ``model(self)``.

        Args:
            node: the node that trains it; None in the cloud, which builds version 0 and evaluates.
        """

    @abstractmethod
    def train_batches(self, node: Node) -> Iterable[Batch]:
        """Return the node's own training batches: a ``DataLoader``, or anything else that can be
        iterated again and again; or an iterator without end. Torch is seeded with ``node.seed``
        for this call, and with ``node.order_seed`` for iterating. When the data directory changes,
        a new task object is asked again. Data in a fixed order goes on where it stopped.

        Args:
            node: the node that trains, with its ``data_directory`` and ``recordings``.
        """

    @abstractmethod
    def examples(self, node: Node) -> int:
        """Count the training examples that the node holds; at least 1.

        Args:
            node: the node that trains. The count weighs its updates.
        """

    @abstractmethod
    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Compute the scalar training loss of one batch.

        Args:
            model: the model that is being trained.
            batch: an item of ``train_batches``, with its tensors on the model's device.
        """

    @abstractmethod
    def evaluate(self, model: nn.Module, node: Node | None) -> Mapping[str, SupportsFloat]:
        """Return up to 32 metrics of the model, which is in eval mode, on the node's held-out
        data, or on the cloud's where ``node`` is None.

        The key ``"examples"`` says how many examples they rest on, which is the node's weight in
        the fleet's mean. Without it the node's training examples are its weight.

        A value from ``hetertrain.metrics`` is pooled over the fleet instead, and counts its own
        examples.

        Args:
            model: the model to evaluate.
            node: the node whose held-out data is used; None in the cloud.
        """

    @abstractmethod
    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build the node's local optimiser.

        It is built again at each synchronisation. A learning rate scheduler that is built here and
        kept as an attribute of the task continues where the previous one stopped.

        Args:
            model: the model whose parameters it trains.
        """

    def local_step(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        batches: Iterator[Batch],
        step: Step,
    ) -> torch.Tensor | float:
        """Take one optimiser step, and return its loss.

        Override it for gradient clipping, schedules, accumulation or mixed precision.

        Args:
            model: in training mode, except for frozen parts and single layers that ``Task.model``
                left in eval mode. All its gradients are cleared.
            optimizer: the result of ``Task.optimizer``, or plain SGD in a private job.
            batches: an endless iterator of batches on the model's device.
            step: the training progress, for schedules.
        """
        del step
        loss = self.loss(model, next(batches))
        loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        optimizer.step()
        return loss

    def inputs(self) -> Any:
        """Return an example input of the model, so that it can be released as ONNX: a tensor, or
        a tuple or dict of them, with the batch first. None: it is released as safetensors only.
        """
        return None

    def export(self, model: nn.Module, directory: Path) -> None:
        """Write the trained model into a folder, as vehicles are to get it. This happens in the
        cloud, once for a release, without any data.

        Args:
            model: the model with the weights of the released version.
            directory: an existing folder, whose files become the release's.
        """
        from hetertrain.export import export_model

        export_model(
            model,
            self.inputs(),
            directory,
            outputs=self.onnx_outputs,
            dynamic_axes=self.onnx_dynamic_axes,
        )
