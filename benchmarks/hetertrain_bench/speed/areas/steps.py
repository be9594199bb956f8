"""A vehicle's training step, over a step of a plain loop with the same model and batches."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import cycle, pairwise
from multiprocessing import Pipe
from time import process_time

import torch
from torch import nn
from torch.optim import SGD, Adam, AdamW

from hetertrain._task import Batch, Node, Task
from hetertrain_bench.harness import Bench, seconds_of
from hetertrain_bench.speed.case import Case, Cost
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.trainer import Trainer

CLASSES = 10
PAIRS, PAIRS_QUICK = 15, 3
"""Orders and plain loops alternate, so that both meet the same load of the machine."""


@dataclass(frozen=True, slots=True)
class _Setup:
    model: Callable[[], nn.Module]
    shape: tuple[int, ...]
    """Of one batch's inputs."""
    optimizer: type[SGD | Adam]
    steps: int
    """Of one order."""


class _Classifier(Task):
    def __init__(self, setup: _Setup) -> None:
        super().__init__()
        self._setup = setup

    def model(self, _node: Node | None) -> nn.Module:
        return self._setup.model()

    def train_batches(self, _node: Node) -> Iterable[Batch]:
        shape, steps = self._setup.shape, self._setup.steps
        return [(torch.randn(shape), torch.randint(CLASSES, shape[:1])) for _ in range(steps)]

    def examples(self, _node: Node) -> int:
        return self._setup.steps * self._setup.shape[0]

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, _model: nn.Module, _node: Node | None) -> dict[str, float]:
        return {}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return self._setup.optimizer(model.parameters(), lr=1e-4)


def _perceptron(*sizes: int) -> nn.Module:
    hidden = [each for pair in pairwise(sizes) for each in (nn.Linear(*pair), nn.ReLU())]
    return nn.Sequential(*hidden, nn.Linear(sizes[-1], CLASSES))


def _cnn() -> nn.Module:
    blocks = [
        nn.Sequential(nn.Conv2d(inputs, outputs, 3, 2, 1), nn.BatchNorm2d(outputs), nn.ReLU())
        for inputs, outputs in pairwise((3, 8, 16, 32))
    ]
    return nn.Sequential(*blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, CLASSES))


def _transformer() -> nn.Module:
    encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(64, 4, 256, 0, batch_first=True), 2)
    return nn.Sequential(nn.Linear(8, 64), encoder, nn.Flatten(), nn.Linear(32 * 64, CLASSES))


def _measure(setup: _Setup, bench: Bench, *, is_turn: bool) -> tuple[Cost, Cost]:
    """Return the time of one step of each kind, from the pair of runs with the median ratio."""
    trainer = Trainer(task := _Classifier(setup), Node(id="car", device="cpu"))
    vector, model = trainer.vector()[0], deepcopy(trainer.model)
    optimizer, (own_end, agents_end) = task.optimizer(model), Pipe()
    # Each turn is on another version, and one so early that it assumes equal classes.
    orders = cycle(
        TrainCommand(
            steps=setup.steps, is_fresh=False, moment_gain=1.0, offsets_classes=is_turn, version=v
        )
        for v in ((1, 2) if is_turn else (1,))
    )

    def ours() -> None:
        carry_out_command(trainer, next(orders), vector, skips=True, is_interrupted=own_end.poll)

    def plain() -> None:
        for inputs, labels in trainer.source:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(inputs), labels)
            loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
            optimizer.step()
            loss.item()

    with own_end, agents_end:
        _, *pairs = [
            [seconds_of(each, process_time) / setup.steps for each in (ours, plain)]
            for _ in range(1 + bench.choose(PAIRS, PAIRS_QUICK))
        ]
    median = sorted(pairs, key=lambda pair: pair[0] / pair[1])[len(pairs) // 2]
    return Cost(cpu_seconds=median[0]), Cost(cpu_seconds=median[1])


_SETUPS = {
    "perceptron-adam": _Setup(partial(_perceptron, 20, 64), (32, 20), Adam, 120),
    "perceptron-sgd": _Setup(partial(_perceptron, 20, 64), (32, 20), SGD, 120),
    "deep-perceptron": _Setup(partial(_perceptron, 40, 128, 128, 128), (128, 40), AdamW, 40),
    "cnn": _Setup(_cnn, (16, 3, 32, 32), AdamW, 20),
    "transformer": _Setup(_transformer, (8, 32, 8), AdamW, 10),
}
CASES = tuple(
    Case(
        name=f"{name}-{'turns' if is_turn else 'continuous'}",
        measure=partial(_measure, setup, is_turn=is_turn),
        cpu_ratio_max=2.2 if is_turn else 1.4,
    )
    for name, setup in _SETUPS.items()
    for is_turn in (False, True)
)
