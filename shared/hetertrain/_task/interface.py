"""What a user implements: the model, the node's data, the loss, the evaluation."""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

import zlib
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, SupportsFloat

from hetertrain_core.base.errors import TaskError, TrainError
from hetertrain_core.learning.layout import EVERYTHING

if TYPE_CHECKING:
    import torch
    from pydantic import BaseModel
    from torch import nn

    from hetertrain_core.evaluation.evaluation import Direction
    from hetertrain_core.protocol.signals.declaration import SignalInput

Batch = Any
"""Whatever the task's ``train_batches`` gives and its ``loss`` understands."""

MODEL_SEED = 0
"""All nodes import the task, and build it and its model, under one seed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """The vehicle or other machine on which a task runs, and the location of its data.

    Heter-Train passes a ``Node`` to the methods of a ``Task``. To call them in a test, build one
    yourself: ``Node(id="car-1", data_directory=Path("data"))``.
    """

    id: str
    """The node's name, which is unique in the fleet."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """The node's labels, such as ``{"region": "north"}``."""
    data_directory: Path | None = None
    """The folder with the node's local data, or None if the node has no such folder."""
    recordings: Path | None = None
    """The folder with the trips that the node has recorded for this job, or None if the vehicle's
    owner allows no recording."""
    seed: int = 0
    """The node's random seed, which stays the same across restarts."""
    device: str = "cpu"
    """The PyTorch device on which the node trains, such as ``"cpu"`` or ``"cuda"``."""
    parameters: Any = None
    """The job's parameters as an instance of ``Task.Parameters``, or None if the task has none."""
    start: int = 0
    """The number of times that the node's trainer has started, or 0 if starts are not counted."""

    @property
    def order_seed(self) -> int:
        """A random seed for shuffling batches, which differs between nodes and between restarts.

        Use ``seed`` for choices that must survive a restart, such as a held-out split.
        """
        return (
            zlib.crc32(f"{self.seed} {self.id} {self.start}".encode()) if self.start else self.seed
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """A node's training progress, passed to ``Task.local_step`` for learning rate schedules."""

    number: int
    """The number of local steps since the trainer started. Synchronisations do not reset it."""
    version: int
    """The version of the fleet's model that the node trains on. Restarts do not reset it."""
    total: int = 0
    """The number of the node's local steps in this job, over all restarts. The count starts from 0
    again when the job gets new code."""


@dataclass(slots=True)
class OldModel:
    """The model that a job starts from, which ``Task.convert_weights`` may change."""

    tensors: dict[str, torch.Tensor]
    """The tensors of its file, by name."""
    input_signals: Mapping[str, str] | Sequence[str]
    """The signals in order, with their units, or empty if the old task declared none."""
    output_classes: Sequence[str]
    """The classes in order, or empty if the old task declared none."""
    rate: float | None = None
    """The old ``SignalTask``'s rows per second. This and the following attributes are None if the
    old task was no ``SignalTask``, or if its file does not record them."""
    window: int | None = None
    """The length of its window, in rows."""
    offsets: dict[str, float] | None = None
    """The constants that it subtracted from signals or from the target, by name."""
    target: str | None = None
    """The signal that it predicted, or an empty text if it had no target."""
    target_unit: str | None = None
    """The unit of that signal, or an empty text if it was not converted."""
    horizon_seconds: float | None = None
    """How many seconds ahead it predicted its target."""
    axes: dict[str, tuple[str | None, ...]] = field(default_factory=dict)
    """What each axis of a tensor follows, where running the model cannot show it: ``"signals"``,
    ``"classes"`` or None, as in ``{"aux.weight": ("classes", None)}``."""


class Task(ABC):
    """Base class that defines a PyTorch model, and how each node trains it on its own data.

    Implement ``model``, ``train_batches``, ``examples``, ``loss``, ``optimizer`` and ``evaluate``.
    Add ``inputs`` to release the model as ONNX. Heter-Train builds the task without arguments, on
    each node and in the cloud, and runs the training loop.

    Example::

        import torch
        from hetertrain import Task, read_columns

        def rows(node, held_out=False):
            table = read_columns(node.data_directory / "trips.csv")
            kept = table[table.is_held_out("trip") == held_out]
            return torch.from_numpy(kept.numbers(["slope", "litres"], dtype="float32"))

        class Consumption(Task):
            def model(self, node):
                return torch.nn.Linear(1, 1)

            def train_batches(self, node):
                return torch.utils.data.DataLoader(rows(node), batch_size=32, shuffle=True)

            def examples(self, node):
                return len(rows(node))

            def loss(self, model, batch):
                return (model(batch[:, :1]) - batch[:, 1:]).abs().mean()

            def optimizer(self, model):
                return torch.optim.Adam(model.parameters(), lr=0.01)

            def evaluate(self, model, node):
                if node is None or not len(batch := rows(node, held_out=True)):
                    return {"examples": 0}
                return {"mae": self.loss(model, batch).item(), "examples": len(batch)}
    """

    headline_metric: str | None = None
    """The name of the metric that selects the best version. The default is the first metric that
    ``evaluate`` returns."""
    headline_direction: Direction | None = None
    """Whether a lower (``"min"``) or a higher (``"max"``) headline metric is better. It may be left
    out only if the metric's name is a known error, such as ``mae``, or a known score."""
    input_signals: Mapping[str, str] | Sequence[str] = ()
    """The signals of the model's input, in order: a list of names, or a mapping from each name to
    its unit. A ``SignalTask`` takes them from ``signals``."""
    output_classes: Sequence[str] = ()
    """The names of the classes that the model's first output scores, in order."""
    onnx_outputs: tuple[str, ...] = ()
    """The names of the model's outputs in a release's ONNX file, in order."""
    onnx_dynamic_axes: Mapping[str | int, Mapping[int, str]] | None = None
    """The axes of variable length in the ONNX inputs, other than the batch axis. Each key is an
    input's name or position: ``{"x": {1: "time"}}``."""
    local: tuple[str, ...] = ()
    """Name patterns of the tensors that never leave the node, such as ``("*.running_mean",)``. The
    shapes of these tensors may differ between nodes."""
    shared: tuple[str, ...] = EVERYTHING
    """Name patterns of the tensors that the fleet trains together, such as ``("*.lora_*",)``. The
    default is all tensors. A tensor that is neither shared nor ``local`` stays as ``model`` built
    it, and costs no traffic and no extra memory."""
    Parameters: type[BaseModel] | None = None
    """A pydantic model of the hyperparameters that a job may set, such as a learning rate. Every
    field needs a default."""
    parameters: Any = None
    """The job's hyperparameters as an instance of ``Parameters``, set before ``__init__`` runs.
    When a job changes them, the task and the model are built again. Those that decide the names or
    shapes of tensors can be set only together with the task's code."""
    _export_metadata: dict[str, str] | None = None
    """What the default ``export`` records in the weights' file; its caller sets it."""
    _may_draw_split: bool = False
    """Whether ``train_batches`` has drawn random numbers; see ``open_batches``."""
    _evaluation_mixes: bool = False
    """Whether ``evaluate`` has mixed tensors of two devices; see ``mixed_devices``."""

    def __init_subclass__(cls) -> None:
        """Set ``parameters`` to the defaults of the subclass's ``Parameters``.

        Raises:
            TaskError: a parameter has no default, or ``headline_direction`` is invalid.
        """
        super().__init_subclass__()
        if cls.headline_direction not in (None, "min", "max"):
            raise TaskError(
                f'headline_direction is "min" or "max", not {cls.headline_direction!r}'
            ).data_free()
        if cls.Parameters is not None:
            from pydantic import ValidationError  # Loops of one's own do without it.

            try:
                cls.parameters = cls.Parameters()
            except ValidationError as error:
                names = ", ".join(str(each["loc"][0]) for each in error.errors())
                raise TaskError(
                    f"give each parameter a default: {names} has none"
                ).data_free() from error

    def label(self, node: Node) -> str:
        """Return a short description of the node's data, for display. The default is its id.

        Args:
            node: the node whose data is described.
        """
        return node.id

    @abstractmethod
    def model(self, node: Node | None) -> nn.Module:
        """Build and return the model. Heter-Train then moves it to the node's device.

        The tensors must have the same names on every node, and the same shapes unless they are
        ``local``. PyTorch, NumPy and ``random`` have the same seed everywhere during this call, so
        tensors that are never transmitted start with equal values. A task that does not need
        ``node`` may define ``model(self)``.

        Args:
            node: the node that trains the model, or None when the model is built for version 0, for
                an export or for evaluation in the cloud.
        """

    @abstractmethod
    def train_batches(self, node: Node) -> Iterable[Batch]:
        """Return the batches of the node's training data.

        PyTorch, NumPy and ``random`` are seeded with ``node.seed`` for this call, and ``examples``
        and ``evaluate`` can draw the same split again. ``node.order_seed`` seeds the iteration,
        which includes the whole body of a generator. Data in a fixed order continues where it
        stopped. When the data directory changes, this method is called again on a new task object.

        Args:
            node: the node that trains, with its ``data_directory`` and ``recordings``.

        Returns:
            A ``DataLoader``, a list or anything else that can be iterated repeatedly, or an endless
            iterator. Each item is passed to ``loss``.

        Raises:
            NoDataError: raise this if the node has no data yet. The vehicle tries again later.
        """

    @abstractmethod
    def examples(self, node: Node) -> int:
        """Return the number of the node's training examples, which must be at least 1.

        The number determines the weight of the node's updates in the fleet's model.

        Args:
            node: the node that trains.
        """

    @abstractmethod
    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Return the training loss of one batch, as a scalar tensor.

        Args:
            model: the model that is being trained.
            batch: an item of ``train_batches``, with its tensors on the model's device.
        """

    @abstractmethod
    def evaluate(self, model: nn.Module, node: Node | None) -> Mapping[str, SupportsFloat]:
        """Compute the model's metrics on held-out data.

        The fleet metric for a plain number is a weighted mean over the nodes. A value from
        ``hetertrain.metrics`` is pooled over all nodes' examples instead, and counts its own
        examples.

        Args:
            model: the model to evaluate, in eval mode. Gradients are not switched off. On a GPU, it
                returns its outputs on the device of the inputs that it is called with.
            node: the node whose held-out data is used, or None for the cloud's data.

        Returns:
            Up to 32 metrics by name, such as ``{"mae": 0.4, "examples": 120}``. The key
            ``"examples"`` is the number of evaluated examples, and the node's weight in the mean.
            Without that key, the weight is the node's number of training examples.
        """

    @abstractmethod
    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build and return the node's local optimiser.

        This method is called again at each synchronisation, when all nodes continue from the same
        version. A learning rate scheduler that is built here and kept as an attribute of the task
        continues where the previous scheduler stopped.

        Args:
            model: the model whose parameters are trained.
        """

    def local_step(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        batches: Iterator[Batch],
        step: Step,
    ) -> torch.Tensor | float:
        """Take one optimiser step, and return the training loss of that step.

        The default computes ``loss`` on the next batch, and calls ``backward`` and
        ``optimizer.step``. Override it for gradient clipping, schedules, accumulation or mixed
        precision.

        Args:
            model: the model, with cleared gradients. It is in training mode, except for frozen
                parts and single layers that ``Task.model`` left in eval mode.
            optimizer: the result of ``Task.optimizer``, or plain SGD in a private job.
            batches: an endless iterator of batches on the model's device.
            step: the training progress, for schedules.
        """
        del step
        loss = self.loss(model, next(batches))
        if not hasattr(loss, "backward"):
            raise TrainError(
                f"loss returned {type(loss).__name__}: return one scalar tensor"
            ).data_free()
        loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        optimizer.step()
        return loss

    def state_dict(self) -> Mapping[str, Any]:
        """Return the task's own training state that must last, such as a counter or a loss scaler.

        The state stays on the node. It survives synchronisations, restarts and changes of data or
        parameters, and it is rolled back with a bad batch. Leave out the model and the optimiser.
        This method runs before each step, and never before ``optimizer`` and ``train_batches``.

        Returns:
            Tensors, arrays, numbers, strings and built-in containers of them by name, such as
            ``{"iteration": self.iteration, "scaler": self.scaler.state_dict()}``. The tensors may
            take 256 MiB. The default is empty.
        """
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state that ``state_dict`` has returned, perhaps in an earlier task object.

        Args:
            state: a copy of that state, which the task may keep and change.

        Raises:
            TaskError: the task overrides ``state_dict``, but not this method.
        """
        if state:
            raise TaskError("a task that defines state_dict must define load_state_dict too")

    def convert_weights(self, old: OldModel) -> None:
        """Change the model that a job starts from, before Heter-Train matches it with this task's.

        Rename, delete or compute tensors in ``old.tensors``, or set the old model's names. A
        tensor that is missing afterwards starts fresh. If you reorder signals or classes yourself,
        also set their new names in ``old``. A changed unit, rate, window, offset, target or horizon
        is refused until you set the new value in ``old``, after any rescaling that it needs.

        The method runs without data, for ``--initial-model``. It is skipped for a file that already
        fits, and whose own task had this method.

        Args:
            old: the old model's tensors and names, to be changed in place.
        """
        del old

    def inputs(self) -> Any:
        """Return an example input of the model, which is needed to export the model as ONNX.

        Returns:
            A tensor, or a tuple or dict of tensors, with the batch as the first axis. With the
            default, None, the model is released as safetensors only.
        """
        return None

    def export(self, model: nn.Module, directory: Path) -> None:
        """Write the files of a release, which vehicles then download.

        The default writes ``model.safetensors``, and also ``model.onnx`` if ``inputs`` gives an
        example. Override it for other formats. It runs in the cloud, once for each release, without
        any data.

        Args:
            model: the model with the weights of the released version.
            directory: an existing folder. The files that are written there form the release.
        """
        from hetertrain._export import export_model

        export_model(
            model,
            self.inputs(),
            directory,
            outputs=self.onnx_outputs,
            dynamic_axes=self.onnx_dynamic_axes,
            metadata=self._export_metadata,
        )

    def _signal_input(self) -> SignalInput | None:
        """Return the input that a ``SignalTask`` declares. Other tasks have none."""
        return None

    def _complete_model(self, model: nn.Module, node: Node | None) -> None:
        """Finish the result of ``model`` before its tensors are read, as an adapter may have to."""
        del model, node
