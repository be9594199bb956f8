"""A trainer over a car's life: its data changes, and its power goes."""

import multiprocessing
from contextlib import contextmanager

import pytest
import torch
from torch import nn

from hetertrain import Node, Task
from hetertrain._task import write_tensors
from hetertrain_core.codec.payload import array
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_core.transport.pipes.pipe import AgentEnd, DataChanged
from hetertrain_vehicle.trainer import trainer_state
from hetertrain_vehicle.trainer.data import data_watch
from hetertrain_vehicle.trainer.process.trainer_loop import serve
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.waiting import wait_until


class Line(Task):
    """Fits slope * x + 5; each line of its file is an example, and has the slope."""

    local = ("bias",)
    slopes = None

    def model(self, _node):
        return nn.Linear(1, 1)

    def train_batches(self, node):
        self.slopes = self.slopes or (node.data_directory / "slopes").read_text().split()
        return [float(slope) for slope in self.slopes]

    def examples(self, _node):
        return len(self.slopes)

    def loss(self, model, slope):
        x = torch.tensor([[-1.0], [1.0]])
        return (model(x) - slope * x - 5).square().mean()

    def evaluate(self, model, node):
        return {"bias": model.bias.item(), "start": node.start}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.25)


def serve_impatiently(pipe, folder):
    data_watch.SCAN_SECONDS = data_watch.RELOAD_SECONDS = trainer_state.SAVE_SECONDS = 0
    data_watch.TIME_SHARE = trainer_state.SAVE_BYTES_PER_SECOND = float("inf")
    serve(pipe, f"{__name__}:Line", Node(id="car", data_directory=folder / "data"), folder=folder)


@contextmanager
def trip(folder):
    """Run a trainer until the power goes; give a function that orders steps or an evaluation."""
    ours, theirs = multiprocessing.Pipe()
    context = multiprocessing.get_context("spawn")
    process = context.Process(target=serve_impatiently, args=(theirs, folder))
    process.start()
    theirs.close()
    agent, vector = AgentEnd(ours), array(1)

    def order(steps):
        command = TrainCommand(steps=steps, is_fresh=False, measures=not steps, has_start=not steps)
        agent.command(command, vector)
        while isinstance(said := agent.receive(), DataChanged):
            pass
        return said, float(vector[0])

    try:
        agent.accept(agent.receive())
        yield order
    finally:
        process.kill()
        process.join()


@pytest.mark.slow
def test_a_trainer_follows_its_data_and_keeps_its_personal_layer_through_a_kill(tmp_path):
    (tmp_path / "data").mkdir()
    file = tmp_path / "data" / "slopes"
    file.write_text("2\n" * 5)
    with trip(tmp_path) as order:
        assert order(30)[1] == pytest.approx(2)
        wait_until((tmp_path / trainer_state.PERSONAL).exists, "the personal layer on the disk")
        file.write_text("-3\n" * 40)
        report, slope = order(1)
        assert (report.examples, slope) == (40, pytest.approx(-0.5))  # Half of the way.
    with trip(tmp_path) as order:
        assert order(0)[0].metrics == {"bias": pytest.approx(5), "start": 2}
        file.unlink()
        assert order(1)[0].error == "FileNotFoundError"


def test_personal_tensors_that_diverged_or_were_damaged_are_not_loaded(tmp_path):
    def restarted():
        state, model = trainer_state.TrainerState(tmp_path), nn.Linear(1, 1)
        write_tensors(model, state.load_personal(Line(), model))
        return state, model

    state, model = restarted()
    for value in (5.0, float("nan")):
        model.bias.data.fill_(value)
        state.save_personal(lambda: {"bias": model.bias.detach().numpy()}, is_last=True)
    assert restarted()[1].bias == 5
    file = tmp_path / trainer_state.PERSONAL
    file.write_bytes(file.read_bytes().replace(b"\0\0\xa0\x40", b"\0\0\xa0\x41"))
    assert abs(restarted()[1].bias) <= 1


@pytest.mark.parametrize(
    "wrap", [list, lambda rows: torch.utils.data.DataLoader(rows, shuffle=True)]
)
def test_the_order_of_batches_differs_by_vehicle_and_start_and_the_split_does_not(wrap):
    class Split(Line):
        def train_batches(self, _node):
            self.rows = torch.randperm(1000)[:800].tolist()
            return wrap(self.rows)

    lives = (("a", 1), ("a", 2), ("b", 1), ("a", 1))
    trainers = [Trainer(Split(), Node(id=node, start=start)) for node, start in lives[:3]]
    assert trainers[0].task.rows == trainers[1].task.rows
    losses = [Trainer(Split(), Node(id=node, start=start)).step() for node, start in lives]
    assert len(set(losses)) == 3
    assert losses[0] == losses[3]
