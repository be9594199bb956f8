"""The race's task: a perceptron learns Fashion-MNIST from cars with uneven classes.

A car holds as many images in a large fleet as in a small one, so large fleets share images.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Literal

import numpy as np
import torch
from pydantic import BaseModel
from torch import nn

from hetertrain._task import Node
from hetertrain_bench.fashion import DEBIAN_DIRECTORY, NUM_LABELS, read_images
from hetertrain_lab.built_in import BuiltInTask, arrived
from hetertrain_lab.driving import Batch, shuffled_batches

PIXELS, HIDDEN, BATCH_EXAMPLES = 196, 48, 32
PIXEL_MEAN, PIXEL_DEVIATION = 0.29, 0.32
CAR_IMAGES_MEAN, CAR_IMAGES_SIGMA, ALPHA = 400, 0.5, 0.3
HELD_OUT_ONE_IN = 15
RATES, MOMENTUM = {"sgd": 1e-2, "adam": 1e-3}, 0.9


class ImagesTask(BuiltInTask):
    """Classifies images of 14 by 14 pixels, with 9,946 weights."""

    headline_metric = "error"
    headline_direction = "min"

    class Parameters(BaseModel):
        """Where the images are, and how cars train."""

        directory: Path = DEBIAN_DIRECTORY
        optimizer: Literal["sgd", "adam"] = "sgd"

    parameters: Parameters

    def model(self, node: Node | None = None) -> nn.Module:
        """Build the perceptron."""
        del node
        return nn.Sequential(nn.Linear(PIXELS, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, NUM_LABELS))

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Return Adam, or SGD with momentum."""
        if self.parameters.optimizer == "adam":
            return torch.optim.Adam(model.parameters(), RATES["adam"], fused=True)
        return torch.optim.SGD(model.parameters(), RATES["sgd"], MOMENTUM, fused=True)

    def examples(self, node: Node) -> int:
        """Count the images that a car holds."""
        return len(rows_of(self.parameters.directory, node))

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield batches of a car's images without end."""
        (pixels, labels), _ = small_images(self.parameters.directory)
        rows = rows_of(self.parameters.directory, node)
        return shuffled_batches(pixels[rows], labels[rows], BATCH_EXAMPLES, node.order_seed)

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Return the cross entropy."""
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model: nn.Module, node: Node | None = None) -> dict[str, float]:
        """Return the share of wrong classes among the images that no car holds."""
        del node
        _, (pixels, labels) = small_images(self.parameters.directory)
        wrong = int((model(pixels).argmax(1) != labels).sum())
        return {"error": wrong / len(labels), "examples": len(labels)}


@cache
def small_images(directory: Path) -> tuple[Batch, Batch]:
    """Return the cars' images and the held-out ones, each as (images, 196) with labels.

    Raises:
        TaskError: Fashion-MNIST is not there.
    """
    images = read_images(directory, "train")
    pixels = shrunk(images.pixels)
    cut = len(pixels) - len(pixels) // HELD_OUT_ONE_IN
    return (pixels[:cut], images.labels[:cut]), (pixels[cut:], images.labels[cut:])


def shrunk(pixels: torch.Tensor) -> torch.Tensor:
    """Turn images of shape (images, 1, 28, 28) into the perceptron's inputs."""
    return (nn.functional.avg_pool2d(pixels, 2).flatten(1) - PIXEL_MEAN) / PIXEL_DEVIATION


def rows_of(directory: Path, node: Node) -> torch.Tensor:
    """Return the indices of the images that a car holds by now. A node with the label ``pools``
    holds all images of so many cars.
    """
    if "pools" in node.labels:
        first = 1000 * int(node.labels["data_seed"])
        return torch.cat(
            [_draw_rows(directory, first + i) for i in range(int(node.labels["pools"]))]
        )
    # The simulator gives nodes seeds of its own, and all sides must draw the same images.
    node = replace(node, seed=1000 * int(node.labels["data_seed"]) + int(node.labels["index"]))
    (_, labels), _ = small_images(directory)
    rows = _draw_rows(directory, node.seed)
    return rows[arrived(node, labels[rows])] if "arrived" in node.labels else rows


@cache
def _draw_rows(directory: Path, seed: int) -> torch.Tensor:
    (_, labels), _ = small_images(directory)
    rng = np.random.default_rng(seed)
    total = CAR_IMAGES_MEAN * rng.lognormal(-(CAR_IMAGES_SIGMA**2) / 2, CAR_IMAGES_SIGMA)
    counts = rng.multinomial(int(total), rng.dirichlet(np.full(NUM_LABELS, ALPHA)))
    parts = [rng.choice(np.flatnonzero(labels.numpy() == k), n) for k, n in enumerate(counts)]
    return torch.from_numpy(np.concatenate(parts))
