"""The data sets of the varied tasks in ``bench stability``, and how vehicles share them.

Each is built once in a process, with seeds of its own, from data that the lab ships or generates.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import numpy as np
import torch
from torch import Tensor, nn

from hetertrain._task import Node
from hetertrain_lab import digits, driving, least_squares
from hetertrain_lab.driving import Batch

SKEW_LABEL = "skew_seed"
"""Nodes with this label hold skewed data, and its value decides which node holds which part."""
SKEWED_SHARE = 0.75
NODES_MAX = 100
GENERATED_ROWS, HELD_OUT_ROWS = 6000, 1000
PIXELS = (digits.IMAGE_PIXELS // 2) ** 2
OFFSET = 10.0
PRICE, PRICE_INPUTS = 24_000.0, 6
CLIMATE_INPUTS = 8
SENSOR_NOISE = 0.1
"""This noise, 1 g/s, is added to the simulated CO2, which could otherwise be learnt exactly."""


@dataclass(frozen=True, slots=True)
class DataSet:
    """A data set has inputs and targets for the fleet, and others that no vehicle holds."""

    training: Batch
    held_out: Batch
    trait: Tensor
    """Skewed data is dealt by this value of each training example, such as its class."""
    is_owned: bool = False
    """All examples are dealt by their trait, in any fleet."""

    def share(self, node: Node) -> Batch:
        """Return a node's training examples; no example goes to two nodes.

        Raises:
            TaskError: the node's labels ``index`` and ``of`` name no share.
        """
        index, of = driving.read_share(node, NODES_MAX)
        rng = np.random.default_rng(int(node.labels.get(SKEW_LABEL, 0)))
        order = rng.permutation(len(self.trait))
        num_skewed = int(SKEWED_SHARE * len(order)) if SKEW_LABEL in node.labels else 0
        num_skewed = len(order) if self.is_owned else num_skewed
        skewed, even = order[:num_skewed], order[num_skewed:]
        parts = np.array_split(skewed[self.trait.numpy()[skewed].argsort(kind="stable")], of)
        own = np.concatenate((parts[rng.permutation(of)[index]], even[index::of]))
        rows = torch.from_numpy(own)
        return self.training[0][rows], self.training[1][rows]

    def from_inputs(self, make: Callable[[Tensor], Batch]) -> DataSet:
        """Derive a data set whose inputs and targets are both made from this one's inputs."""
        return DataSet(make(self.training[0]), make(self.held_out[0]), self.trait)


@cache
def offset_plane() -> DataSet:
    """Generate a linear relation whose 40 weights lie between 9 and 11, with a noise of 0.5."""
    weights = OFFSET + torch.linspace(-1, 1, least_squares.NUM_INPUTS)
    return _plane(weights, bias=0.0, noise=0.5)


@cache
def prices() -> DataSet:
    """Generate prices around 24,000 that are linear in six inputs, with a noise of 500."""
    return _plane(torch.linspace(-2000, 3000, PRICE_INPUTS), bias=PRICE, noise=500.0)


@cache
def climates() -> DataSet:
    """Generate an energy use that rises steeply in the cold, with a noise of 0.2.

    Each vehicle has one range of the temperature, which the first input measures only roughly. The
    model therefore fits the coldest vehicles worst, and they must move it furthest.
    """
    rng = torch.Generator().manual_seed(3)
    inputs = torch.randn(GENERATED_ROWS + HELD_OUT_ROWS, CLIMATE_INPUTS, generator=rng)
    sensor, noise = torch.randn(2, len(inputs), generator=rng)
    celsius = inputs[:, 0] + 0.2 * sensor
    heating = (-celsius - 0.5).relu() * (2 + inputs[:, 1].tanh())
    targets = (inputs[:, 2:].mean(1) + heating + 0.2 * noise)[:, None]
    parts = slice(GENERATED_ROWS), slice(GENERATED_ROWS, None)
    training, held_out = ((inputs[rows], targets[rows]) for rows in parts)
    return DataSet(training, held_out, celsius[:GENERATED_ROWS], is_owned=True)


@cache
def emissions() -> DataSet:
    """Return the driving windows, (examples, 25), with their noisy CO2, (examples, 1)."""
    rng, of = torch.Generator().manual_seed(1), len(driving.CLASS_NAMES)
    nodes = (Node(id="class", labels={"index": str(i), "of": str(of)}) for i in range(of))
    parts = [driving.training_windows(node) for node in nodes]

    def noisy(*windows: driving.Examples) -> Batch:
        targets = torch.cat([each.targets for each in windows])[:, None]
        noise = SENSOR_NOISE * torch.randn(targets.shape, generator=rng)
        return torch.cat([each.inputs for each in windows]), targets + noise

    inputs, targets = noisy(driving.cloud_windows())
    kept = torch.randperm(len(inputs), generator=rng)[:HELD_OUT_ROWS]
    classes = torch.from_numpy(np.concatenate([part.class_indices for part in parts]))
    return DataSet(noisy(*parts), (inputs[kept], targets[kept]), classes)


@cache
def small_digits() -> DataSet:
    """Return the digits at half their resolution, (examples, 196), with their labels."""
    training, held_out = (
        (nn.functional.avg_pool2d(images.pixels, 2).flatten(1), images.labels)
        for images in (digits.training_images(), digits.cloud_images())
    )
    return DataSet(training, held_out, training[1])


@cache
def digit_halves() -> DataSet:
    """Return the upper halves of the digits as inputs, and the lower halves as targets."""
    return small_digits().from_inputs(lambda x: (x[:, : PIXELS // 2], x[:, PIXELS // 2 :]))


@cache
def noisy_digits() -> DataSet:
    """Return digits with noise as inputs, and the clean digits as targets."""
    rng = torch.Generator().manual_seed(2)
    return small_digits().from_inputs(lambda x: (x + 0.5 * torch.randn(x.shape, generator=rng), x))


def _plane(weights: Tensor, *, bias: float, noise: float) -> DataSet:
    rng = torch.Generator().manual_seed(0)

    def rows(count: int) -> Batch:
        inputs = torch.randn(count, len(weights), generator=rng)
        errors = noise * torch.randn(count, 1, generator=rng)
        return inputs, inputs @ weights[:, None] + bias + errors

    training = rows(GENERATED_ROWS)
    return DataSet(training, rows(HELD_OUT_ROWS), training[0][:, 0])
