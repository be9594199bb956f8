"""What a trainer makes of a task's data and of its errors, heard at the agent's end of the pipe."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from multiprocessing import Pipe

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from hetertrain._task import Batch, Node
from hetertrain_core.codec.payload import array
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.transport.pipes.pipe import AgentEnd, TrainerReady, TrainFailed
from hetertrain_vehicle.trainer.process.trainer_loop import serve
from tests.support.tasks.models import (
    BATCH,
    EXAMPLES,
    FEATURES,
    WIDTH,
    Frozen,
    OddTask,
    examples_of,
)

TASK = f"{__name__}:DataTask"
STEPS = 3 * EXAMPLES // BATCH
"""Three epochs."""
END_SECONDS = 60.0


class DataTask(OddTask):
    """Trains on what a test gives it."""

    pieces = {"only": Frozen}  # noqa: RUF012  # as its base has it
    make_batches: Callable[[], Iterable[Batch]]
    count = EXAMPLES

    def train_batches(self, node: Node) -> Iterable[Batch]:
        del node
        return type(self).make_batches()

    def examples(self, node: Node) -> int:
        del node
        return self.count


def train() -> Trained | TrainFailed:
    """Give a trainer one order; return what it answers."""
    ours, theirs = Pipe()
    trainer = threading.Thread(target=serve, args=(theirs, TASK, Node(id="n0")))
    trainer.start()
    agent = AgentEnd(ours)
    said = agent.receive()
    if isinstance(said, TrainerReady):
        agent.accept(said)
        agent.command(TrainCommand(steps=STEPS, is_fresh=False), array(said.size))
        said = agent.receive()
    agent.close()
    trainer.join(END_SECONDS)
    assert not trainer.is_alive()
    assert not isinstance(said, TrainerReady)
    return said


def batches(num: int) -> list[Batch]:
    return [examples_of(seed).tensors for seed in range(num)]


def endless() -> Iterator[Batch]:
    while True:
        yield from batches(1)


@pytest.mark.variations
@pytest.mark.parametrize(
    "make_batches",
    [
        lambda: DataLoader(examples_of(1), BATCH, shuffle=True),
        lambda: DataLoader(examples_of(1), BATCH, num_workers=1),
        lambda: batches(2),
        endless,
    ],
)
def test_whatever_can_be_iterated_again_is_trained_on_again_and_again(
    make_batches: Callable[[], Iterable[Batch]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DataTask, "make_batches", make_batches, raising=False)
    report = train()
    assert isinstance(report, Trained), report
    assert report.steps == STEPS


def test_a_report_says_which_values_were_trained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DataTask, "make_batches", lambda: batches(1), raising=False)
    report = train()
    assert isinstance(report, Trained), report
    frozen, trained = WIDTH * (FEATURES + 1), WIDTH + 1
    assert report.covers == (frozen, frozen + trained)


def broken(error: Exception) -> Iterator[Batch]:
    yield from ()
    raise error


@pytest.mark.parametrize(
    ("make_batches", "text"),
    [
        (lambda: DataLoader(TensorDataset(torch.empty(0, 8)), BATCH), "no batch"),
        (lambda: DataLoader(examples_of(1), 2 * EXAMPLES, drop_last=True), "no batch"),
        (lambda: iter(()), "no batch"),
        (lambda: iter(batches(2)), "ended after 2 batches"),
        (lambda: broken(ValueError("log 17 is cut off")), "log 17 is cut off"),
        # What a pipe to the agent raises too.
        (lambda: broken(EOFError("no data left in log 17")), "no data left in log 17"),
    ],
)
def test_data_that_ends_or_breaks_is_told_with_its_cause_and_the_line_that_failed(
    make_batches: Callable[[], Iterable[Batch]], text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DataTask, "make_batches", make_batches, raising=False)
    failed = train()
    assert isinstance(failed, TrainFailed)
    assert text in failed.message
    assert failed.traceback.startswith("Traceback")
    assert failed.traceback.rstrip().endswith(failed.message.partition(" (")[0])
    assert ("test_trainer.py:" in failed.message) == ("log 17" in text)


def test_a_task_that_counts_no_examples_is_told_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DataTask, "make_batches", endless, raising=False)
    monkeypatch.setattr(DataTask, "count", 0)
    failed = train()
    assert isinstance(failed, TrainFailed)
    assert failed.message.startswith("examples() returned 0")


def test_a_loss_that_is_not_finite_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    features, targets = examples_of(1).tensors
    monkeypatch.setattr(
        DataTask, "make_batches", lambda: [(features, targets * torch.nan)], raising=False
    )
    failed = train()
    assert isinstance(failed, TrainFailed)
    assert "the loss is nan" in failed.message
