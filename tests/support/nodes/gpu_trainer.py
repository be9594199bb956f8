"""Checks of a trainer on the stand-in GPU, which changes PyTorch for the rest of its process."""

from __future__ import annotations

import json

import numpy as np
import pytest
import torch
from pydantic import BaseModel
from torch import nn

from hetertrain import Node, SignalTask
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.sites.stand_in_gpu import machine_with


class Reconstruction(SignalTask):
    """Its loss calls the model as a whole and in parts, and reads one of its buffers."""

    signals, rate, window, batch_size = ("Speed",), 1, 4, 4

    class Parameters(BaseModel):
        sparsity: float = 0.1

    def model(self):
        model = nn.Sequential(nn.Linear(1, 3), nn.Linear(3, 1))
        model.register_buffer("scale", torch.full((1,), 3.0))
        return model

    def windows(self, _node, **_side):
        return list(np.linspace(0, 1, 24, dtype=np.float32).reshape(6, 4, 1))

    def loss(self, model, batch):
        error = ((model(batch) - batch) / model.scale).square().mean()
        return error + self.parameters.sparsity * model[0](batch).abs().mean()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1)


class Extended(Reconstruction):
    def evaluate(self, model, node):
        metrics, ones = super().evaluate(model, node), torch.ones(2, 4, 1)
        return {**metrics, "offset": (model(ones) - ones).mean()}


def evaluated(trainer, **parameters):
    vector, integers = trainer.vector()
    command = TrainCommand(
        steps=0, is_fresh=False, parameters=json.dumps(parameters), integers=tuple(integers)
    )
    result = trainer.evaluate(command, vector)
    assert not result.failure, result.failure
    return result.metrics


def evaluates_as_the_cpu_does():
    expected = evaluated(Trainer(Extended(), Node(id="car", device="cpu")))
    with machine_with("one"):
        trainer = Trainer(Extended(), Node(id="car", device="gpu:0"))
        assert evaluated(trainer) == pytest.approx(expected)
        trainer.step()


def keeps_its_random_numbers():
    class Seeded(Reconstruction):
        def evaluate(self, _model, _node):
            return {"seed": torch.gpu.get_rng_state()}

    with machine_with("one"):
        trainer = Trainer(Seeded(), Node(id="car", device="gpu:0", seed=11))
        torch.gpu.set_rng_state(12)  # Training has drawn numbers since.
        trainer.load(*trainer.vector())
        rebuilds = {
            "initial weights": lambda: trainer.write_initial(trainer.vector()[0]),
            "usual model": trainer._usual_model,
            "other parameters": lambda: evaluated(trainer, sparsity=0.5),
        }
        for name, rebuild in rebuilds.items():
            rebuild()
            assert torch.gpu.get_rng_state() == 12, name
        assert (evaluated(trainer), torch.gpu.get_rng_state()) == ({"seed": 0}, 12)
