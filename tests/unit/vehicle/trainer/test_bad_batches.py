"""A rare bad batch is skipped without a trace in the model, and frequent ones fail."""

import gc
import weakref
from math import inf, nan

import numpy as np
import pytest
import torch
from structlog.testing import capture_logs
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from hetertrain import Task
from hetertrain._task import Node
from hetertrain_core.base.errors import TrainError
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_core.protocol.private import PrivateCommand
from hetertrain_vehicle.dry_run.task_steps import evaluate
from hetertrain_vehicle.trainer.process.cpu_limit import CpuLimit
from hetertrain_vehicle.trainer.process.trainer_loop import train_privately
from hetertrain_vehicle.trainer.trainer import Trainer

ROWS = torch.rand(1000, 3, generator=torch.Generator().manual_seed(0))
GOOD = list(ROWS[:64].split(8))
RAISES, BAD_GRADIENT = -1.0, -2.0
"""Labels that make the loss fail although they are finite."""


class Plain(Task):
    def __init__(self, data):
        self.data = data

    def model(self):
        return nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))

    def train_batches(self, _node):
        return self.data() if callable(self.data) else self.data

    def examples(self, _node):
        return 1

    def loss(self, model, batch):
        loss = (model(batch[:, :2]) - batch[:, 2:]).abs().mean()
        if batch[0, 2] == RAISES:
            raise IndexError("no such class")
        return loss + (loss * 0).sqrt() if batch[0, 2] == BAD_GRADIENT else loss

    def optimizer(self, model):
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        self.scaler = torch.amp.GradScaler("cpu")
        return optimizer

    def evaluate(self, model, _node):
        return {"mae": self.loss(model, spoiled(2, RAISES))}


class Accumulating(Plain):
    def local_step(self, model, optimizer, batches, _step):
        self.scheduler.step()
        for _ in range(2):
            (loss := self.loss(model, next(batches))).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        return loss


class WithClosure(Plain):
    def local_step(self, model, optimizer, batches, _step):
        def closure():
            (loss := self.loss(model, next(batches))).backward()
            return loss

        return optimizer.step(closure)


class Scaled(Plain):
    def local_step(self, model, optimizer, batches, _step):
        with torch.autocast("cpu", torch.bfloat16):
            loss = self.loss(model, next(batches))
        self.scaler.scale(loss).backward()
        self.scaler.step(optimizer)
        self.scaler.update()
        return loss


class ByHand(Plain):
    def local_step(self, model, _optimizer, batches, _step):
        loss, weights = self.loss(model, next(batches)), list(model.parameters())
        for weight, gradient in zip(weights, torch.autograd.grad(loss, weights), strict=True):
            weight.data -= 0.01 * gradient
        return loss


class Files:
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        if index == 500:
            raise OSError("500.png is empty")
        return ROWS[index]


class Stream(IterableDataset):
    def __iter__(self):
        return (Files()[index] for index in range(450, 550))


def spoiled(column, value):
    batch = GOOD[0].clone()
    batch[0, column] = value
    return batch


def trained(task, steps):
    trainer = Trainer(task, Node(id="car"))
    for _ in range(steps):
        trainer.step_skipping()
    return trainer


FAULTS = [(0, nan), (0, inf), (2, nan), (2, inf), (2, RAISES), (0, 1e30), (2, BAD_GRADIENT)]


@pytest.mark.variations
@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize(
    ("task", "fault"),
    [(task, fault) for task in (Plain, WithClosure) for fault in FAULTS]
    + [(task, fault) for task in (Accumulating, Scaled, ByHand) for fault in FAULTS[:5]],
)
def test_a_bad_batch_leaves_the_model_exactly_as_if_it_were_not_there(task, fault):
    place = 0 if task is Plain else 4
    car = trained(task([*GOOD[:place], spoiled(*fault), *GOOD[place:]]), 10)
    twin = trained(task(GOOD), 10)
    torch.testing.assert_close(car.model.state_dict(), twin.model.state_dict(), rtol=0, atol=0)
    assert car.progress == twin.progress
    assert "test_bad_batches.py:" in car.pop_skipped()[1]
    assert car.pop_skipped() == twin.pop_skipped() == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "options"),
    [
        (8, {"shuffle": True}),
        (256, {"shuffle": True}),
        pytest.param(256, {}, marks=pytest.mark.soak),
        pytest.param(1000, {}, marks=pytest.mark.soak),
        (256, {"shuffle": True, "num_workers": 1, "persistent_workers": True}),
    ],
)
def test_one_bad_example_in_a_thousand_costs_less_than_a_tenth_of_the_batches(size, options):
    trainer = trained(Plain(DataLoader(Files(), size, **options)), 130)
    count, cause = trainer.pop_skipped(share_log=True)
    line = Files.__getitem__.__code__.co_firstlineno + 2
    assert 0 < count < 14
    assert cause.startswith("OSError: 500.png is empty (")
    assert cause.endswith(f"test_bad_batches.py:{line})")


@pytest.mark.parametrize(
    "data", [DataLoader(Stream(), 8), lambda: (x for x in DataLoader(Stream(), 8))]
)
def test_an_iterator_that_dies_is_begun_again_and_the_loss_of_its_rest_is_told(data):
    count, cause = trained(Plain(data), 20).pop_skipped()
    assert count == 3
    assert "what follows is not trained on" in cause


def test_frequent_bad_batches_fail():
    with pytest.raises(TrainError, match=r"bad batches.*IndexError"):
        trained(Plain([GOOD[0], spoiled(2, RAISES)]), 100)


def left_out(logs):
    return {each["index"] for each in logs if each["event"] == "example_left_out"}


@pytest.mark.parametrize("data", [GOOD, DataLoader(ROWS[:8], 8)])
def test_a_model_that_has_diverged_fails_in_that_step_and_blames_no_example(data):
    trainer = trained(Plain(data), 2)
    trainer.model[0].weight.data.fill_(3e38)
    with capture_logs() as logs, pytest.raises(TrainError, match=r"in a row.*the learning rate"):
        trainer.step_skipping()
    assert not left_out(logs)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "shuffle"), [(400, False), (128, False), (128, True)])
def test_several_bad_examples_are_left_out_and_no_sound_one(size, shuffle):
    rows = ROWS[:400].clone()
    rows[[3, 100, 333], 0] = nan
    with capture_logs() as logs:
        trained(Plain(DataLoader(rows, size, shuffle)), 100)
    assert left_out(logs) == {3, 100, 333}


@pytest.mark.variations
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("error", [StopIteration, OSError])
def test_a_bad_file_is_taken_neither_for_the_end_nor_for_a_fault_of_the_gpu(error, workers):
    class Damaged(Files):
        def __getitem__(self, index):
            if index == 0:
                raise error("DOOR_STATUS_1.csv")
            return ROWS[index]

    assert trained(Plain(DataLoader(Damaged(), 8, num_workers=workers)), 2).pop_skipped()[0] == 1


@pytest.mark.parametrize("error", [MemoryError(), RuntimeError("can't allocate memory")])
def test_a_lack_of_memory_is_not_skipped(error):
    def data():
        yield from GOOD
        raise error

    with pytest.raises(type(error)):
        trained(Plain(data), 9)


def test_nan_that_the_task_masks_is_trained_on():
    class Masking(Plain):
        def loss(self, model, batch):
            return super().loss(model, batch[batch[:, 2].isfinite()])

    data = [GOOD[0], GOOD[0] * nan, *[spoiled(2, nan)] * 8]
    assert trained(Masking(data), 9).pop_skipped()[0] == 1


def test_the_step_of_a_trial_or_a_dry_run_names_the_first():
    with pytest.raises(OSError, match=r"500\.png"):
        Trainer(Plain(DataLoader(Files(), 1000)), Node(id="car")).step()


def test_a_bad_held_out_example_gives_its_line_and_no_metric():
    trainer = trained(Plain(GOOD), 1)
    command = TrainCommand(steps=0, is_fresh=False, measures=True, integers=(1,))
    report = trainer.evaluate(command, trainer.vector()[0])
    assert not report.metrics
    assert "test_bad_batches.py:" in report.failure


def test_a_metric_that_is_not_finite_is_reported_and_logged_with_its_line():
    class Unlucky(Plain):
        def evaluate(self, _model, _node):
            return {"mae": inf}

    with capture_logs() as logs:
        assert evaluate(trained(Unlucky(GOOD), 1)).metrics == {"mae": inf}
    assert logs[-1]["cause"].endswith(f".py:{Unlucky.evaluate.__code__.co_firstlineno})")


def test_a_private_turn_neither_reports_nor_makes_up_for_a_bad_batch():
    def turn(data, steps):
        trainer = trained(Plain(data), 0)
        command = PrivateCommand(steps=steps, is_fresh=False, integers=(0,), learning_rate=0.1)
        vector = trainer.vector()[0]
        return train_privately(trainer, command, vector, CpuLimit(None, 0, 0)), vector

    report, delta = turn([spoiled(0, nan), *GOOD], 4)
    assert (report.steps, report.skipped_batches, report.skip_cause) == (4, 0, "")
    assert delta.any()
    np.testing.assert_array_equal(delta, turn(GOOD, 3)[1])


def test_a_trainer_that_is_replaced_frees_its_model_at_once():
    trained(Plain(GOOD), 1)  # PyTorch's lazy imports keep their callers' frames.
    gc.disable()
    try:
        model = weakref.ref(trained(Plain(DataLoader(ROWS, 8)), 1).model)
        assert model() is None
    finally:
        gc.enable()
