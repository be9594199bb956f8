"""What a fleet learns with Adam when one car's gradients differ from the others'."""

import numpy as np
import pytest
import torch
from torch import nn

from hetertrain import Task
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.moments import decode_summary, summary_size
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory

OWN_MOMENTS = RECIPE.vary(second_moment={"pool_nodes": 1})
SPEEDS = torch.linspace(-1, 1, 32)[:, None]


class Consumption(Task):
    """Car 0 has the labels' ``load`` and ``factor``, which no input shows, and their ``frost``."""

    headline_metric, headline_direction = "mse", "min"

    def model(self, _node):
        model = nn.Linear(2, 1)
        # A state dict would mark the model as trained, and put a ceiling on its updates.
        model.weight.data, model.bias.data = torch.tensor([[1.0, 0.0]]), torch.zeros(1)
        return model

    def train_batches(self, node):
        labels = node.labels if node is not None and node.labels["index"] == "0" else {}
        load, frost = (float(labels.get(name, 0)) for name in ("load", "frost"))
        inputs = torch.cat((SPEEDS, torch.full_like(SPEEDS, frost)), 1)
        targets = (SPEEDS + load + frost) * float(labels.get("factor", 1))
        noise = 0.3 * torch.randn(8, 32, 1, generator=torch.Generator().manual_seed(0))
        return [(inputs, targets + each) for each in noise - noise.mean(0)]

    def examples(self, _node):
        return 256

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, model):
        return torch.optim.Adam(model.parameters(), 0.02, fused=True)

    def evaluate(self, model, node):
        return {"mse": self.loss(model, self.train_batches(node)[0]), "examples": 32}


def trained(labels, seconds=30, recipe=RECIPE, **more):
    learning = {"task": f"{__name__}:Consumption", "labels": labels}
    cars = {"count": 3, "step_seconds": (0.1, 0.1)}
    plain = {"name": "adam", "seconds": seconds, "vehicles": [cars], "learning": learning}
    with memory_directory() as directory:
        scenario = parse_scenario(plain | more)
        fleet = SimulatedFleet(scenario, 1, directory, is_checked=False, recipe=recipe)
        assert not fleet.run().refused
    return fleet.cloud.driver


@pytest.mark.soak
def test_the_model_moves_to_the_fleets_mean_and_not_to_its_median_car():
    shared, own = (
        trained({"load": "1.5"}, recipe=each).machine.checkpoint.vector[-1]
        for each in (RECIPE, OWN_MOMENTS)
    )
    assert shared == pytest.approx(0.5, abs=0.1)
    assert own < 0.25


@pytest.mark.slow
def test_targets_that_are_a_thousand_times_too_large_do_not_set_the_scale():
    pool = trained({"factor": "1000"}, seconds=8).machine.moments
    assert np.nanmax(decode_summary(pool.summary, summary_size(pool.plan))) < 1


@pytest.mark.slow
def test_the_only_car_in_the_frost_teaches_the_fleet_and_is_not_suspended():
    cloud = trained({"frost": "3"}, 40, sync={"evaluate_on_nodes": True}, outliers="suspend")
    assert cloud.machine.checkpoint.vector == pytest.approx([1, 1, 0], abs=0.15)
    assert len(cloud.evaluation.on_nodes.rounds.entries) > 1
    assert not cloud.evaluation.on_nodes.watch.suspended


@pytest.mark.soak
def test_a_loaded_model_learns_the_frost_under_its_ceiling_in_three_times_the_time(monkeypatch):
    def model(_task, _node):
        made = nn.Linear(2, 1)
        made.load_state_dict({"weight": torch.tensor([[1.0, 0.0]]), "bias": torch.zeros(1)})
        return made

    monkeypatch.setattr(Consumption, "model", model)
    cloud = trained({"frost": "3"}, 120, sync={"evaluate_on_nodes": True}, outliers="suspend")
    assert cloud.machine.fleet.ceiling
    assert cloud.machine.checkpoint.vector == pytest.approx([1, 1, 0], abs=0.15)
    assert not cloud.evaluation.on_nodes.watch.suspended


@pytest.mark.slow
def test_the_fleet_goes_on_learning_after_its_loss_has_shrunk_a_thousandfold(monkeypatch):
    def local_step(task, model, optimizer, batches, step):
        (inputs, targets), is_late = next(batches), step.version > 10
        loss = task.loss(model, (inputs, targets + is_late)) / 1000**is_late
        loss.backward()
        optimizer.step()
        return loss.item()

    monkeypatch.setattr(Consumption, "local_step", local_step)
    assert trained({}, 40, pacing="fixed").machine.checkpoint.vector[-1] == pytest.approx(
        1, abs=0.1
    )


@pytest.mark.parametrize(("steps", "factor"), [(100, 1), (10, 1), (5, 2**0.5), (0.1, 2)])
def test_a_slow_car_takes_longer_steps_within_a_limit(steps, factor):
    gain = algorithm.step_gain(steps, RECIPE)
    assert gain == pytest.approx(factor * RECIPE.second_moment.step_gain)
