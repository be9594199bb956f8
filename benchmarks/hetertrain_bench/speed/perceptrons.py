"""Tasks whose models are large and whose data is not, to measure memory."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor, nn

from hetertrain._sandbox.built_model import Built
from hetertrain._task import Node, Task

LAYERS, BATCHES, ROWS = 10, 16, 4


class Tiny(Task):
    """Ten square layers that learn tanh with SGD. This size shows what the libraries take."""

    headline_metric, headline_direction = "mse", "min"
    width = 8

    @classmethod
    def model_mib(cls) -> float:
        """Return the size of the model's float32 parameters."""
        return 4 * LAYERS * cls.width * (cls.width + 1) / 2**20

    def model(self, node: Node | None = None) -> nn.Module:
        """Build it."""
        del node
        layers = ((nn.Linear(self.width, self.width), nn.Tanh()) for _ in range(LAYERS))
        return nn.Sequential(*(each for layer in layers for each in layer))

    def inputs(self) -> Tensor:
        """Return an example for the export."""
        return torch.zeros(2, self.width)

    def train_batches(self, node: Node) -> list[Tensor]:
        """Return random rows."""
        del node
        return list(torch.randn(BATCHES, ROWS, self.width))

    def examples(self, node: Node) -> int:
        """Count them."""
        del node
        return BATCHES * ROWS

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        """Return the mean squared error."""
        return nn.functional.mse_loss(model(batch), batch.tanh())

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Return the error on two rows."""
        del node
        return {"mse": self.loss(model, torch.ones(2, self.width)).item(), "examples": 2}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Return plain SGD, which has no state."""
        return torch.optim.SGD(model.parameters(), lr=0.1)


class Medium(Tiny):
    """20 million parameters."""

    width = 1414


class Large(Tiny):
    """100 million parameters."""

    width = 3162


def write_initial(task: type[Task], file: Path) -> None:
    """Write the file with which a job of a task begins."""
    Built.of(task, {}).write(file)
