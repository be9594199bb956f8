"""Estimates a vehicle's fuel consumption. Replace the columns, the model and the loss with yours.

This file is sent to the vehicles. Each finds its own trips.csv in ``node.data_directory``.
"""

import warnings

import torch
from pydantic import BaseModel, Field
from torch import nn

from hetertrain import Node, Task, read_columns
from hetertrain.errors import NoDataError, TableError

FEATURES = {"speed_kmh": (70.0, 25.0), "slope_percent": (0.0, 3.0), "load_kg": (250.0, 150.0)}
"""The input columns, each with its rough mean and standard deviation in the whole fleet."""
TARGET, TARGET_MEAN, TARGET_DEVIATION = "litres_per_100_km", 8.0, 2.0
COLUMNS = (*FEATURES, TARGET)
TRIP = "trip"
"""The column that names a row's trip or day. A fifth of these is held out for evaluation."""


class Network(nn.Module):
    """Maps rows of FEATURES to the TARGET. It scales both, so its callers use their own units."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(len(FEATURES), 32), nn.SiLU(), nn.Linear(32, 1))

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        """Return (rows, 1) for (rows, features)."""
        mean, deviation = features.new_tensor(list(FEATURES.values())).T
        scaled: torch.Tensor = self.layers((features - mean) / deviation)
        return scaled * TARGET_DEVIATION + TARGET_MEAN


class Parameters(BaseModel):
    """What a job may set, as with --set learning_rate=0.001."""

    learning_rate: float = Field(3e-3, gt=0, le=1)
    batch_size: int = Field(32, ge=1)


class Consumption(Task):
    """The model, its data, and how it is trained and evaluated."""

    Parameters = Parameters
    headline_metric, headline_direction = "mae", "min"
    onnx_outputs = (TARGET,)

    def model(self, _node: Node | None) -> nn.Module:
        """Build the model, alike on all vehicles."""
        return Network()

    def inputs(self) -> torch.Tensor:
        """Return an example input, for the export to ONNX."""
        return torch.tensor([[50.0, 0.0, 100.0], [120.0, 2.0, 400.0]])

    def train_batches(self, node: Node) -> list[torch.Tensor]:
        """Return this vehicle's training rows in batches."""
        rows = read_rows(node, held_out=False)
        return list(torch.split(rows[torch.randperm(len(rows))], self.parameters.batch_size))

    def examples(self, node: Node) -> int:
        """Count the training rows: that is this vehicle's weight in the fleet."""
        return len(read_rows(node, held_out=False))

    def loss(self, model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
        """Return the loss of one batch."""
        return nn.functional.smooth_l1_loss(model(batch[:, :-1]), batch[:, -1:])

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Return the mean absolute error on this vehicle's held-out trips."""
        if node is None:  # The cloud has no data.
            return {"examples": 0}
        if not len(rows := read_rows(node, held_out=True)):  # No trip is held out yet.
            return {"examples": 0}
        error = (model(rows[:, :-1]) - rows[:, -1:]).abs().mean()
        return {"mae": error.item(), "examples": len(rows)}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build the optimiser."""
        return torch.optim.Adam(model.parameters(), lr=self.parameters.learning_rate)


def read_rows(node: Node, *, held_out: bool) -> torch.Tensor:
    """Return a vehicle's training or held-out rows: the features, then the target."""
    # The file is parsed again only when it has changed.
    table = read_columns(node.data_directory / "trips.csv") if node.data_directory else None
    if table:  # Rows of one trip are alike, and a trip stays on its side when others are deleted.
        table = table[table.is_held_out(TRIP) == held_out]
    if not table:
        if held_out:
            return torch.empty(0, len(COLUMNS))
        raise NoDataError("there is no trip to train on yet")  # The vehicle tries again later.
    try:
        values = table.numbers(COLUMNS, dtype="float32")
    except TableError as error:  # A cell is empty, or has no finite number.
        sound = table[table.has_numbers(COLUMNS)]
        if (count := len(table) - len(sound)) > len(table) / 10:
            raise  # That is a broken sensor or a wrong column, and no glitch.
        warnings.warn(f"rows left out: {count}; the first: {error}", stacklevel=1)
        values = sound.numbers(COLUMNS, dtype="float32")
    return torch.from_numpy(values)
