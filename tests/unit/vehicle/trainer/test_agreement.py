"""The agreement that a vehicle measures beside an evaluation, which must leave training alone."""

import random
from collections import namedtuple

import numpy as np
import pytest
import torch
from torch import nn

from hetertrain._task import Node
from hetertrain_core.evaluation.outliers import AGREEMENT
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer.agreement import SECONDS_MAX, probe
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.tasks.line import INPUTS, Line

Pair = namedtuple("Pair", "mean note")


def evaluated(trainer):
    vector, integers = trainer.vector()
    command = TrainCommand(steps=0, is_fresh=False, measures=True, integers=tuple(integers))
    report = trainer.evaluate(command, vector)
    assert not report.failure
    return report.metrics


def measured(**attributes):
    task = Line()
    vars(task).update(attributes)
    return evaluated(Trainer(task, Node(id="car"), asks_agreement=True)).get(AGREEMENT)


@pytest.mark.parametrize(
    ("targets", "wanted"), [(INPUTS, 1), (0 * INPUTS, 0), (1000 * INPUTS, 0), (-INPUTS, -1)]
)
def test_agreement_is_one_for_sound_data_and_none_for_stuck_scaled_or_flipped(targets, wanted):
    assert measured(targets=targets) == pytest.approx(wanted, abs=0.01)


@pytest.mark.parametrize(
    ("wrap", "unwrap"),
    [
        (lambda out: {"a": [out], "loss": out.sum(), "b": None}, lambda out: out["a"][0]),
        (lambda out: Pair(out, "text"), lambda out: out.mean),
    ],
)
def test_nested_outputs_have_an_agreement(wrap, unwrap):
    assert measured(wrap=wrap, unwrap=unwrap) == 1


def sorted_only(output):
    assert (output.diff(dim=0) > 0).all()
    return output


@pytest.mark.parametrize(
    "attributes",
    [
        {"wrap": lambda out: torch.distributions.Normal(out, 1), "unwrap": lambda out: out.mean},
        {"batch": 1},
        {"unwrap": sorted_only},
        {"targets": INPUTS * float("nan")},
        {"evaluate": lambda model, _node: {"mse": model.weight.sum()}},
        {
            "evaluate": lambda model, _node: {
                n: model(INPUTS).var() for n in ["mse", *map(str, range(31))]
            }
        },
    ],
)
def test_where_it_cannot_be_measured_the_evaluation_stands_without_it(attributes):
    assert measured(**attributes) is None


def test_it_is_measured_only_for_a_job_that_asks_and_after_a_short_evaluation():
    trainer = Trainer(Line(), Node(id="car"))
    assert AGREEMENT not in evaluated(trainer)
    assert probe(trainer.task, trainer.model, trainer.node, {"mse": 0.0}, SECONDS_MAX + 1) == {}
    for asks in (False, True):
        sent = ModelDescription(trainer.layout, asks_agreement=asks).to_bytes()
        assert ModelDescription.from_bytes(sent).asks_agreement is asks


class Entangled(Line):
    """Its training depends on all that an evaluation can touch."""

    def __init__(self):
        self.rng, self.seen, self.calls = np.random.default_rng(0), [], 0

    def model(self, _node):
        model = nn.Sequential(nn.Linear(1, 4), nn.BatchNorm1d(4), nn.Dropout(), nn.Linear(4, 1))
        model.calls = 0
        return model

    def train_batches(self, _node):
        while True:
            noise = self.rng.random() + random.random() + np.random.random() + torch.rand(())
            yield INPUTS, INPUTS + noise + len(self.seen) + self.calls

    def loss(self, model, batch):
        return super().loss(model, batch) * (1 + model.calls)

    def evaluate(self, model, node):
        self.seen.append(self.rng.random() + random.random() + np.random.random())
        self.calls, model.calls = self.calls + 1, model.calls + 1
        model.train()
        return super().evaluate(model, node)


def test_training_is_the_same_to_the_bit_with_and_without_it():
    models = []
    for asks in (False, True):
        random.seed(0)
        np.random.seed(0)
        trainer = Trainer(Entangled(), Node(id="car"), asks_agreement=asks)
        for _ in range(3):
            trainer.step()
            assert (AGREEMENT in evaluated(trainer)) is asks
        trainer.step()
        models.append([part.tobytes() for part in trainer.vector()])
    assert models[0] == models[1]
