"""How far does this battery go? Each vehicle learns what its minutes on the road cost.

A route planner knows the way, how long it takes, and where one has to stop. From that, the load and
the temperature, the model estimates the energy. No vehicle has seen more than its own kind in its
own climate: only the fleet knows them all.
"""

import numpy as np
import torch
from pydantic import BaseModel, Field
from torch import nn

from hetertrain import Node, Table, Task, read_columns

KINDS = {"compact": 25, "family": 35, "van": 50, "lorry": 120, "bus": 160}
"""What each takes in a minute, roughly, in Wh: light vehicles count as much as heavy ones."""
SCALES = {"metres": 500, "seconds": 60, "stops": 1, "speeding_up": 30, "load_kg": 1000}
HELD_OUT_ONE_IN = 5
"""Trips that a vehicle does not train on, to measure itself."""


class Parameters(BaseModel):
    """What a job may set."""

    learning_rate: float = Field(3e-3, gt=0, le=1)
    batch_size: int = Field(32, ge=1, le=4096)


class Range(Task):
    """Estimates the energy of a minute on the road, as a multiple of what is usual for its kind."""

    headline_metric = "accuracy"
    headline_direction = "max"
    Parameters = Parameters
    parameters: Parameters

    def model(self, node: Node | None) -> nn.Module:
        """Build a small network: (minutes, 11) to (minutes, 1)."""
        del node  # It is the same for all.
        num_inputs = len(KINDS) + len(SCALES) + 1
        return nn.Sequential(
            nn.Linear(num_inputs, 64), nn.SiLU(), nn.Linear(64, 64), nn.SiLU(), nn.Linear(64, 1)
        )

    def inputs(self) -> torch.Tensor:
        """Return minutes as the model takes them."""
        return torch.zeros(2, len(KINDS) + len(SCALES) + 1)

    def label(self, node: Node) -> str:
        """Name the vehicle's kind."""
        return str(read_columns(node.data_directory / "trips.csv").texts("kind")[0])

    def train_batches(self, node: Node) -> tuple[torch.Tensor, ...]:
        """Return the vehicle's minutes in batches."""
        minutes = tensor_of(read_rows(node, held_out=False))
        order = torch.randperm(len(minutes))
        return minutes[order].split(self.parameters.batch_size)

    def examples(self, node: Node) -> int:
        """Count the minutes that it trains on."""
        return len(read_rows(node, held_out=False))

    def loss(self, model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
        """Compare estimates with what the battery gave."""
        return nn.functional.smooth_l1_loss(model(batch[:, :-1]), batch[:, -1:])

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure how far off the energy of whole trips is: 0.95 means by 5 % on average."""
        rows = read_rows(node, held_out=True)
        if not rows:
            return {"examples": 0}
        minutes = tensor_of(rows)
        with torch.no_grad():
            estimates = model(minutes[:, :-1])[:, 0]
        errors, trips = [], torch.from_numpy(rows.numbers("trip"))
        for trip in trips.unique():
            is_trip = trips == trip
            energy = minutes[is_trip, -1].sum()
            errors.append(float((estimates[is_trip].sum() - energy).abs() / energy.clamp(min=0.1)))
        return {"accuracy": 1 - sum(errors) / len(errors), "examples": len(errors)}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build Adam."""
        return torch.optim.Adam(model.parameters(), lr=self.parameters.learning_rate)


def read_rows(node: Node | None, *, held_out: bool) -> Table:
    """Read the vehicle's trips to train on or to measure on, a row for each minute."""
    table = read_columns(node.data_directory / "trips.csv")
    return table[(table.numbers("trip") % HELD_OUT_ONE_IN == 0) == held_out]


def tensor_of(rows: Table) -> torch.Tensor:
    """Return (minutes, 12): what a planner knows of each, and last the energy that it took."""
    kinds = rows.texts("kind")
    columns = [
        *(kinds == kind for kind in KINDS),
        rows.numbers(list(SCALES)) / list(SCALES.values()),
        (rows.numbers("temperature") - 10) / 20,
        rows.numbers("energy_wh") / [KINDS[kind] for kind in kinds],
    ]
    return torch.from_numpy(np.column_stack(columns)).float()
