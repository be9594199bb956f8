"""Learn a vehicle's CO2 emission from its last ten seconds of driving.

One window of ten speeds and ten accelerations, with the vehicle's class, gives the CO2 emission
of the window's last second. The data is simulated (``data/README.md``). Each node owns trips of
*one* of five vehicle classes, so a node alone learns its own class and no other: only the fleet
together learns all five.

The labels ``index`` and ``of`` alone decide which node gets which trips: a fifth of the trips of
every class is held out for the cloud, and node ``index`` takes its share of the other trips of
class ``index mod 5``. Of each of its trips a node keeps the last tenth to measure itself. A fleet
with more nodes than trips shares out each class's windows instead. Whatever takes a node raises a
``TaskError`` where its labels name no share.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, lru_cache
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import BaseModel, Field
from torch import nn

from hetertrain._task import Node
from hetertrain_core.base.errors import TaskError
from hetertrain_lab.built_in import BuiltInTask, arrived, num_arrived
from hetertrain_lab.case import CASE_EXAMPLES, Case

PACKAGE_FILES = ["data/driving.npz"]
WINDOW_SECONDS = 10
STRIDE_SECONDS = 2
BATCH_EXAMPLES = 64
HIDDEN_UNITS = 64
LEARNING_RATE = 6e-3

CLASS_NAMES = ("petrol_car", "diesel_car", "van", "lorry", "bus")
NUM_INPUTS = 2 * WINDOW_SECONDS + len(CLASS_NAMES)

# The same for every vehicle, and never computed from pooled data: no node sees another's values.
SPEED_CENTRE, SPEED_SCALE = 12.0, 6.0  # m/s
ACCELERATION_SCALE = 1.6  # m/s^2
# One-hot of five classes. Left at 0 and 1, the fleet needs over half as many rounds again to tell
# the classes apart.
CLASS_CENTRE, CLASS_SCALE = 0.2, 0.4
CO2_CENTRE, CO2_SCALE = 10.0, 10.0  # g/s

CLOUD_TRIPS_ONE_IN = 5
OWN_WINDOWS_ONE_IN = 10
# Windows before a trip's held-out part that share seconds with it.
GAP_WINDOWS = -(-WINDOW_SECONDS // STRIDE_SECONDS) - 1
NODES_MAX = 2000
SPLIT_SEED = 11
WINDOW_SETS_CACHED_MAX = 64

Batch = tuple[torch.Tensor, torch.Tensor]


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedTrip:
    """One vehicle's way through the town, one value per second."""

    class_index: int
    speed: NDArray[np.float32]  # (seconds,), m/s
    acceleration: NDArray[np.float32]  # (seconds,), m/s^2
    co2: NDArray[np.float32]  # (seconds,), g/s


@dataclass(frozen=True, slots=True)
class Examples:
    """Examples: standardised inputs and scaled CO2, in the order of the trips."""

    inputs: torch.Tensor  # (examples, NUM_INPUTS) float32
    targets: torch.Tensor  # (examples,) float32, (g/s - CO2_CENTRE) / CO2_SCALE
    class_indices: NDArray[np.int64]  # (examples,)

    def __len__(self) -> int:
        return len(self.targets)


@dataclass(frozen=True, slots=True, kw_only=True)
class TripSplit:
    """Which trips the cloud and the nodes own; indices into ``trips()``."""

    cloud: tuple[int, ...]
    training_by_class: tuple[tuple[int, ...], ...]


class DrivingParameters(BaseModel):
    """What a job may set."""

    learning_rate: float = Field(LEARNING_RATE, gt=0, le=1)


class DrivingTask(BuiltInTask):
    """Regression with a small network; the headline is R2 over held-out trips of all classes."""

    headline_metric = "r2"
    headline_direction = "max"
    Parameters = DrivingParameters
    parameters: DrivingParameters
    hidden_units = HIDDEN_UNITS

    def model(self, node: Node | None = None) -> nn.Module:
        """Build a network of two hidden layers: (examples, 25) to (examples, 1)."""
        del node
        return nn.Sequential(
            nn.Linear(NUM_INPUTS, self.hidden_units),
            nn.ReLU(),
            nn.Linear(self.hidden_units, self.hidden_units),
            nn.ReLU(),
            nn.Linear(self.hidden_units, 1),
        )

    def inputs(self) -> torch.Tensor:
        """Return windows as the model takes them."""
        return torch.zeros(2, NUM_INPUTS)

    def label(self, node: Node) -> str:
        """Name the class of the node's vehicle."""
        return vehicle_class_name(node)

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield (inputs, targets) of up to 64 examples without end, reshuffled every epoch."""
        inputs, targets = self.all_examples(node)
        held = arrived(node, inputs[:, :WINDOW_SECONDS].mean(1))  # Drifts from slow to fast.
        return shuffled_batches(inputs[held], targets[held], BATCH_EXAMPLES, node.order_seed)

    def all_examples(self, node: Node) -> Batch:
        """Return what the node trains on once all of its data has arrived."""
        windows = training_windows(node)
        return windows.inputs, windows.targets

    def examples(self, node: Node) -> int:
        """Count the node's training windows."""
        return num_arrived(node, len(self.all_examples(node)[1]))

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Compute the mean squared error of the scaled CO2."""
        inputs, targets = batch
        return nn.functional.mse_loss(model(inputs).squeeze(1), targets)

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure R2 on the cloud's trips, overall and per class, or on the node's own tenth."""
        windows = cloud_windows() if node is None else own_held_out_windows(node)
        was_training = model.training
        model.eval()
        with torch.no_grad():
            predictions: NDArray[np.float32] = model(windows.inputs).squeeze(1).numpy()
        model.train(was_training)
        targets = windows.targets.numpy()
        metrics = {"r2": r2(predictions, targets)}
        if node is None:
            for index, name in enumerate(CLASS_NAMES):
                is_class = windows.class_indices == index
                metrics[f"r2_{name}"] = r2(predictions[is_class], targets[is_class])
            metrics["examples"] = len(targets)
        return metrics

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build Adam; of the optimisers tried it needs the fewest rounds on these shares.

        Its state is worth keeping from round to round: reset, it needs about twice as many.
        """
        return torch.optim.Adam(model.parameters(), lr=self.parameters.learning_rate)


def held_out(node: Node) -> Batch:
    """Return the windows that the vehicle never trains on, with truths in the outputs' shape."""
    windows = own_held_out_windows(node)
    return windows.inputs, windows.targets[:, None]


def case(node: Node) -> Case:
    """Return seconds of driving that the vehicle has never trained on, for its model at work."""
    windows = own_held_out_windows(node)
    chosen = torch.linspace(0, len(windows) - 1, CASE_EXAMPLES).long()
    truths = windows.targets[chosen] * CO2_SCALE + CO2_CENTRE
    return Case(
        question="CO2 in this second (g/s)",
        inputs=windows.inputs[chosen],
        truths=tuple(f"{truth:.1f}" for truth in truths.tolist()),
        read=lambda outputs: [f"{v:.1f}" for v in outputs[:, 0] * CO2_SCALE + CO2_CENTRE],
    )


def vehicle_class_name(node: Node) -> str:
    """Name the class of the node's vehicle, such as ``bus``."""
    return CLASS_NAMES[share_of(node)[0] % len(CLASS_NAMES)]


def r2(predictions: NDArray[np.float32], targets: NDArray[np.float32]) -> float:
    """Compute the coefficient of determination: 1 is exact, 0 is as good as the mean."""
    spread = float(np.square(targets - targets.mean()).sum(dtype=np.float64))
    error = float(np.square(targets - predictions).sum(dtype=np.float64))
    # Targets that are all equal have no spread to explain.
    return 1.0 - error / max(spread, float(np.finfo(np.float32).tiny))


def share_of(node: Node) -> tuple[int, int]:
    """Return the labels ``index`` and ``of``.

    Raises:
        TaskError: a label is missing, malformed or out of range, or the fleet is so large that
            a node would hold too few windows.
    """
    return read_share(node, NODES_MAX)


def read_share(node: Node, of_max: int) -> tuple[int, int]:
    """Return the labels ``index`` and ``of``: the node's share of a fleet's data.

    Raises:
        TaskError: one is missing, malformed or out of range.
    """
    try:
        index, of = int(node.labels["index"]), int(node.labels["of"])
    except (KeyError, ValueError) as error:
        raise TaskError(
            f"node {node.id!r} needs the labels index and of as whole numbers, such as index=3 "
            f"and of=12; found {dict(node.labels)}"
        ) from error
    if not 0 <= index < of <= of_max:
        raise TaskError(
            f"node {node.id!r} has index={index} and of={of}; expected 0 <= index < of <= {of_max}"
        )
    return index, of


def trips_of(node: Node) -> tuple[int, ...]:
    """List the node's own trips, disjoint from every other index's and from the cloud's."""
    index, of = share_of(node)
    place, class_index = divmod(index, len(CLASS_NAMES))
    num_owners = len(range(class_index, of, len(CLASS_NAMES)))
    return trip_split().training_by_class[class_index][place::num_owners]


def training_windows(node: Node) -> Examples:
    """Cut the windows that the node trains on."""
    return _own_windows(node, "training")


def own_held_out_windows(node: Node) -> Examples:
    """Cut the last tenth of each of the node's trips."""
    return _own_windows(node, "held_out")


def _own_windows(node: Node, part: str) -> Examples:
    (index, of), by_class = share_of(node), trip_split().training_by_class
    if of <= len(CLASS_NAMES) * min(map(len, by_class)):
        return _cut(trips_of(node), part)
    place, class_index = divmod(index, len(CLASS_NAMES))
    num_owners = len(range(class_index, of, len(CLASS_NAMES)))
    whole = _cut(by_class[class_index], part)
    own = slice(len(whole) * place // num_owners, len(whole) * (place + 1) // num_owners)
    return Examples(whole.inputs[own], whole.targets[own], whole.class_indices[own])


def cloud_windows() -> Examples:
    """Cut all windows of the trips that no node holds."""
    return _cut(trip_split().cloud, "all")


@cache
def trip_split() -> TripSplit:
    """Hold out every fifth trip of each class, in a fixed random order."""
    rng = np.random.default_rng(SPLIT_SEED)
    cloud: list[int] = []
    training = []
    for class_index in range(len(CLASS_NAMES)):
        own = [index for index, trip in enumerate(trips()) if trip.class_index == class_index]
        order = [int(index) for index in rng.permutation(own)]
        num_cloud = len(order) // CLOUD_TRIPS_ONE_IN
        cloud += order[:num_cloud]
        training.append(tuple(order[num_cloud:]))
    return TripSplit(cloud=tuple(cloud), training_by_class=tuple(training))


@cache
def trips() -> tuple[SimulatedTrip, ...]:
    """Load the data set, once per process.

    Raises:
        TaskError: the file's classes are not this module's.
    """
    with np.load(Path(__file__).parent / "data" / "driving.npz") as arrays:
        found = tuple(str(name) for name in arrays["class_names"])
        if found != CLASS_NAMES:
            raise TaskError(f"driving.npz holds the classes {found}; expected {CLASS_NAMES}")
        lengths = arrays["trip_length_seconds"]
        ends = np.cumsum(lengths)
        speed, acceleration, co2 = (
            arrays[name].astype(np.float32) for name in ("speed", "acceleration", "co2")
        )
        return tuple(
            SimulatedTrip(
                class_index=int(class_index),
                speed=speed[start:end],
                acceleration=acceleration[start:end],
                co2=co2[start:end],
            )
            for class_index, start, end in zip(
                arrays["trip_class"], ends - lengths, ends, strict=True
            )
        )


@lru_cache(maxsize=WINDOW_SETS_CACHED_MAX)
def _cut(trip_indices: tuple[int, ...], part: str) -> Examples:
    """Cut trips into windows and keep the ``training``, ``held_out`` or ``all`` part of each."""
    inputs, targets, class_indices = [], [], []
    for trip_index in trip_indices:
        trip = trips()[trip_index]
        trip_inputs, trip_targets = _windows_of(trip)
        kept = _part(len(trip_targets), part)
        inputs.append(trip_inputs[kept])
        targets.append(trip_targets[kept])
        class_indices.append(np.full(len(targets[-1]), trip.class_index))
    return Examples(
        torch.from_numpy(np.concatenate(inputs)),
        torch.from_numpy(np.concatenate(targets)),
        np.concatenate(class_indices),
    )


def _windows_of(trip: SimulatedTrip) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    """Return inputs (windows, NUM_INPUTS) and targets (windows,), standardised."""
    speeds, accelerations = (
        np.lib.stride_tricks.sliding_window_view(values, WINDOW_SECONDS)[::STRIDE_SECONDS]
        for values in (trip.speed, trip.acceleration)
    )
    one_hot = np.zeros((len(speeds), len(CLASS_NAMES)), np.float32)
    one_hot[:, trip.class_index] = 1.0
    inputs = (
        (speeds - SPEED_CENTRE) / SPEED_SCALE,
        accelerations / ACCELERATION_SCALE,
        (one_hot - CLASS_CENTRE) / CLASS_SCALE,
    )
    co2 = trip.co2[WINDOW_SECONDS - 1 :: STRIDE_SECONDS]
    return np.concatenate(inputs, axis=1), (co2 - CO2_CENTRE) / CO2_SCALE


def _part(num_windows: int, part: str) -> slice:
    held_out_start = num_windows - max(1, num_windows // OWN_WINDOWS_ONE_IN)
    match part:
        case "training":
            return slice(0, held_out_start - GAP_WINDOWS)
        case "held_out":
            return slice(held_out_start, num_windows)
        case _:
            return slice(0, num_windows)


def shuffled_batches(
    inputs: torch.Tensor, targets: torch.Tensor, size: int, seed: int
) -> Iterator[Batch]:
    """Yield batches of examples without end, reshuffled every epoch.

    All have the same size: what an epoch leaves over begins the next one's first batch.
    """
    rng = np.random.default_rng(seed)
    rest = np.empty(0, np.int64)
    while True:
        epochs = np.tile(np.arange(len(inputs)), (-(-size // len(inputs)), 1))
        order = np.concatenate((rest, rng.permuted(epochs, axis=1).ravel()))
        num_whole = len(order) // size * size
        for chosen in order[:num_whole].reshape(-1, size):
            rows = torch.from_numpy(chosen)  # Indexing with the array is several times slower.
            yield inputs.index_select(0, rows), targets.index_select(0, rows)
        rest = order[num_whole:]
