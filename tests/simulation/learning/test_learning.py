"""Honest fleets that train for real: none of their work is refused or lost, and they learn."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
import torch
from torch import nn

from hetertrain._task import Node, Task, build_model, layout_of, read_tensors, write_tensors
from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_core.aggregation.gate import Gate
from hetertrain_core.learning.policy import SYNC_PRESETS, WeightPolicy
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.protocol.events import Tick
from hetertrain_core.protocol.messages import Update, UpdateOutcome
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.digits import SmallDigitsTask
from hetertrain_lab.driving import Batch
from hetertrain_lab.sim.learning.trainers import SimulatedTrainer
from hetertrain_lab.sim.network import Clock
from hetertrain_vehicle.trainer.trainer import Trainer
from hetertrain_vehicle.worker.worker import Event, Ready, Worker
from tests.support.builders import seen

HOURLY = replace(SYNC_PRESETS["sap"], sync_seconds=3600.0)
LATENCY_SECONDS = 0.01
FAST, MIXED = (200.0, 200.0), (1.0, 6.0, 35.0, 200.0)
"""Each vehicle's steps per second."""


class Momentum(SmallDigitsTask):
    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)


class AdamW(SmallDigitsTask):
    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr=1e-3)


class HalfPrecision(Momentum):
    def model(self, node: Node | None) -> nn.Module:
        return super().model(node).half()

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        pixels, labels = batch
        return nn.functional.cross_entropy(model(pixels.half()).float(), labels)


class Vehicle:
    """A worker and its trainer."""

    def __init__(self, fleet: Fleet, node: Node, steps_per_second: float) -> None:
        self.fleet = fleet
        trainer = Trainer(fleet.task, node)
        self.worker = Worker(
            node.id,
            HOURLY,
            TIERS["t3"],
            examples=fleet.task.examples(node),
            layout=trainer.layout.digest,
            next_seq=1,
        )
        self.trainer = SimulatedTrainer(
            fleet.clock,
            trainer,
            step_seconds=1 / steps_per_second,
            jitter=0.1,
            rng=random.Random(node.id),
            on_trained=self.take,
            on_steps=lambda _steps: None,
        )

    def take(self, event: Event) -> None:
        ready = self.worker.handle(event, self.fleet.clock.now)
        if ready.interrupt:
            self.trainer.interrupt()
        if ready.publish is not None:
            self.fleet.send(ready.publish)
        if ready.train is not None:
            self.trainer.command(ready.train, self.worker.local.vector)


class Fleet:
    """Vehicles and their aggregator in virtual time, with links that lose nothing."""

    def __init__(self, task: Task, steps_per_second: tuple[float, ...]) -> None:
        self.task, self.model = task, build_model(task, None)
        self.layout = layout_of(task, self.model)
        self.clock = Clock(now=1000.0)  # A machine's clock does not begin at 0 with the job.
        gate = Gate(self.layout.digest, self.layout.size, 0, HOURLY.max_lag)
        initial = Checkpoint(0, *self.layout.flatten(read_tensors(self.model)))
        self.cloud = Aggregator(
            gate=gate, policy=HOURLY, weights=WeightPolicy(), checkpoint=initial
        )
        self.sent: set[tuple[str, int]] = set()
        self.on_the_way: set[tuple[str, int]] = set()
        self.counted: dict[tuple[str, int], float] = {}
        """By update, what it counted for in its version."""
        self.outcomes: set[UpdateOutcome] = set()
        self.vehicles: dict[str, Vehicle] = {}
        for index, speed in enumerate(steps_per_second):
            labels = {"index": str(index), "of": str(len(steps_per_second))}
            node = Node(id=f"vehicle-{index}", labels=labels)
            self.vehicles[node.id] = Vehicle(self, node, speed)
            self.cloud.handle(seen(node.id), self.clock.now)
        self.announce()

    def announce(self) -> None:
        model = self.cloud.model()
        for vehicle in self.vehicles.values():
            self.clock.at(self.clock.now + LATENCY_SECONDS, lambda v=vehicle: v.take(model))

    def send(self, update: Update) -> None:
        self.sent.add((update.node, update.seq))
        self.on_the_way.add((update.node, update.seq))
        self.clock.at(self.clock.now + LATENCY_SECONDS, lambda: self.arrive(update))

    def arrive(self, update: Update) -> None:
        self.on_the_way.remove((update.node, update.seq))
        ready = self.cloud.handle(update, self.clock.now)
        self.apply(ready)
        self.outcomes.add(ready.verdict.outcome)
        self.vehicles[update.node].take(ready.receipt)
        self.vehicles[update.node].take(ready.verdict)

    def apply(self, ready: Ready) -> None:
        if ready.new_version is not None:
            keys = [(item.node, item.seq) for item in ready.new_version.contributions]
            self.counted |= zip(keys, ready.new_version.weights, strict=True)
            self.announce()
        if ready.wake_at is not None:
            self.clock.at(ready.wake_at, self.tick)

    def tick(self) -> None:
        self.apply(self.cloud.handle(Tick(), self.clock.now))

    def run(self, seconds: float) -> None:
        until = self.clock.now + seconds
        while self.clock.step(until):
            pass

    def accuracy(self) -> float:
        checkpoint = self.cloud.checkpoint
        write_tensors(self.model, self.layout.unflatten(checkpoint.vector, checkpoint.integers))
        return self.task.evaluate(self.model.float(), None)["accuracy"]


@pytest.mark.parametrize(
    ("task", "speeds"),
    [
        (Momentum, MIXED),
        pytest.param(AdamW, MIXED, marks=pytest.mark.slow),
        pytest.param(HalfPrecision, MIXED, marks=pytest.mark.slow),
        pytest.param(Momentum, FAST, marks=pytest.mark.slow),
        pytest.param(AdamW, FAST, marks=pytest.mark.soak),
        pytest.param(HalfPrecision, FAST, marks=pytest.mark.soak),
    ],
)
def test_no_honest_work_is_refused_or_lost_and_the_model_learns(
    task: type[Task], speeds: tuple[float, ...]
) -> None:
    """Whatever the optimiser, with 1 to 200 steps an update and no synchronisation to help."""
    fleet = Fleet(task(), speeds)
    before = fleet.accuracy()
    fleet.run(seconds=5.0)
    assert fleet.outcomes == {UpdateOutcome.MERGED}
    waiting = fleet.cloud.open.contributions.keys()
    assert fleet.counted.keys() | waiting | fleet.on_the_way == fleet.sent
    assert min(fleet.counted.values()) > 0
    assert fleet.accuracy() > before + 0.4
