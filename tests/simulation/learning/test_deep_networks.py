"""A large model with BatchNorm, trained by the drivers of production in virtual time."""

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch import nn

from hetertrain import Node, Task
from hetertrain_cloud.control.jobs.models import model_file
from hetertrain_cloud.store.history import JobHistory
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from hetertrain_vehicle.trainer.trainer import Trainer


class Unscaled(Task):
    """Its variances move by hundreds in a step, and its weights by 0.0001."""

    headline_metric, headline_direction = "checksum", "max"

    def model(self, _node):
        return nn.Sequential(nn.Linear(2100, 128), nn.BatchNorm1d(128), nn.Linear(128, 1))

    def train_batches(self, _node):
        return list(50 * torch.randn(20, 8, 2100))

    def examples(self, _node):
        return 160

    def loss(self, model, batch):
        return (model(batch) - 5 - batch[:, :1] / 50).square().mean()

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), 1e-4)

    def evaluate(self, model, _node):
        return {"checksum": checksum(model[0].weight.detach().numpy())}


def checksum(weights):
    return float(weights.view(np.uint32).sum() % 1_000_003)


@pytest.mark.soak
@pytest.mark.parametrize("gateways", [{"count": 0}, {"count": 1, "forward": "encoded"}])
def test_weights_travel_at_once_and_no_vehicle_downloads_a_model(gateways):
    plain = {
        "name": "deep",
        "seconds": 30,
        "sync": {"evaluate_on_nodes": True},
        "gateways": gateways,
        "vehicles": [{"count": 2, "step_seconds": (1, 1), "rate_bits_per_second": (5e7, 5e7)}],
        "learning": {"task": f"{__name__}:Unscaled"},
    }
    with memory_directory() as directory:
        fleet = SimulatedFleet(parse_scenario(plain), 0, directory, is_checked=False)
        versions = []
        fleet.on_version = versions.append
        fleet.run()
        history = JobHistory(directory / "cloud")
        version = max(v for v in range(len(versions)) if history.results(v))
        released = load_file(model_file(directory / "cloud", version))["0.weight"]
        assert version > 0
        assert {r.metrics["checksum"] for r in history.results(version)} == {checksum(released)}

    initial = fleet.initial.vector
    assert np.mean(versions[1].vector != initial) > 0.05
    for vehicle in fleet.vehicles:
        assert vehicle.usage().bytes_down < initial.nbytes


def test_a_trainer_gives_the_initial_weights_without_losing_its_own():
    trainer = Trainer(Unscaled(), Node(id="car"))
    initial, integers = trainer.vector()
    trainer.load(initial + 1, integers)
    trainer.write_initial(found := np.zeros_like(initial))
    assert np.array_equal(found, initial)
    assert np.array_equal(trainer.vector()[0], initial + 1)
