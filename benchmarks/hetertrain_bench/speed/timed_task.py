"""The tasks of the area ``gpu``, which train what ``timed_networks`` does."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from hetertrain import Node, Task
from hetertrain_bench.speed import timed_networks

_held_out = cache(timed_networks.examples)


class ResNet(Task):
    """Trains ResNet-18 on generated images."""

    headline_metric, headline_direction = "loss", "min"
    name = "resnet18"

    def model(self, node: Node | None = None) -> nn.Module:
        """Build the network."""
        del node
        return timed_networks.network(self.name)

    def inputs(self) -> Tensor:
        """Return an example for the export."""
        return timed_networks.examples(self.name, "cpu", 0, 2)[0] / 128 - 1

    def train_batches(self, node: Node) -> Iterable[Any]:
        """Return the car's loader."""
        own = timed_networks.examples(self.name, node.device, node.seed, timed_networks.EXAMPLES)
        return timed_networks.loader(*own, node.device)

    def examples(self, node: Node) -> int:
        """Count the car's examples."""
        del node
        return timed_networks.EXAMPLES

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        """Return the cross-entropy."""
        return timed_networks.loss_of(model, batch)

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build AdamW."""
        return timed_networks.optimizer_of(model)

    @torch.no_grad()
    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Return the loss on the car's held-out examples."""
        if node is None:
            return {}
        batch = _held_out(self.name, node.device, node.seed + (1 << 32), timed_networks.HELD_OUT)
        return {"loss": self.loss(model, batch).item(), "examples": timed_networks.HELD_OUT}


class Counting(ResNet):
    """Prints its number of steps, the time and its device once a second."""

    _steps, _printed_at = 0, 0.0

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        """Count a step, and return the cross-entropy."""
        loss = super().loss(model, batch)
        Counting._steps += model.training
        if (now := time.time()) > Counting._printed_at + 1:
            Counting._printed_at = now
            sys.stdout.write(f"STEPS {Counting._steps} {now:.3f} {loss.device.type}\n")
            sys.stdout.flush()
        return loss
