"""The work of the area ``gpu`` in plain PyTorch: ``python timed_networks.py STEPS CARS``.

The area copies this file beside its task, which trains the same networks on the same data. As a
script, it is the baseline of ``try``, and trains three models as ``plain_training`` does.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from itertools import chain, count, islice, pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

CLASSES, BATCH_EXAMPLES, MODELS = 10, 32, 3
EXAMPLES, HELD_OUT = 256, 64
"""Of each car."""
SIDE, CPU_SIDE = 224, 32
"""Of an image. The smaller one lets a machine without a GPU run the cases in minutes."""


class _Block(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.inner = nn.Sequential(
            *_convolution(inputs, outputs, 3, stride), nn.ReLU(), *_convolution(outputs, outputs, 3)
        )
        self.shortcut = nn.Sequential(*(_convolution(inputs, outputs, 1, 2) if stride > 1 else ()))

    def forward(self, features: Tensor) -> Tensor:
        return functional.relu(self.inner(features) + self.shortcut(features))


def _convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> list[nn.Module]:
    convolution = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return [convolution, nn.BatchNorm2d(outputs)]


def network(name: str) -> nn.Module:
    """Build ``resnet18``, or else three convolutions for windows of 12 signals."""
    if name == "resnet18":
        blocks = (_Block(*pair) for pair in pairwise((64, 64, 64, 128, 128, 256, 256, 512, 512)))
        stem = *_convolution(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)
        return nn.Sequential(
            *stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, CLASSES)
        )
    layers = (
        nn.Sequential(nn.Conv1d(inputs, 64, 5, 2), nn.BatchNorm1d(64), nn.ReLU())
        for inputs in (12, 64, 64)
    )
    return nn.Sequential(*layers, nn.AdaptiveAvgPool1d(1), nn.Flatten(), nn.Linear(64, CLASSES))


def examples(name: str, device: str, seed: int, number: int) -> tuple[Tensor, Tensor]:
    """Return noisy inputs whose brightness tells their class, and the classes."""
    side, random = CPU_SIDE if device == "cpu" else SIDE, torch.Generator().manual_seed(seed)
    shape = (3, side, side) if name == "resnet18" else (12, 200)
    labels = torch.randint(CLASSES, (number,), generator=random)
    noise = torch.randint(128, shape, generator=random, dtype=torch.uint8)
    brightness = 10 * labels + torch.randint(20, (number,), generator=random)
    return noise + brightness.byte().view(-1, *[1] * len(shape)), labels


def loader(inputs: Tensor, labels: Tensor, device: str) -> Iterable[Any]:
    """Return shuffled batches, which wait in pinned memory for a GPU."""
    data = TensorDataset(inputs, labels)
    return DataLoader(data, BATCH_EXAMPLES, shuffle=True, pin_memory=device == "cuda")


def loss_of(model: nn.Module, batch: Iterable[Tensor]) -> Tensor:
    """Return a batch's cross-entropy, in mixed precision on a GPU."""
    device = next(model.parameters()).device
    inputs, labels = (each.to(device, non_blocking=True) for each in batch)
    with torch.autocast("cuda", torch.bfloat16, enabled=device.type == "cuda"):
        return functional.cross_entropy(model(inputs / 128 - 1), labels)


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    """Build AdamW."""
    return torch.optim.AdamW(model.parameters(), 1e-4)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterable[Any]) -> float:
    """Make a step on each batch, and wait for the device only to return the sum of the losses."""
    total: Any = 0.0
    for batch in batches:
        optimizer.zero_grad()
        loss = loss_of(model, batch)
        loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        optimizer.step()
        total = total + loss.detach()
    return float(total)


def endless(batches: Iterable[Any]) -> Iterator[Any]:
    """Yield one epoch after another."""
    return chain.from_iterable(batches for _ in count())


def main(steps: int, cars: int) -> None:
    """Train, evaluate and save three ResNets, each for all cars' steps."""
    torch.set_num_threads(1)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    batches = loader(*examples("resnet18", device, 0, cars * EXAMPLES), device)
    for _ in range(MODELS):
        model = network("resnet18").to(device)
        train(model, optimizer_of(model), islice(endless(batches), steps * cars))
        with torch.no_grad():
            loss_of(model.eval(), examples("resnet18", device, 1, HELD_OUT)).item()
        torch.save(model.state_dict(), "plain.pt")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
