"""The tasks of ``bench month``, and how their data is dealt to hundreds of cars."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

import torch
from pydantic import BaseModel
from torch import nn

from hetertrain._data.tables import read_table
from hetertrain._task import Node
from hetertrain_core.base.errors import TableError
from hetertrain_lab.built_in import BuiltInTask, arrived, num_arrived
from hetertrain_lab.driving import (
    BATCH_EXAMPLES,
    CLASS_NAMES,
    Batch,
    DrivingTask,
    read_share,
    shuffled_batches,
    training_windows,
)

CARS_MAX = 10_000
HELD_OUT_TRIPS_ONE_IN = 5
INPUTS = {"weight_kg": (1500, 1000), "litres": (2, 2), "minute": (5, 10), "temperature": (15, 20)}
INPUTS |= {"metres": (500, 500), "top_kmh": (50, 50), "standing_s": (15, 30)}
INPUTS |= {"gain_j_kg": (100, 100), "loss_j_kg": (100, 100)}
"""The typical value and the scale of each column, as in ``examples/energy``."""
DEFAULTS = {"litres": 2, "temperature": 15}
TARGET_SCALE = 30


class CityDrivingTask(DrivingTask):
    """For more cars than there are trips: each holds an equal stretch of its class's windows."""

    def label(self, node: Node) -> str:
        """Name the class of the car."""
        return CLASS_NAMES[read_share(node, CARS_MAX)[0] % len(CLASS_NAMES)]

    def all_examples(self, node: Node) -> Batch:
        """Return the car's stretch."""
        index, of = read_share(node, CARS_MAX)
        place, kind = divmod(index, len(CLASS_NAMES))
        labels = {"index": str(kind), "of": str(len(CLASS_NAMES))}
        windows = training_windows(Node(id=node.id, labels=labels))
        num_owners = len(range(kind, of, len(CLASS_NAMES)))
        return _stretch((windows.inputs, windows.targets), place, num_owners)


class WideDrivingTask(DrivingTask):
    """The driving task with 100,929 weights: 404 kB."""

    hidden_units = 304


class EnergyParameters(BaseModel):
    """What a job may set."""

    table: str = ""


class EnergyTask(BuiltInTask):
    """The model, loss and optimiser of ``examples/energy``, on one table of that example.

    Every fifth trip is the cloud's. The other rows, ordered by real car and time, are cut into
    equal stretches: a simulated car holds a few real cars, or a few trips of one.
    """

    headline_metric = "mae"
    headline_direction = "min"
    Parameters = EnergyParameters
    parameters: EnergyParameters

    def model(self, node: Node | None = None) -> nn.Module:
        """Build a network of one hidden layer: (minutes, 10) to (minutes, 1)."""
        del node
        return nn.Sequential(nn.Linear(len(INPUTS) + 1, 16), nn.SiLU(), nn.Linear(16, 1))

    def all_examples(self, node: Node) -> Batch:
        """Return the car's stretch."""
        training, _ = read_minutes(self.parameters.table)
        return _stretch(training, *read_share(node, len(training[1])))

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield batches of the rows that have arrived, without end."""
        inputs, targets = self.all_examples(node)
        held = arrived(node, torch.arange(len(targets)))
        return shuffled_batches(inputs[held], targets[held], BATCH_EXAMPLES, node.order_seed)

    def examples(self, node: Node) -> int:
        """Count the rows that have arrived."""
        return num_arrived(node, len(self.all_examples(node)[1]))

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Compute the mean absolute error of the scaled target."""
        return nn.functional.l1_loss(model(batch[0]).squeeze(1), batch[1])

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure the mean absolute error on the cloud's trips, in Wh or ml."""
        if node is not None:
            return {"examples": 0}
        _, held_out = read_minutes(self.parameters.table)
        error = TARGET_SCALE * self.loss(model, held_out).item()
        return {"mae": error, "examples": len(held_out[1])}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build Adam."""
        return torch.optim.Adam(model.parameters(), lr=0.03)


@lru_cache(maxsize=2)
def read_minutes(table: str) -> tuple[Batch, Batch]:
    """Return a table's scaled training and held-out minutes.

    Raises:
        TableError: it is unreadable, or lacks a column, a number, or one of the two parts.
    """
    inputs, targets, owners = read_rows(table)
    is_held_out = owners[:, 1] % HELD_OUT_TRIPS_ONE_IN == 0
    if is_held_out.all() or not is_held_out.any():
        raise TableError(f"{table} needs trips whose number divides by five, and others")
    training = (inputs[~is_held_out], targets[~is_held_out])
    return training, (inputs[is_held_out], targets[is_held_out])


def read_rows(table: str) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Read a table of ``examples/energy``, sorted by car, trip and minute.

    Returns:
        The scaled inputs, shape ``(rows, 10)``; the scaled targets, shape ``(rows,)``; and the
        numbers of each row's car and trip, shape ``(rows, 2)``.

    Raises:
        TableError: it is unreadable, or lacks a column or a number.
    """
    order = ("vehicle", "trip", "minute")
    rows = sorted(read_table(Path(table)), key=lambda row: [row.number(name) for name in order])
    target = "fuel_ml" if rows and "fuel_ml" in rows[0] else "energy_wh"
    targets = torch.tensor([row.number(target) / TARGET_SCALE for row in rows])
    inputs = torch.tensor(
        [
            [(row.number(n, DEFAULTS.get(n)) - mean) / scale for n, (mean, scale) in INPUTS.items()]
            + [float("HEV" in row["kind"])]
            for row in rows
        ]
    )
    owners = [[row.number(name) for name in order[:2]] for row in rows]
    return inputs, targets, torch.tensor(owners, dtype=torch.float64).reshape(-1, 2)


def _stretch(examples: Batch, place: int, of: int) -> Batch:
    inputs, targets = examples
    own = slice(len(targets) * place // of, len(targets) * (place + 1) // of)
    return inputs[own], targets[own]
