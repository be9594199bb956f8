"""A fleet learns targets far beyond the first limit on values, also behind gateways."""

import re

import pytest
import torch
from torch import nn

from hetertrain import Task
from hetertrain_lab.sim.refusals import ExplainedFleet
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import simulate

X = torch.linspace(-1, 1, 16)[:, None]


class Prices(Task):
    headline_metric = "mae"

    def model(self, _node):
        return nn.Linear(1, 1)

    def train_batches(self, _node):
        return [X]

    def examples(self, _node):
        return len(X)

    def loss(self, model, x):
        return (model(x) - 300_000 - 90_000 * x).square().mean()

    def evaluate(self, model, _node):
        return {"mae": (model(X) - 300_000 - 90_000 * X).abs().mean()}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.3)


@pytest.mark.slow
@pytest.mark.variations
@pytest.mark.parametrize("forward", [None, "exact", "encoded", "bundle"])
@pytest.mark.usefixtures("settles_soon")
def test_prices_are_learnt_and_nothing_is_refused(forward):
    scenario = {
        "name": "prices",
        "seconds": 45,
        "vehicles": [{"count": 3, "step_seconds": [0.2, 0.3]}],
        "gateways": {"count": int(forward is not None), "forward": forward or "exact"},
        "learning": {"task": f"{__name__}:Prices"},
    }
    result = simulate(parse_scenario(scenario), 0)
    assert not result.refused
    assert result.last.metrics["mae"] < 3000


def test_prices_are_learnt_within_a_hundred_steps():
    scenario = {
        "name": "prices",
        "seconds": 10,
        "installed": True,
        "vehicles": [{"count": 2, "step_seconds": [0.1, 0.1]}],
        "learning": {"task": f"{__name__}:Prices"},
    }
    assert simulate(parse_scenario(scenario), 0, is_checked=False).last.metrics["mae"] < 300


class Jumping(Prices):
    def local_step(self, model, _optimizer, _batches, _step):
        model.bias.data += 1e7
        return model.bias.item() ** 4  # A loss that explodes, so the node does not clamp.


def test_a_gateway_names_the_tensor_of_an_update_that_it_refuses(tmp_path):
    scenario = {
        "name": "jumps",
        "seconds": 8,
        "vehicles": [{"count": 1, "step_seconds": [0.2, 0.3]}],
        "gateways": {"count": 1},
        "sync": {"evaluate_on_nodes": True},  # Only then does a simulated cloud describe its model.
        "learning": {"task": f"{__name__}:Jumping"},
    }
    fleet = ExplainedFleet(parse_scenario(scenario), 0, tmp_path, is_checked=False)
    fleet.run()
    assert re.search("'bias'.*1024", fleet.refusals.by_reason["too_large"].worst.detail)
