"""``hetertrain.SignalTask``: a task whose data and metrics follow from its declared input.

Importing this module does not import torch.
"""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from math import inf, nan
from pathlib import Path
from typing import TYPE_CHECKING, Any, SupportsFloat, SupportsIndex, cast

import numpy as np
from pydantic import ValidationError

from hetertrain._data.logs.log import Rows
from hetertrain._data.logs.reading import read_trips
from hetertrain._data.logs.split import DATED_SECONDS, recording_date
from hetertrain._data.logs.trips import Trip, Trips, Windows
from hetertrain._task.interface import Batch, Node, Task
from hetertrain_core.base.errors import TaskError
from hetertrain_core.learning.metrics import EXAMPLES
from hetertrain_core.protocol.signals.declaration import TARGET_METRICS, SignalInput

if TYPE_CHECKING:
    import torch
    from torch import nn

    from hetertrain_core.evaluation.evaluation import Direction

_EXAMPLE = 'signals, rate, window = {"Speed": "km/h"}, 10, 20'
_NO_LOSS = "the task has nothing to learn: declare a target, or implement loss"
_ATTRIBUTES = {
    "target.signal": "target",
    "target.unit": "target_unit",
    "target.horizon_seconds": "horizon_seconds",
}


def _evaluates_by_default(kind: type[SignalTask]) -> bool:
    # ``Task`` asks while ``SignalTask`` is still being defined, so this cannot use that name.
    return getattr(kind.evaluate, "__module__", None) == __name__


class _DefaultHeadline:
    """Names the first metric of the default ``evaluate``, which a private job needs in advance."""

    def __get__(self, task: SignalTask | None, kind: type[SignalTask]) -> str | None:
        if not _evaluates_by_default(kind):
            return None
        return "loss" if (kind if task is None else task).target is None else TARGET_METRICS[0]


class _DefaultDirection:
    """Says that all metrics of the default ``evaluate`` are minimised."""

    def __get__(self, task: SignalTask | None, kind: type[SignalTask]) -> Direction | None:
        return "min" if _evaluates_by_default(kind) else None


class _DeclaredSignals:
    """Gives the declared ``signals`` as ``input_signals``."""

    def __get__(self, task: SignalTask | None, kind: type[SignalTask]) -> object:
        return getattr(kind if task is None else task, "signals", ())


class SignalTask(Task):
    """Base class of a task whose model takes windows of vehicle signals.

    The model's input is a float32 tensor of shape (batch, window, signals). Declare ``signals``,
    ``rate`` and ``window``, and implement ``model`` and ``optimizer``. Then either declare a
    ``target`` or implement ``loss``.

    The attributes determine what vehicles record, the training windows, the ONNX input and a
    release's manifest. Each attribute may be a property that reads ``self.parameters``.

    Example::

        import torch
        from hetertrain import SignalTask

        class SpeedForecast(SignalTask):
            signals = {"Speed": "m/s", "Pedal": "%"}
            rate, window = 10, 20  # The last two seconds.
            target, horizon_seconds = "Speed", 1.0

            def model(self, node):
                return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(20 * 2, 1))

            def optimizer(self, model):
                return torch.optim.Adam(model.parameters(), lr=0.001)
    """

    signals: Mapping[str, str] | Sequence[str]
    """The model's input signals, in the order of a window's columns. Give a list of names, or a
    mapping from each name to the unit that the signal is converted to."""
    rate: float
    """The sampling rate of a window, in rows per second."""
    window: int
    """The length of a window, in rows."""
    target: str | None = None
    """The signal that the model's first output predicts. It need not be one of ``signals``."""
    target_unit: str = ""
    """The unit of a target that is not one of ``signals``."""
    horizon_seconds: float = 0.0
    """How far ahead the model predicts the target, in seconds after a window's last row. The
    horizon must be a whole number of rows, and above 0 if the target is one of ``signals``."""
    hold_seconds: float | Mapping[str, float] | None = None
    """How many seconds a sample stays valid, as one number or by signal name. A trip ends where a
    signal is silent for longer. The default is that of ``read_trips``, usually 2.5."""
    offsets: Mapping[str, float] | None = None
    """Constants to subtract from signals or from the target, by name, after the unit conversion.
    They preserve the precision of large values, such as an odometer's, in float32."""
    window_step: int = 1
    """The number of rows from one window to the next, in training and evaluation."""
    batch_size: int = 64
    """The number of windows in a batch."""
    input_signals = cast("Mapping[str, str] | Sequence[str]", _DeclaredSignals())
    """The same as ``signals``."""
    headline_metric = cast("str | None", _DefaultHeadline())
    """The name of the metric that selects the best version. With the default ``evaluate``, it is
    ``"mae"``, or ``"loss"`` if the task has no target."""
    headline_direction = cast("Direction | None", _DefaultDirection())
    """Whether a lower or a higher headline metric is better. With the default ``evaluate``, it is
    ``"min"``."""

    @property
    def signal_input(self) -> SignalInput:
        """The task's validated declaration of its input, as a release's manifest stores it.

        Raises:
            TaskError: an attribute such as ``signals``, ``rate`` or ``window`` is missing or
                invalid.
        """
        try:
            return SignalInput.model_validate(_declaration(self))
        except ValidationError as error:
            first = error.errors()[0]
            text = first["msg"].removeprefix("Value error, ")
            if name := ".".join(part for part in first["loc"] if isinstance(part, str)):
                text = text.replace("Input should", "it should").replace("Tuple", "it")
                text = f"{_ATTRIBUTES.get(name, name)} has {first['input']!r:.80}, but {text}"
            raise TaskError(f"the task's declared input is invalid: {text}").data_free() from None

    def _signal_input(self) -> SignalInput:
        return self.signal_input

    def trips(self, node: Node, **arguments: Any) -> Trips:
        """Read the node's logs and recordings with ``read_trips``, at the declared rate.

        DBC files are taken from the node's data directory and from the folder of the task's file.
        List the latter in ``PACKAGE_FILES``, so that vehicles get them.

        Args:
            node: the node whose data is read.
            arguments: further arguments of ``read_trips``, such as ``time_unit``, which an
                overriding method can pass.

        Returns:
            All of the node's trips. Their columns are ``signals``, followed by the target if it is
            not one of them.

        Raises:
            NoDataError: the node has no trip yet.
            TaskError: ``arguments`` has ``signals``, ``rate``, ``hold_seconds`` or ``offsets``,
                which must be declared as attributes.
        """
        declared = self.signal_input
        if "dbc" not in arguments:
            arguments["dbc"] = _dbc_files(type(self), node)
        if fixed := arguments.keys() & {"signals", "rate", "hold_seconds", "offsets"}:
            raise TaskError(
                f"trips() cannot take {min(fixed)}: declare it as an attribute"
            ).data_free()
        return read_trips(
            node,
            declared.columns,
            rate=declared.rate,
            hold_seconds=declared.hold_seconds,
            offsets=declared.offsets,
            **arguments,
        )

    def windows(self, node: Node, held_out: bool = False) -> Windows | TargetWindows:
        """Cut the node's training trips, or its held-out trips, into windows.

        Args:
            node: the node whose trips are cut.
            held_out: whether to use the held-out trips, which may give no window.

        Returns:
            A data set of float32 arrays of shape (window, signals). With a ``target``, each item is
            a pair of such an array and the target's true value.

        Raises:
            NoDataError: the node has no trip yet, or no training trip is long enough for a window.
            TaskError: an overriding ``trips`` returns other signals or another rate than declared.
        """
        declared, trips = self.signal_input, self.trips(node)
        if (trips.signals, trips.rate) != (tuple(declared.columns), declared.rate):
            raise TaskError(
                f"trips() must return the declared {', '.join(declared.columns)} at "
                f"{declared.rate:g} Hz, not {', '.join(trips.signals)} at {trips.rate:g} Hz"
            ).data_free()
        side = _split(trips)[held_out]
        spans = side.windows(declared.window + declared.horizon_rows, self.window_step)
        return spans if declared.target is None else TargetWindows(spans, declared)

    def train_batches(self, node: Node) -> Iterable[Batch]:
        """Return a ``DataLoader`` of the node's training windows, in shuffled batches.

        Args:
            node: the node that trains.
        """
        from torch.utils.data import DataLoader

        windows: Any = self.windows(node)
        # BatchNorm cannot train on a batch of one.
        has_single = len(windows) > 1 and len(windows) % self.batch_size == 1
        return DataLoader(windows, self.batch_size, shuffle=True, drop_last=has_single)

    def examples(self, node: Node) -> int:
        """Return the number of the node's training windows.

        Args:
            node: the node that trains.
        """
        return len(self.windows(node))

    def inputs(self) -> Any:
        """Return zeros of shape (2, window, signals), as the example input for the ONNX export."""
        import torch

        declared = self.signal_input
        return torch.zeros(2, declared.window, len(declared.signals), dtype=torch.float32)

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Return the mean squared error of the model's first output against the target.

        A task without a ``target`` must override this method.

        Args:
            model: the model that is being trained.
            batch: a pair of windows, of shape (batch, window, signals), and the target's true
                values, of shape (batch,). Without a target, the batch is only the windows.

        Raises:
            TaskError: the task has no target, or the output does not have one value per window.
        """
        if self.target is None:
            raise TaskError(_NO_LOSS).data_free()
        windows, truths = batch
        return predict_target(model, windows).sub(truths).square().mean()

    def evaluate(self, model: nn.Module, node: Node | None) -> Mapping[str, SupportsFloat]:
        """Compute the model's error on the node's held-out windows.

        The fleet metrics are pooled over all nodes' windows.

        Args:
            model: the model to evaluate.
            node: the node whose held-out data is used. None, as in the cloud, gives no metrics.

        Returns:
            ``mae`` in the target's unit and ``mse`` in its square, or the mean ``loss`` if the task
            has no target. The key ``examples`` is the number of windows.
        """
        import torch
        from torch.utils.data import DataLoader

        from hetertrain._task.device import device_of, move

        if node is None:
            return {}
        held_out: Any = self.windows(node, held_out=True)
        sums = dict.fromkeys(("loss",) if self.target is None else TARGET_METRICS, 0.0)
        device = device_of(model)
        with torch.no_grad():
            for batch in DataLoader(held_out, self.batch_size):
                if self.target is None:
                    sums["loss"] += float(self.loss(model, move(batch, device))) * len(batch)
                else:
                    predicted = predict_target(model, move(batch[0], device))
                    errors = predicted.cpu().double() - batch[1]
                    sums["mae"] += float(errors.abs().sum())
                    sums["mse"] += float(errors.square().sum())
        means = {name: total / (len(held_out) or nan) for name, total in sums.items()}
        return means | {EXAMPLES: len(held_out)}


class TargetWindows:
    """A data set of windows and their targets, which ``SignalTask.windows`` returns.

    An item is a pair of a window, of shape (window, signals), and the target's true value. A slice
    gives two arrays, of shapes (windows, window, signals) and (windows,). All values are float32.
    """

    def __init__(self, spans: Windows, declared: SignalInput) -> None:
        """Each of ``spans`` reaches from a window's first row to the row of its truth."""
        assert declared.target is not None, "only a target has a truth"
        self._spans, self._shape = spans, (declared.window, len(declared.signals))
        self._truth_row = declared.window - 1 + declared.horizon_rows
        self._truth_column = list(declared.columns).index(declared.target.signal)

    def __len__(self) -> int:
        return len(self._spans)

    def __getitem__(self, index: SupportsIndex | slice) -> tuple[Rows, Rows]:
        if isinstance(index, slice):
            numbers = range(len(self))[index]
            windows = np.empty((len(numbers), *self._shape), np.float32)
            truths = np.empty(len(numbers), np.float32)
            for place, number in enumerate(numbers):
                windows[place], truths[place] = self[number]
            return windows, truths
        trip, row = self.locate(index)
        window = np.array(trip.values[row : row + self._shape[0], : self._shape[1]])
        return window, trip.values[row + self._truth_row, self._truth_column]

    def locate(self, index: SupportsIndex) -> tuple[Trip, int]:
        """Return the trip that contains a window, and the index of the window's first row in it.

        Args:
            index: the window's position in this data set.
        """
        return self._spans.locate(index)


def declared_input(task: Task) -> SignalInput | None:
    """Return the input of a ``SignalTask``. Other tasks have none, whatever their attributes are.

    Raises:
        TaskError: the declaration is faulty, or the task has no loss.
    """
    if not isinstance(task, SignalTask):
        return None
    declared, kind = task.signal_input, type(task)
    has_own_methods = kind.local_step is not Task.local_step and not _evaluates_by_default(kind)
    if declared.target is None and kind.loss is SignalTask.loss and not has_own_methods:
        raise TaskError(_NO_LOSS).data_free()
    return declared


def predict_target(model: nn.Module, windows: torch.Tensor) -> torch.Tensor:
    """Return the model's first output, in the shape (batch,).

    Raises:
        TaskError: it does not have one value for each window.
    """
    from torch.utils import _pytree

    outputs = (each for each in _pytree.tree_leaves(model(windows)) if each is not None)
    first: torch.Tensor = next(outputs, windows.new_empty(0))
    if first.numel() != len(windows) or first.shape[:1] not in ((), (len(windows),)):
        raise TaskError(
            "with a target, the model's first output must have one value for each window, but it "
            f"has shape {list(first.shape)} for an input of shape {list(windows.shape)}"
        ).data_free()
    return first.reshape(-1)


def _split(trips: Trips) -> tuple[Trips, Trips]:
    """Split by key, and hold out the second logged drive for as long as that holds out none.

    That drive is held out from its arrival, and can later move to the training side. The keys
    of recordings already hold out the second.
    """
    training, held_out = trips.split()
    logged = (trip for trip in trips if recording_date(trip.path.name) is None)
    keys = list(dict.fromkeys(trip.key for trip in sorted(logged, key=_date)))
    if len(held_out) or len(keys) < 2:
        return training, held_out
    return (
        replace(training, trips=tuple(trip for trip in trips if trip.key != keys[1])),
        replace(held_out, trips=tuple(trip for trip in trips if trip.key == keys[1])),
    )


def _date(trip: Trip) -> float:
    """Undated trips keep the order of their files, after the dated ones."""
    return trip.start if trip.start >= DATED_SECONDS else inf


def _declaration(task: SignalTask) -> dict[str, Any]:
    """Arrange a task's attributes as the fields of a ``SignalInput``."""
    for name in ("signals", "rate", "window"):
        # The class is asked first, so that an error within a property is not hidden.
        if not hasattr(type(task), name) and not hasattr(task, name):
            raise TaskError(f"a SignalTask must declare {name}, as in: {_EXAMPLE}").data_free()
    for name in ("window_step", "batch_size"):
        if not isinstance(count := getattr(task, name), int) or count < 1:
            raise TaskError(f"{name} must be a whole number from 1, not {count!r}").data_free()
    signals, target, hold = task.signals, task.target, task.hold_seconds
    if isinstance(signals, str) or not isinstance(signals, Mapping | Sequence):
        raise TaskError(
            "signals must be a list of names or a mapping from name to unit, not a "
            f"{type(signals).__name__}"
        ).data_free()
    if target is None and (task.target_unit or task.horizon_seconds):
        raise TaskError("target_unit and horizon_seconds need a target")
    if hold is not None and not isinstance(hold, Mapping):
        hold = {name: hold for name in (*signals, target) if isinstance(name, str)}
    aim = {"signal": target, "unit": task.target_unit, "horizon_seconds": task.horizon_seconds}
    return {
        "signals": list(signals),
        "units": list(signals.values()) if isinstance(signals, Mapping) else [""] * len(signals),
        "rate": task.rate,
        "window": task.window,
        "target": None if target is None else aim,
        "hold_seconds": hold or {},
        "offsets": task.offsets or {},
    }


def dbc_files_in(folder: Path) -> list[Path]:
    """Return the visible DBC files directly in a folder, in order."""
    return sorted(path for path in folder.glob("[!.]*.[dD][bB][cC]") if path.is_file())


def _dbc_files(task_class: type[SignalTask], node: Node) -> list[Path]:
    """A node's own file replaces the task's of the same name or content."""
    own = (each for each in task_class.__mro__ if SignalTask in each.__mro__[1:])
    sources = (getattr(sys.modules.get(each.__module__), "__file__", None) for each in own)
    found = dbc_files_in(node.data_directory) if node.data_directory else []
    for folder in dict.fromkeys(Path(source).parent for source in sources if source):
        found += [
            path
            for path in dbc_files_in(folder)
            if not any(path.name == e.name or path.read_bytes() == e.read_bytes() for e in found)
        ]
    return found
