"""Ways to make a weak vehicle's step cheaper, and what a step costs in each. ``bench parts`` shows
that beside what a fleet learns with them.
"""

from __future__ import annotations

import resource
import time

import torch
from torch import nn

from hetertrain_lab.bench.harness import worker_pool
from hetertrain_lab.dropout import narrow_forward

WAYS = {"whole": 1.0, "narrower": 0.3, "micro_batches": 1.3, "frozen_prefix": 0.8, "dropout": 0.3}
"""The share of a whole step's time that the simulator charges: about that of ``costs``."""
SHARE, MICRO_BATCHES = 0.5, 4
CHANNELS = (64, 64, 128, 128, 256, 256, 512, 512)
IMAGES, PIXELS, STEPS = 32, 64, 5


def width_of(way: str, whole: int) -> int:
    """Return the width of a hidden layer, on all vehicles."""
    return int(SHARE * whole) if way == "narrower" else whole


def prepare(way: str, network: nn.Sequential) -> nn.Sequential:
    """Return a weak vehicle's network, with the first half of its layers frozen if it is to be."""
    if way == "frozen_prefix":
        layers = [layer for layer in network if layer.state_dict()]
        nn.ModuleList(layers[: len(layers) // 2]).requires_grad_(requires_grad=False)
    return network


def backward(
    way: str, network: nn.Sequential, pixels: torch.Tensor, labels: torch.Tensor, seed: int
) -> float:
    """Compute a batch's gradients in this way, and return its loss."""
    count, total = MICRO_BATCHES if way == "micro_batches" else 1, 0.0
    for x, y in zip(pixels.chunk(count), labels.chunk(count), strict=True):
        logits = narrow_forward(network, x, SHARE, seed) if way == "dropout" else network(x)
        loss = nn.functional.cross_entropy(logits, y, reduction="sum") / len(labels)
        loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        total += loss.item()
    return total


def costs() -> dict[str, dict[str, float]]:
    """Measure each way in a new process, whose peak of memory is that way's alone."""
    with worker_pool(__name__, 1, max_tasks_per_child=1) as pool:
        return dict(zip(WAYS, pool.map(cost, WAYS), strict=True))


def cost(way: str) -> dict[str, float]:
    """Return a convolutional network's least processor time for a step, and its peak of memory
    beyond PyTorch's own.
    """
    torch.set_num_threads(1)
    torch.manual_seed(0)
    # The first step loads kernels, which no way could save.
    _train(way, channels=(4, 4), steps=1)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    seconds = _train(way, CHANNELS, STEPS)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return {"step_cpu_seconds": round(seconds, 3), "step_memory_mib": (peak - before) // 1024}


def _train(way: str, channels: tuple[int, ...], steps: int) -> float:
    network, inputs, times = nn.Sequential(), 3, []
    for index, whole in enumerate(channels):
        width = width_of(way, whole)
        network.extend([nn.Conv2d(inputs, width, 3, 1 + index % 2, 1), nn.ReLU(inplace=True)])
        inputs = width
    network.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, 10)])
    optimizer = torch.optim.SGD(prepare(way, network).parameters(), 0.01, momentum=0.9)
    pixels, labels = torch.randn(IMAGES, 3, PIXELS, PIXELS), torch.randint(10, (IMAGES,))
    for step in range(steps):
        began = time.process_time()
        optimizer.zero_grad()
        backward(way, network, pixels, labels, step)
        optimizer.step()
        times.append(time.process_time() - began)
    return min(times)
