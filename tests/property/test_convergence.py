"""Least squares converges by default at any step time and local momentum, and in any fleet."""

import random

import pytest
import torch
from pydantic import BaseModel

from hetertrain_lab.bench.learning.stability_run import run_one
from hetertrain_lab.least_squares import NOISE, LeastSquaresTask
from hetertrain_lab.sim.scenario import parse_scenario

STEPS = 200


class ShiftedLinear(torch.nn.Module):
    """Its weights start at ``offset``, and their optimum is near it, as in a pretrained model."""

    def __init__(self, offset):
        super().__init__()
        self.offset, self.weight = offset, torch.nn.Parameter(torch.full((4, 10), offset))

    def forward(self, inputs):
        return inputs @ (self.weight - self.offset).reshape(-1, 1)


class DrawnTask(LeastSquaresTask):
    class Parameters(BaseModel):
        momentum: float = 0.0
        offset: float = 0.0

    def model(self, _node=None):
        return ShiftedLinear(self.parameters.offset)

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.02, self.parameters.momentum)


def error_of(seed, step_seconds, *, momentum, offset=10.0, count=3, spread=1.0, **changes):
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
        "heartbeat_seconds": max(2, 5 * step_seconds),  # This only saves CPU time.
        "vehicles": [cars],
        "learning": {
            "task": f"{__name__}:DrawnTask",
            "task_parameters": {"momentum": momentum, "offset": offset},
            "averages": True,
        },
    }
    outcome = run_one(parse_scenario(plain | changes), seed)
    return max(outcome.final, outcome.newest)


@pytest.mark.parametrize("seed", range(12))
def test_a_drawn_fleet_converges(seed):
    rng = random.Random(seed)
    step_seconds = 0.005 * 2000 ** ((seed % 12 + rng.random()) / 12)
    error = error_of(
        seed,
        step_seconds,
        momentum=rng.choice([0.0, 0.5, 0.9, 0.9]),
        offset=rng.choice([0.0, 10.0]),
        count=rng.choice([1, 2, 3, 6]),
        spread=rng.choice([1.0, 3.0]),
        latency=rng.choice([0.02, min(0.5, 5 * step_seconds)]),
        gateways={"count": rng.choice([0, 0, 1])},
    )
    assert error < 4 * NOISE**2


@pytest.mark.parametrize("step_seconds", [0.15, 0.3, 1.0])
def test_a_fixed_pace_of_few_steps_converges(step_seconds):
    assert error_of(0, step_seconds, momentum=0.9, pace_seconds=1.0) < 4 * NOISE**2
