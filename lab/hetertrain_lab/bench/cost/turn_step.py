"""What the class offset adds to the step of a classifier so small that it shows most."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from statistics import median
from time import process_time

import torch
from torch import nn

from hetertrain.core.messages import TrainCommand
from hetertrain.task import Batch, Node, Task
from hetertrain_lab.bench.harness import Results, seconds_of
from hetertrain_vehicle.training.orders import train_order
from hetertrain_vehicle.training.trainer import Trainer

INPUTS, WIDTH, CLASSES, ROWS = 20, 64, 10, 32
STEPS, PAIRS = 40, 100
"""Short orders alternate, so that both kinds meet the same load of the machine."""


class _Perceptron(Task):
    def __init__(self, optimizer: type[torch.optim.Adam | torch.optim.SGD]) -> None:
        super().__init__()
        self._optimizer = optimizer

    def model(self, _node: Node | None) -> nn.Module:
        return nn.Sequential(nn.Linear(INPUTS, WIDTH), nn.ReLU(), nn.Linear(WIDTH, CLASSES))

    def train_batches(self, _node: Node) -> Iterable[Batch]:
        return [(torch.randn(ROWS, INPUTS), torch.randint(CLASSES, (ROWS,))) for _ in range(STEPS)]

    def examples(self, _node: Node) -> int:
        return STEPS * ROWS

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, _model: nn.Module, _node: Node | None) -> dict[str, float]:
        return {}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return self._optimizer(model.parameters(), lr=1e-4)


def turn_step_ratios() -> Results:
    """Return the CPU time of a step in turns over that of a continuous one, for two optimisers."""
    kinds = torch.optim.Adam, torch.optim.SGD
    return {f"turn_step_ratio_{kind.__name__.lower()}": _ratio(_Perceptron(kind)) for kind in kinds}


def _ratio(task: Task) -> float:
    trainer = Trainer(task, Node(id="car", device="cpu"))
    vector, order = trainer.vector()[0], TrainCommand(steps=STEPS, is_fresh=False, moment_gain=1.0)

    def seconds(number: int, *, is_turn: bool) -> float:
        # Each turn is on another version, and one so early that it assumes equal classes.
        command = replace(order, version=1 + number % 2, offsets_classes=is_turn)
        return seconds_of(partial(train_order, trainer, command, vector, skips=True), process_time)

    ratios = [seconds(n, is_turn=True) / seconds(n, is_turn=False) for n in range(PAIRS)]
    return round(median(ratios), 2)
