"""A private job's vehicles whose data or rules get in the way of a turn."""

from __future__ import annotations

import multiprocessing
from dataclasses import replace

import pytest
import torch

from hetertrain._task import Node, Task
from hetertrain_core.protocol.private import PrivateState
from hetertrain_core.transport.pipes.pipe import AgentEnd, TrainFailed
from hetertrain_vehicle.private.reporter import ReporterStage
from hetertrain_vehicle.trainer.private_step import private_delta
from hetertrain_vehicle.trainer.process.trainer_loop import serve
from hetertrain_vehicle.trainer.process.trainer_supervisor import Said, TrainerSupervisor
from hetertrain_vehicle.trainer.trainer import Trainer
from tests.support.simulation.private_world import LAYOUT, SIZE, Car, World

NO_DATA = TrainFailed(error="task", message="no trips.csv", layout=LAYOUT.digest, size=SIZE)


class Trips(Task):
    """Its second record is not finite, and a node with the label ``empty`` has none."""

    def model(self, _node=None):
        return torch.nn.Linear(1, 1)

    def train_batches(self, node):
        if "empty" in node.labels:
            raise FileNotFoundError("trips.csv")
        return [torch.tensor([[value]]) for value in (1.0, torch.nan, 2.0)]

    def examples(self, _node):
        return 3

    def loss(self, model, batch):
        return model(batch).square().mean()

    def evaluate(self, _model, _node):
        return {}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1)


class Silent:
    """A source of trainers that say nothing by themselves."""

    patience_seconds = load_seconds = float("inf")

    def start(self):
        ours, self.theirs = multiprocessing.Pipe()
        return ours


def fail_to_load(car: Car, failed: TrainFailed) -> None:
    car.is_loaded = True
    car.world.until(lambda: not car.driver.rests)
    source = Silent()
    supervisor = TrainerSupervisor(source, lambda _said: None, car.driver._log)
    supervisor.driver = car.driver
    supervisor.tick(car.world.now)
    source.theirs.close()
    supervisor.take(Said(1, failed), car.world.now)


def test_a_trainer_without_data_still_names_its_model():
    ours, theirs = multiprocessing.Pipe()
    serve(theirs, f"{__name__}:Trips", Node(id="car", labels={"empty": "yes"}))
    failed, layout = AgentEnd(ours).receive(), Trainer(Trips(), Node(id="car")).layout
    assert (failed.error, failed.layout, failed.size) == ("FileNotFoundError", layout.digest, 2)


@pytest.mark.parametrize("had_data", [False, True])
def test_a_vehicle_whose_data_do_not_load_reports_zeros_like_any_other(tmp_path, had_data):
    world = World(tmp_path, epsilon=4).start()
    (car,) = world.online(1)
    if had_data:
        world.until(lambda: car.spent == 1)
        car.driver.trainer_failed("there is no data any more", world.now)
    fail_to_load(car, NO_DATA)
    world.online(3)
    world.finish()
    assert (car.spent, len(car.orders)) == (3, had_data)
    assert not any(s.failure or s.doing == "train_failed" for s in car.link.messages(PrivateState))


def test_a_vehicle_that_cannot_build_the_model_says_so_and_spends_nothing(tmp_path):
    world = World(tmp_path, epsilon=4).start()
    (car,) = world.online(1)
    fail_to_load(car, replace(NO_DATA, layout="", size=0))
    world.run(10)
    assert (car.spent, car.link.messages(PrivateState)[-1].doing) == (0, "train_failed")


def test_a_loss_that_is_not_finite_does_not_shorten_a_turn():
    trainer = Trainer(Trips(), Node(id="car"))
    delta, failure = private_delta(trainer, *trainer.vector(), steps=6, learning_rate=0.1)
    assert (trainer.num_steps, delta.any()) == (6, False)
    assert "the loss is nan" in str(failure)


def test_a_vehicle_takes_its_place_again_after_a_pause_that_the_cloud_has_missed(tmp_path):
    world = World(tmp_path, epsilon=4).start()
    (car,) = world.online(1)
    car.is_slow = True
    world.until(lambda: car.driver.machine.stage is ReporterStage.TRAINING)
    car.driver.permit("Vehicle.Speed < 1", world.now)
    car.driver.permit("", world.now)
    car.links[0]._up.clear()
    car.is_slow = False
    world.run(30)
    assert car.spent == 1
