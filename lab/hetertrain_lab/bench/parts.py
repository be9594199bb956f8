"""Should a weak vehicle train a part of the model?

A quarter of the vehicles computes 20 times as slowly as the others, and holds digits that nobody
else has. They can be left out, train the whole model all the same, or train a part of it: its first
layers, with an exit of their own (as DepthFL does: Kim et al. 2023), or its last one. Training a
part takes less time, and less memory for gradients and activations.

Or they train the first layers, and also send what comes out of them to their gateway, which trains
the rest on it (``split``). Here it always has the newest, and that costs nothing: so it can only do
worse in reality.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from itertools import product
from statistics import median
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from hetertrain.errors import TrainError
from hetertrain.task import Batch, Node
from hetertrain_lab.bench.harness import Bench, Results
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
        """Measure what both exits say together, on all images and on the weak vehicles' digits."""
        del node
        images = cloud_images()
        with torch.no_grad():
            found = sum(logits.softmax(1) for logits in model(images.pixels))
        is_right = (found.argmax(1) == images.labels).float()
        return {
            "accuracy": float(is_right.mean()),
            "weak": float(is_right[images.labels >= WEAK_DIGITS].mean()),
            "examples": len(is_right),
        }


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
    seeds, seconds = bench.choose(SEEDS, SEEDS[:1]), bench.choose(SECONDS, QUICK_SECONDS)
    jobs = [(*job, seconds) for job in product(PARTS, LEARNING_RATES, seeds)]
    runs = list(bench.run_all(run_one, jobs))
    rows = []
    for part in PARTS:
        ways = [
            {
                "weak_vehicles_train": part,
                "learning_rate": rate,
                **{
                    name: median(run[name] for run in runs if run["way"] == (part, rate))
                    for name in FIGURES
                },
            }
            for rate in LEARNING_RATES
        ]
        rows.append(max(ways, key=lambda way: float(way["accuracy"])))
    found = {row["weak_vehicles_train"]: row for row in rows}
    first, whole = found["first"], found["all"]
    return {
        "prefix_vs_whole": whole["seconds_to_target"] / first["seconds_to_target"],
        "prefix_loss_points": 100 * (whole["accuracy"] - first["accuracy"]),
        "weak_classes_accuracy": first["accuracy_on_their_digits"],
        "left_out_accuracy": found["nothing"]["accuracy"],
        "measures": rows,
    }


def run_one(part: str, learning_rate: float, seed: int, seconds: float) -> dict[str, Any]:
    """Run one seed of one way."""
    vehicles = [{"count": NUM_STRONG, "step_seconds": (STEP_SECONDS, 2 * STEP_SECONDS)}]
    cost = PARTS[part]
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
            "sync": {"pace_steps": 5},
            "vehicles": vehicles,
            "learning": {
                "task": "hetertrain_lab.bench.parts:PartsTask",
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
