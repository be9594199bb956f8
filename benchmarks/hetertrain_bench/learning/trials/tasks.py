"""Two small generated tasks, whose parameters plant a cause for a gap to pooled training."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

import numpy as np
import torch
from pydantic import BaseModel
from torch import nn

from hetertrain import Node, Task
from hetertrain_core.base.errors import NoDataError

FEATURES, CLASSES, CLUSTERS = 16, 8, 3
BATCH_EXAMPLES, TRIPS, HELD_OUT_EVERY = 32, 30, 5
Rows = torch.Tensor
"""Shape ``(examples, FEATURES + 1)``: the inputs, and then the target."""


class Generated(Task):
    """Reads a vehicle's trips from its folder, or generates them if it has none."""

    class Parameters(BaseModel):
        """The task, and how its vehicles differ."""

        rows: int = 1500
        width: int = 64
        rate: float = 3e-3
        batch_norm: bool = False
        own_share: float = 0.0
        """This share of a vehicle's rows is of its own classes, or in its own range of inputs."""
        offset: float = 0.0
        """In the regression, how much a vehicle's targets lean on one input of its own."""

    outputs: int

    def __init__(self) -> None:
        self._loaded: dict[tuple[str, bool], Rows] = {}

    @abstractmethod
    def generate(self, index: int) -> Rows:
        """Return all rows of the vehicle with this number."""

    def write(self, root: Path, count: int) -> None:
        """Write a folder of trips for each of ``count`` vehicles."""
        for index in range(count):
            (folder := root / f"car-{index:03d}").mkdir(parents=True)
            for number, trip in enumerate(self.generate(index).chunk(TRIPS)):
                np.save(folder / f"{number:02d}.npy", trip.numpy())

    def _rows(self, node: Node, *, is_held_out: bool) -> Rows:
        if (node.id, is_held_out) not in self._loaded:
            if node.data_directory is None:
                trips = list(self.generate(int(node.labels["index"])).chunk(TRIPS))
            else:
                trips = [
                    torch.from_numpy(np.load(f)) for f in sorted(node.data_directory.iterdir())
                ]
            kept = [t for n, t in enumerate(trips, 1) if (not n % HELD_OUT_EVERY) == is_held_out]
            self._loaded[node.id, is_held_out] = torch.cat(kept) if kept else torch.empty(0)
        return self._loaded[node.id, is_held_out]

    def model(self, node: Node | None) -> nn.Module:
        """Build two hidden layers."""
        del node
        width, layers = self.parameters.width, list[nn.Module]()
        for inputs in (FEATURES, width):
            norm = nn.BatchNorm1d(width) if self.parameters.batch_norm else nn.Identity()
            layers += [nn.Linear(inputs, width), norm, nn.ReLU()]
        return nn.Sequential(*layers, nn.Linear(width, self.outputs))

    def train_batches(self, node: Node) -> Iterator[Rows]:
        """Draw rows at random, without end."""
        if not len(rows := self._rows(node, is_held_out=False)):
            raise NoDataError("no trip yet")
        while True:
            yield rows[torch.randint(len(rows), (BATCH_EXAMPLES,))]

    def examples(self, node: Node) -> int:
        """Count the training rows."""
        return len(self._rows(node, is_held_out=False))

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure the error on a vehicle's held-out trips."""
        if node is None or not len(rows := self._rows(node, is_held_out=True)):
            return {"examples": 0}
        with torch.no_grad():
            return {"error": self.error(model, rows), "examples": len(rows)}

    def error(self, model: nn.Module, rows: Rows) -> float:
        """Return the headline metric."""
        return float(self.loss(model, rows))

    headline_metric, headline_direction = "error", "min"


class Clusters(Generated):
    """Classification with Adam: each class consists of several Gaussian clusters."""

    outputs = CLASSES

    @cached_property
    def _centres(self) -> torch.Tensor:
        return torch.randn(CLASSES, CLUSTERS, FEATURES, generator=torch.Generator().manual_seed(0))

    def generate(self, index: int) -> Rows:
        """Give a vehicle two classes of its own."""
        count, rng = self.parameters.rows, torch.Generator().manual_seed(1 + index)
        classes = torch.randint(CLASSES, (count,), generator=rng)
        is_own = torch.rand(count, generator=rng) < self.parameters.own_share
        classes = torch.where(is_own, (2 * index + classes % 2) % CLASSES, classes)
        centres = self._centres[classes, torch.randint(CLUSTERS, (count,), generator=rng)]
        inputs = centres + torch.randn(count, FEATURES, generator=rng)
        return torch.column_stack([inputs, classes])

    def loss(self, model: nn.Module, batch: Rows) -> torch.Tensor:
        """Return the cross-entropy."""
        return nn.functional.cross_entropy(model(batch[:, :-1]), batch[:, -1].long())

    def error(self, model: nn.Module, rows: Rows) -> float:
        """Return the share of wrong answers."""
        return float((model(rows[:, :-1]).argmax(1) != rows[:, -1]).float().mean())

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Use Adam."""
        return torch.optim.Adam(model.parameters(), self.parameters.rate, fused=True)


class Surface(Generated):
    """Regression with SGD and momentum: the target is a small random network's output."""

    outputs = 1

    def generate(self, index: int) -> Rows:
        """Give a vehicle inputs around a point of its own, and targets that lean on one input."""
        teacher, rng = torch.Generator().manual_seed(0), torch.Generator().manual_seed(1 + index)
        inner, outer = (
            torch.randn(FEATURES, 6, generator=teacher),
            torch.randn(6, generator=teacher),
        )
        count, share = self.parameters.rows, self.parameters.own_share
        centre = share * torch.randn(FEATURES, generator=rng)
        inputs = centre + (1 - share**2) ** 0.5 * torch.randn(count, FEATURES, generator=rng)
        targets = torch.tanh(inputs @ inner / 4) @ outer + 0.3 * torch.randn(count, generator=rng)
        return torch.column_stack(
            [inputs, targets + self.parameters.offset * inputs[:, index % FEATURES]]
        )

    def loss(self, model: nn.Module, batch: Rows) -> torch.Tensor:
        """Return the mean squared error."""
        return nn.functional.mse_loss(model(batch[:, :-1]), batch[:, -1:])

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Use SGD with momentum."""
        return torch.optim.SGD(model.parameters(), self.parameters.rate, momentum=0.9, fused=True)
