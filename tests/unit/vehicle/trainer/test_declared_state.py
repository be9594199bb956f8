"""What a task's ``state_dict`` returns lasts as long as its training does."""

from collections import Counter, defaultdict, deque
from math import nan

import numpy as np
import pytest
import torch
from torch import nn

from hetertrain import Node, Task
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.trainer import start_trainer
from hetertrain_vehicle.trainer.trainer_state import DECLARED, TrainerState


class Counting(Task):
    values = (1.0,)

    def model(self):
        self.net = nn.Linear(1, 1)
        return self.net

    def train_batches(self, _node):
        return torch.utils.data.DataLoader(torch.tensor(self.values))

    def examples(self, _node):
        return 1

    def loss(self, model, batch):
        self.state["seen"] += 1
        return model(batch).sum()

    def evaluate(self, _model, _node):
        return {}

    def optimizer(self, model):
        self.state, self.sgd = {"seen": torch.zeros(())}, torch.optim.SGD(model.parameters(), 0.1)
        return self.sgd

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def start(folder=None, task=Counting):
    return start_trainer(task, Node(id="car"), TrainerState(folder), "")


def train(trainer, steps, **order):
    """Return the number of batches that the task has counted after an order."""
    command = TrainCommand(**{"steps": steps, "is_fresh": True, "run_id": "a"} | order)
    carry_out_command(trainer, command, trainer.vector()[0], skips=True)
    return trainer.task.state["seen"]


def restart(trainer, folder):
    TrainerState(folder).save_progress(trainer.progress)
    return start(folder)


def test_it_outlasts_synchronisations_new_data_and_power_cuts(tmp_path):
    assert [train(trainer := start(), 2), train(trainer, 2)] == [2, 4]
    assert train(trainer := trainer.with_new_data(), 2) == 6
    assert train(restart(trainer, tmp_path), 2) == 8


def test_it_is_rolled_back_with_a_bad_batch():
    trainer = start(task=type("Faulty", (Counting,), {"values": (1.0, 1.0, nan, 1.0)}))
    assert train(trainer, 3) == 3


def test_it_is_rewound_after_a_long_turn_like_a_schedule():
    train(trainer := start(), 8)
    assert [train(trainer, 20, is_extra=True), train(trainer, 1)] == [28, 9]


def test_it_begins_again_with_new_code_even_if_its_file_is_older(tmp_path):
    train(trainer := start(), 5)
    trainer, older = restart(trainer, tmp_path), (tmp_path / DECLARED).read_bytes()
    assert train(trainer, 1, run_id="b-0123abcd") == 1
    restart(trainer, tmp_path)
    (tmp_path / DECLARED).write_bytes(older)
    assert start(tmp_path).task.state["seen"] == 0


@pytest.mark.parametrize("damage", [lambda _: b"", lambda b: b[:-9], lambda b: b[:-1] + b"\x01"])
def test_a_damaged_file_ends_no_training(damage, tmp_path):
    train(trainer := start(), 5)
    restart(trainer, tmp_path)
    (tmp_path / DECLARED).write_bytes(damage((tmp_path / DECLARED).read_bytes()))
    assert train(start(tmp_path), 1) == 1


def test_ordinary_values_keep_their_types(tmp_path):
    train(trainer := start(), 1)
    trainer.task.state = state = {
        "average": nn.BatchNorm1d(2).bfloat16().state_dict(),
        "hidden": (torch.ones(2, 3).T, None),
        "milestones": Counter([30, 60]),
        "generator": np.random.default_rng(0).bit_generator.state,
        "counts": defaultdict(int, a=1),
        "recent": deque([0.5, -np.inf], maxlen=3),
        "by_key": {(1, "a"): {2}, 3: np.arange(3, dtype=np.int8)},
    }
    assert repr(restart(trainer, tmp_path).task.state) == repr(state)


@pytest.mark.parametrize(
    ("members", "problem"),
    [
        ({"state_dict": lambda self: {"net": self.net.state_dict()}}, "'net' belongs to the model"),
        ({"state_dict": lambda self: {"sgd": self.sgd.state_dict()}}, "'sgd' belongs to the model"),
        ({"state_dict": lambda self: {"sgd": self.sgd}}, "SGD cannot be stored"),
        ({"state_dict": lambda _self, model: model}, "state_dict failed: TypeError"),
        ({"load_state_dict": Task.load_state_dict}, "must define load_state_dict"),
        ({"load_state_dict": lambda self, _: self.net.reset_parameters()}, "the fleet's weights"),
    ],
)
def test_state_that_cannot_last_is_named_and_ends_no_training(members, problem):
    assert train(trainer := start(task=type("Unfit", (Counting,), members)), 2) == 2
    assert problem in trainer.declared.problem
