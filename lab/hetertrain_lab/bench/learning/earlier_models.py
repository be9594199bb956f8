"""What ``bench models`` ran up to 0.4.0. It stays for scenarios and programs that name it."""

from __future__ import annotations

from pathlib import Path
from statistics import median
from typing import Any

import torch
from torch import nn

from hetertrain.task import Node
from hetertrain_lab.bench.learning.schemes import NEVER, SECONDS_MAX
from hetertrain_lab.digits import NUM_DIGITS, DigitsTask
from hetertrain_lab.sim.scenario import Scenario, parse_scenario
from hetertrain_lab.sim.simulator import Result, simulate

NUM_VEHICLES = 8
VEHICLES = {
    "count": NUM_VEHICLES,
    "step_seconds": (0.25, 2.5),
    "rate_bits_per_second": (1e6, 1e8),
}
"""One core of a server takes a quarter of a second for a step of either model."""
EXAMPLE = Path(__file__).parents[4] / "examples" / "commands"
MODELS: dict[str, dict[str, Any]] = {
    "resnet18": {
        "task": "hetertrain_lab.bench.learning.models:ResNetTask",
        "labels": {"alpha": "0.3"},
        "target": 0.9,
    },
    "adapters": {
        "task": str(EXAMPLE / "commands.py"),
        "measures_on_nodes": True,
        "target": 0.7,
    },
}
LEARNING_RATES = {"resnet18": (0.003, 0.01), "adapters": (0.002, 0.005)}
"""The first seed chooses; the other seeds repeat the better one."""
RULES: dict[str, dict[str, Any]] = {
    "sap": {},
    "fedavg": {"is_dense": False, "budget_seconds": 2.0},
    "fedbuff": {"is_dense": False, "pace_steps": 10},
}
RESNET18: dict[str, Any] = {
    "num_channels": 1,
    "hidden_sizes": [64, 128, 256, 512],
    "depths": [2, 2, 2, 2],
    "layer_type": "basic",
    "num_labels": NUM_DIGITS,
}
STEPS, QUICK_STEPS = 1500, 20
EVALUATION_SECONDS = 2.0


class ResNetTask(DigitsTask):
    """The digits with a model that has 200 times as many parameters, and normalises by batches."""

    def model(self, node: Node | None = None) -> nn.Module:
        """Build a ResNet-18 of 11,175,370 parameters: (images, 1, 28, 28) to (images, 10)."""
        from transformers import ResNetConfig, ResNetForImageClassification

        del node
        return Logits(ResNetForImageClassification(ResNetConfig(**RESNET18)))


class Logits(nn.Module):
    """A model of Hugging Face's that returns its logits alone."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        """Return them."""
        logits: torch.Tensor = self.model(pixels).logits
        return logits


def measure(
    model: str, policy: str, data: Path, steps: int, seeds: tuple[int, ...]
) -> dict[str, Any]:
    """Choose a learning rate, then run the other seeds; return medians."""
    first, *others = seeds

    def run_one(learning_rate: float, seed: int) -> Result:
        return simulate(
            scenario_of(model, policy, learning_rate, data, steps), seed, is_checked=False
        )

    tried = {rate: run_one(rate, first) for rate in LEARNING_RATES[model]}
    rate = min(tried, key=lambda rate: (tried[rate].reached_at or NEVER, -tried[rate].final(1)))
    results = [tried[rate], *(run_one(rate, seed) for seed in others)]
    seconds = [result.reached_at or NEVER for result in results]
    times = {
        "seconds_to_target": median(seconds),
        "fastest": min(seconds),
        "slowest": max(seconds),
    }
    return {
        "model": model,
        "policy": policy,
        "learning_rate": rate,
        **{name: value if value < NEVER else None for name, value in times.items()},
        "steps": median(result.steps for result in results),
        "bytes_up": median(result.bytes_up for result in results),
        "bytes_down": median(result.bytes_down for result in results),
        "curves": [result.curve() for result in results],
    }


def scenario_of(model: str, policy: str, learning_rate: float, data: Path, steps: int) -> Scenario:
    """Build the scenario of one run, which ends at the target or after so many steps of all."""
    return parse_scenario(
        {
            "name": f"{model} {policy}",
            "policy": policy,
            "sync": RULES[policy],
            "seconds": SECONDS_MAX,
            "steps": steps,
            "evaluation_seconds": EVALUATION_SECONDS,
            "installed": True,
            "vehicles": [VEHICLES],
            "learning": MODELS[model] | {"learning_rate": learning_rate, "data_directory": data},
        }
    )
