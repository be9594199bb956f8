"""The pooled baseline of the benchmarks, and the tuning that every side gets."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from hetertrain import Node, Task
from hetertrain_bench.baselines.pooled import train_pooled
from hetertrain_bench.baselines.tuning import scaled_rate, tune
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_lab.sim.learning.fleet_task import FleetTask

NODES = tuple(Node(id=f"car-{i}", labels={"index": str(i)}, seed=i) for i in range(3))
ERROR = Headline("error", "min")


class Mean(Task):
    """Car i has the value i, so the pooled optimum is 1. The cloud's data has the value 0.5."""

    headline_metric, headline_direction = "error", "min"

    def model(self, _node):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def train_batches(self, node):
        return [torch.full((8, 1), float(node.labels["index"]))]

    def examples(self, _node):
        return 8

    def loss(self, model, batch):
        return (model.weight - batch).square().mean()

    def evaluate(self, model, _node):
        return {"error": (model.weight - 0.5).abs().item()}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.01)


@pytest.fixture
def fleet():
    return FleetTask(f"{__name__}:Mean", {}, 0, {})


def test_each_number_of_steps_gets_the_model_that_validated_best_until_then(fleet):
    run = train_pooled(fleet, NODES, (7, 300))

    early, late = run.chosen[7].model, run.chosen[300].model
    assert (early.version, run.stopped, run.obstacle) == (7, "", "")
    assert late.version < 60
    assert late.vector[0] == pytest.approx(0.5, abs=0.05)


@pytest.mark.parametrize(("nodes", "mean"), [(NODES, 1), (NODES[2:], 2)])
def test_the_pooled_model_reaches_the_optimum_of_all_data(fleet, nodes, mean):
    def by_age(model):
        return [Result(node="cloud", metrics={"error": 1 / (1 + model.version)})]

    run = train_pooled(fleet, nodes, (100,), rate_factor=10, validate=by_age)
    assert run.chosen[100].model.vector[0] == pytest.approx(mean, abs=0.05)


def test_a_run_that_diverges_keeps_its_best_model(fleet):
    run = train_pooled(fleet, NODES, (300,), rate_factor=1e4)
    assert "lower the learning rate" in run.stopped
    assert run.chosen[300].model.version == 0


def test_a_factor_scales_the_tasks_own_rate(fleet):
    assert [scaled_rate(fleet, NODES[0], each) for each in (1, 3)] == [None, pytest.approx(0.03)]


@pytest.mark.parametrize(
    ("error_of", "best", "tried"),
    [
        (lambda factor: abs(math.log(factor)), 1, [1, 3, 0.3]),
        (lambda factor: abs(math.log(factor / 3)), 3, [1, 3, 10]),
        (lambda factor: 1 / factor, 10, [1, 3, 10]),
        (lambda factor: factor, 0.1, [1, 3, 0.3, 0.1]),
        (lambda factor: 1 / factor if factor < 1 else math.nan, 0.3, [1, 3, 0.3, 0.1]),
        (lambda _: 1.0, 1, [1, 3, 0.3]),
    ],
)
def test_tuning_leaves_the_tasks_rate_for_as_long_as_that_validates_better(error_of, best, tried):
    factors = []

    def run(factor):
        factors.append(factor)
        return [Result(node="cloud", metrics={"error": error_of(factor)})]

    assert tune(run, lambda results: results, ERROR)[0] == best
    assert factors == tried
