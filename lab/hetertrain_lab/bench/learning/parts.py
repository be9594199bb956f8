"""Should a weak vehicle train a part of the model?

A quarter of the vehicles computes 20 times as slowly as the others, and holds digits that nobody
else has. They can be left out, train the whole model all the same, or train a part of it: its first
layers, with an exit of their own (as DepthFL does: Kim et al. 2023), or its last one. Training a
part takes less time, and less memory for gradients and activations.

Or they train the first layers, and also send what comes out of them to their gateway, which trains
the rest on it (``split``). Here it always has the newest, and that costs nothing: so it can only do
worse in reality.

A second table has the ways of ``narrow``, on a plain network with the same fleet and data.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from itertools import product
from operator import itemgetter
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import BaseModel
from torch import nn

from hetertrain.errors import TrainError
from hetertrain.task import Batch, Node, Step
from hetertrain_lab.bench.harness import Bench, Results, medians
from hetertrain_lab.bench.learning import narrow
from hetertrain_lab.digits import (
    BATCH_EXAMPLES,
    IMAGE_PIXELS,
    NUM_DIGITS,
    SmallDigitsTask,
    cloud_images,
    training_images,
)
from hetertrain_lab.driving import shuffled_batches
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate

NUM_STRONG, NUM_WEAK = 12, 4
WEAK_DIGITS = 8
"""This digit and the next are known to the weak vehicles only."""
STEP_SECONDS, WEAK_STEP_SECONDS = 0.05, 1.0
PARTS = {"nothing": None, "all": 1.0, "first": 0.3, "last": 0.4, "split": 0.3}
"""What weak vehicles train, and the time that a step takes of that for the whole model: a third of
it goes forward, through all layers or up to the exit.
"""
FIGURES = ("accuracy", "accuracy_on_their_digits", "seconds_to_target", "bytes_up")
TARGET = 0.8
"""An accuracy. What never reaches it counts as if it did at the end."""
LEARNING_RATES = (0.1, 0.2)
SECONDS, QUICK_SECONDS = 60.0, 5.0
SEEDS = (51, 52, 53)
FINAL_EVALUATIONS = 10
NARROW_RATES = dict.fromkeys(narrow.WAYS, 0.4) | {"narrower": 0.2, "dropout": 0.2}
"""The better of 0.2 and 0.4 for each way, with the seed 1."""
NARROW_SECONDS, HIDDEN = 20.0, 64
NARROW_PACE: dict[str, Any] = {"pacing": "fixed", "pace_seconds": 1.0, "evaluation_seconds": 0.4}
"""By time, so that quicker steps do not also mean more updates."""


class TwoExits(nn.Module):
    """A network that can be left after its first layer."""

    def __init__(self) -> None:
        super().__init__()
        pixels = (IMAGE_PIXELS // 2) ** 2
        self.first = nn.Sequential(nn.AvgPool2d(2), nn.Flatten(), nn.Linear(pixels, 64), nn.ReLU())
        self.exit = nn.Linear(64, NUM_DIGITS)
        sizes = ((64, 128), (128, 128), (128, 64))
        self.rest = nn.Sequential(*(m for size in sizes for m in (nn.Linear(*size), nn.ReLU())))
        self.last = nn.Linear(64, NUM_DIGITS)

    def forward(self, pixels: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the logits of both exits."""
        found = self.first(pixels)
        return self.exit(found), self.last(self.rest(found))


class PartsTask(SmallDigitsTask):
    """Digits, of which some vehicles train a part of the network."""

    def model(self, node: Node | None = None) -> nn.Module:
        """Build the network, and freeze what the node does not train."""
        network = TwoExits()
        frozen = {
            "first": (network.rest, network.last),
            "rest": (network.first, network.exit),
            "last": (network.first, network.exit, network.rest),
        }
        for module in frozen.get("all" if node is None else _part(node), ()):
            module.requires_grad_(requires_grad=False)
        return network

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield (pixels, labels) of the node's images."""
        images = training_images().take(_own_images(node))
        return shuffled_batches(images.pixels, images.labels, BATCH_EXAMPLES, node.seed)

    def examples(self, node: Node) -> int:
        """Count them."""
        return len(_own_images(node))

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Add up the cross-entropy of the exits that the node trains."""
        assert isinstance(model, TwoExits), "this task built it"
        pixels, labels = batch
        exits = zip((model.exit, model.last), model(pixels), strict=True)
        losses = [
            nn.functional.cross_entropy(logits, labels)
            for layer, logits in exits
            if layer.weight.requires_grad
        ]
        return torch.stack(losses).sum()

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure the accuracy on all images, and on the weak vehicles' digits."""
        del node
        images = cloud_images()
        with torch.no_grad():
            found = self.scores(model, images.pixels)
        is_right = (found.argmax(1) == images.labels).float()
        return {
            "accuracy": float(is_right.mean()),
            "weak": float(is_right[images.labels >= WEAK_DIGITS].mean()),
            "examples": len(is_right),
        }

    def scores(self, model: nn.Module, pixels: torch.Tensor) -> torch.Tensor:
        """Return what both exits say together: (images, 10)."""
        return torch.stack(model(pixels)).softmax(2).sum(0)


class NarrowTask(PartsTask):
    """The same digits, of which the weak vehicles train in one of ``narrow.WAYS``."""

    class Parameters(BaseModel):
        """What a run sets."""

        way: str = "whole"

    def model(self, node: Node | None = None) -> nn.Module:
        """Build a network of two hidden layers."""
        is_weak = node is not None and int(node.labels["index"]) >= NUM_STRONG
        self._way = self.parameters.way if is_weak else "whole"
        self._seed = 0 if node is None else node.seed
        width = narrow.width_of(self.parameters.way, HIDDEN)
        network = nn.Sequential(nn.AvgPool2d(2), nn.Flatten())
        for inputs in ((IMAGE_PIXELS // 2) ** 2, width):
            network.extend([nn.Linear(inputs, width), nn.ReLU()])
        return narrow.prepare(self._way, network.append(nn.Linear(width, NUM_DIGITS)))

    def local_step(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        batches: Iterator[Batch],
        step: Step,
    ) -> float:
        """Run the node's step variant; dropout resamples its units for each version."""
        assert isinstance(model, nn.Sequential), "this task built it"
        pixels, labels = next(batches)
        loss = narrow.backward(self._way, model, pixels, labels, self._seed + step.version)
        optimizer.step()
        return loss

    def scores(self, model: nn.Module, pixels: torch.Tensor) -> torch.Tensor:
        """Return the whole network's logits."""
        logits: torch.Tensor = model(pixels)
        return logits


def _part(node: Node) -> str:
    """Return what a node trains."""
    index, part = int(node.labels["index"]), node.labels["part"]
    if index < NUM_STRONG:
        return "all"
    if part == "split":
        return "first" if index < NUM_STRONG + NUM_WEAK else "rest"
    return part


def _own_images(node: Node) -> NDArray[np.int64]:
    """Return a vehicle's images; the gateway has what comes of those of all weak vehicles."""
    index, shares = int(node.labels["index"]), deal()
    return shares[index] if index < len(shares) else np.concatenate(shares[NUM_STRONG:])


@cache
def deal() -> tuple[NDArray[np.int64], ...]:
    """Deal each digit evenly to the vehicles that know it."""
    labels, num_vehicles = training_images().labels.numpy(), NUM_STRONG + NUM_WEAK
    shares: list[list[int]] = [[] for _ in range(num_vehicles)]
    for digit in range(NUM_DIGITS):
        owners = shares[NUM_STRONG if digit >= WEAK_DIGITS else 0 :]
        images = np.flatnonzero(labels == digit)
        for place, share in enumerate(owners):
            share.extend(images[place :: len(owners)].tolist())
    return tuple(np.sort(np.array(share, np.int64)) for share in shares)


def run(bench: Bench) -> Results:
    """Measure each way with its better learning rate."""
    seeds, seconds = bench.choose_seeds(SEEDS), bench.choose(SECONDS, QUICK_SECONDS)
    costs = narrow.costs()
    runs = bench.part(0, 2 / 3).run_cases(run_one, product(PARTS, LEARNING_RATES), seeds, seconds)
    short = min(seconds, NARROW_SECONDS)
    runs |= bench.part(2 / 3, 1).run_cases(run_one, NARROW_RATES.items(), seeds, short)

    def row(way: str, rate: float) -> Results:
        return {"learning_rate": rate} | medians(runs[way, rate], FIGURES)

    found = {
        part: max((row(part, rate) for rate in LEARNING_RATES), key=itemgetter("accuracy"))
        for part in PARTS
    }
    first, whole = found["first"], found["all"]
    return {
        "prefix_vs_whole": whole["seconds_to_target"] / first["seconds_to_target"],
        "prefix_loss_points": 100 * (whole["accuracy"] - first["accuracy"]),
        "weak_classes_accuracy": first["accuracy_on_their_digits"],
        "left_out_accuracy": found["nothing"]["accuracy"],
        "measures": [{"weak_vehicles_train": part, **best} for part, best in found.items()],
        "cheaper_steps": [
            {"way": way, **costs[way], **row(way, rate)} for way, rate in NARROW_RATES.items()
        ],
    }


def run_one(part: str, learning_rate: float, seed: int, seconds: float) -> dict[str, Any]:
    """Run one seed of one of ``PARTS`` or ``narrow.WAYS``."""
    cost, is_narrow = (PARTS | narrow.WAYS)[part], part in narrow.WAYS
    # A narrower model is everyone's.
    strong = STEP_SECONDS * (narrow.WAYS[part] if part == "narrower" else 1)
    vehicles = [{"count": NUM_STRONG, "step_seconds": (strong, 2 * strong)}]
    if cost is not None:
        vehicles.append({"count": NUM_WEAK, "step_seconds": (cost * WEAK_STEP_SECONDS,) * 2})
    if part == "split":
        vehicles.append({"count": 1, "step_seconds": (STEP_SECONDS,) * 2})
    scenario = parse_scenario(
        {
            "name": f"parts {part}",
            "seconds": seconds,
            "installed": True,
            "stops_at_target": False,
            **(NARROW_PACE if is_narrow else {"sync": {"pace_steps": 5}}),
            "vehicles": vehicles,
            "learning": {
                "task": f"{__name__}:{'NarrowTask' if is_narrow else 'PartsTask'}",
                "task_parameters": {"way": part} if is_narrow else {},
                "labels": {"part": part},
                "learning_rate": learning_rate,
                "averages": True,
                "target": TARGET,
            },
        }
    )
    found = {"way": (part, learning_rate)}
    try:
        result = simulate(scenario, seed, is_checked=False)
    except TrainError:
        return found | dict.fromkeys(FIGURES, 0.0) | {"seconds_to_target": seconds}
    last = result.evaluations[-FINAL_EVALUATIONS:]
    weak = sum(each.metrics["weak"] for each in last) / len(last)
    return found | {
        "accuracy": round(result.final(FINAL_EVALUATIONS), 4),
        "accuracy_on_their_digits": round(weak, 4),
        "seconds_to_target": result.reached_at or seconds,
        "bytes_up": result.bytes_up,
    }
