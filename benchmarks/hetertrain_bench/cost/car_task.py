"""The task of ``bench car``: 101,001 weights (404 kB) and 50 examples that never change."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import nn

from hetertrain._task import Node, Task

EXAMPLES, BATCH_SIZE, INPUTS, HIDDEN = 50, 10, 200, 500
SEED = 1


def _rows() -> torch.Tensor:
    return torch.randn(EXAMPLES, 1 + INPUTS, generator=torch.Generator().manual_seed(SEED))


class CloudEvaluated(Task):
    """Memorises random rows; the first column is the target."""

    def model(self, node: Node | None = None) -> nn.Module:
        """Build it."""
        del node
        return nn.Sequential(nn.Linear(INPUTS, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, 1))

    def train_batches(self, node: Node) -> Iterable[torch.Tensor]:
        """Return all rows."""
        del node
        return torch.split(_rows(), BATCH_SIZE)

    def examples(self, node: Node) -> int:
        """Count the rows."""
        del node
        return EXAMPLES

    def loss(self, model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
        """Return the mean squared error."""
        return nn.functional.mse_loss(model(batch[:, 1:]), batch[:, :1])

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Score the training rows: only the cost of evaluating matters here."""
        del node
        return {"loss": self.loss(model, _rows()).item()}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build Adam with its defaults."""
        return torch.optim.Adam(model.parameters())


class VehicleEvaluated(CloudEvaluated):
    """The same task for a cloud without data."""

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Score on vehicles only."""
        return {} if node is None else super().evaluate(model, node)
