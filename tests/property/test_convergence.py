"""Least squares converges by default at any step time and local momentum, and in any fleet."""

import random
from functools import cache

import numpy as np
import pytest
import torch
from pydantic import BaseModel

from hetertrain import Task
from hetertrain_bench.learning.stability.run import run_one
from hetertrain_lab.driving import shuffled_batches
from hetertrain_lab.sim.scenario import parse_scenario

STEPS, INPUTS, ROWS, NOISE = 200, 40, 4096, 0.05


@cache
def rows(seed, outputs, offset):
    """Return inputs and targets. The optimum is near ``offset``, as with a pretrained model."""
    truth = torch.randn(INPUTS, outputs, generator=torch.Generator().manual_seed(0)) / INPUTS**0.5
    rng = torch.Generator().manual_seed(seed)
    inputs = torch.randn(ROWS, INPUTS, generator=rng)
    return inputs, inputs @ (truth + offset) + NOISE * torch.randn(ROWS, outputs, generator=rng)


class DrawnTask(Task):
    headline_metric = "mse"

    class Parameters(BaseModel):
        momentum: float = 0.9
        offset: float = 10.0
        outputs: int = 1

    def model(self, _node):
        model = torch.nn.Linear(INPUTS, self.parameters.outputs, bias=False)
        torch.nn.init.constant_(model.weight, self.parameters.offset)
        return model

    def rows(self, seed):
        return rows(seed, self.parameters.outputs, self.parameters.offset)

    def train_batches(self, node):
        return shuffled_batches(*self.rows(2 + int(node.labels["index"])), 64, node.order_seed)

    def examples(self, _node):
        return ROWS

    def loss(self, model, batch):
        return (model(batch[0]) - batch[1]).square().sum(1).mean()

    def evaluate(self, model, _node):
        return {"mse": self.loss(model, self.rows(1)).item() / self.parameters.outputs}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.02, self.parameters.momentum)


def error_of(seed, step_seconds, parameters, *, count=3, spread=1.0, **changes):
    """Return the larger final error of the averaged and the newest model; it starts near 1."""
    cars = {
        "count": count,
        "step_seconds": (step_seconds / spread, step_seconds * spread),
        "latency_seconds": changes.pop("latency", 0.02),
    }
    plain = {
        "name": "convergence",
        "installed": True,
        "seconds": max(
            STEPS * step_seconds,
            80 * cars["latency_seconds"],
            10 if changes.get("gateways", {}).get("count") else 3,
        ),
        "vehicles": [cars],
        "learning": {
            "task": f"{__name__}:DrawnTask",
            "task_parameters": parameters,
            "averages": True,
        },
    }
    outcome = run_one(parse_scenario(plain | changes), seed)
    return np.max([outcome.final, outcome.newest])


@pytest.mark.soak
@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(each, marks=pytest.mark.soak) for each in range(4, 12))]
)
def test_a_drawn_fleet_converges(seed):
    rng = random.Random(seed)
    step_seconds = 0.005 * 2000 ** ((seed % 12 + rng.random()) / 12)
    error = error_of(
        seed,
        step_seconds,
        {
            "momentum": rng.choice([0.0, 0.5, 0.9, 0.9]),
            "offset": rng.choice([0.0, 10.0]),
            "outputs": rng.choice([1, 4, 32]),
        },
        count=rng.choice([1, 2, 3, 6]),
        spread=rng.choice([1.0, 3.0]),
        latency=rng.choice([0.02, min(0.5, 5 * step_seconds)]),
        gateways={"count": rng.choice([0, 0, 1])},
    )
    assert error < 4 * NOISE**2


@pytest.mark.parametrize(("step_seconds", "outputs"), [(0.15, 32), (0.3, 1), (0.3, 8), (1.0, 1)])
def test_a_fixed_pace_of_few_steps_converges(step_seconds, outputs):
    assert error_of(0, step_seconds, {"outputs": outputs}, pace_seconds=1.0) < 4 * NOISE**2
