"""The pooled baseline: one model that trains on all vehicles' data, as if it had been collected.

It has the task's own optimiser and batch size, and batches that mix the vehicles as far as the task
allows. The average of its recent models takes the place of a decaying learning rate, as in a job.
"""

import random
from collections.abc import Iterator
from itertools import accumulate
from math import ceil
from typing import Any

import torch

from hetertrain._task import COMPILED, Batch
from hetertrain_core.learning.layout import matches
from hetertrain_core.protocol.description import differing
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.baselines.choice import Chooser
from hetertrain_lab.sim.learning.fleet_task import FleetTask, copy_personal
from hetertrain_lab.sim.learning.gpu_trainer import make_room
from hetertrain_lab.sim.learning.pooling import PooledData, feed, pool_data
from hetertrain_vehicle.trainer.trainer import Trainer

AVERAGED_EVERY_STEPS = 5
"""Closer models are too alike to improve the average, and each costs a copy."""
VERSIONS = 100
"""A task's schedule may follow the fleet's version, so steps are divided into this many."""


def candidate_steps(steps: int, count: int) -> set[int]:
    """Return up to ``count`` steps after which to evaluate, with the last of a run among them. They
    lie closer together at the start, because a small data set is overfitted early in a long run.
    """
    return {ceil(steps * (number / count) ** 2) for number in range(1, count + 1)}


def pooled_trainer(
    fleet: FleetTask, vehicles: list[Trainer], seed: int, *, mixes: bool = True
) -> tuple[Trainer, str]:
    """Build the trainer of the pooled model. It uses up the batches of ``vehicles``, and has their
    learning rate. Unless it ``mixes``, each batch is one vehicle's.

    Returns:
        The trainer, and why the task does not allow mixed batches, or "".
    """
    if len(vehicles) == 1:
        return vehicles[0], ""
    pool = pool_data(fleet, vehicles, seed) if mixes else PooledData(None)
    kind = RelayedTrainer if any(each.has_own_shapes for each in vehicles) else PooledTrainer
    return kind(fleet, vehicles, seed, pool.batches, vehicles[0].learning_rate), pool.obstacle


class Training:
    """One trainer's way from the initial model, whose models go to a ``Chooser``."""

    def __init__(
        self,
        fleet: FleetTask,
        trainer: Trainer,
        chooser: Chooser,
        steps: int,
        versions: int = VERSIONS,
    ) -> None:
        """The task sees the planned number of ``steps`` as so many ``versions`` of a fleet."""
        self._trainer, self._chooser = trainer, chooser
        self._steps, self._versions = steps, versions
        self.done = 0
        trainer.load(fleet.initial.vector, fleet.initial.integers)

    def step(self) -> None:
        """Make one step.

        Raises:
            TrainError: the loss is not finite.
        """
        self._trainer.step()
        self.done += 1
        self._trainer.version = self.done * self._versions // self._steps
        if not self.done % AVERAGED_EVERY_STEPS:
            self._add()

    def evaluate(self) -> None:
        """Offer the average as a candidate, with the newest step in it."""
        if self.done % AVERAGED_EVERY_STEPS:
            self._add()
        self._chooser.evaluate()

    def _add(self) -> None:
        self._chooser.add(Checkpoint(self.done, *self._trainer.vector()))


class PooledTrainer(Trainer):
    """One model and optimiser, on the ``pooled`` batches. Without them, each step draws a vehicle
    in proportion to its examples, and uses that vehicle's batches, loss, personal tensors and their
    optimiser state.
    """

    def __init__(
        self,
        fleet: FleetTask,
        vehicles: list[Trainer],
        seed: int,
        pooled: Iterator[Batch] | None = None,
        learning_rate: float | None = None,
    ) -> None:
        typical = min(vehicles, key=lambda each: len(differing(each.frozen, each.job_frozen)))
        super().__init__(
            fleet.new_task(), typical.node, learning_rate=learning_rate, model_seed=fleet.seed
        )
        self._vehicles, self._bounds = vehicles, list(accumulate(map(fleet.examples, vehicles)))
        self._rng = random.Random(seed)  # noqa: S311  # replayed, not secret
        self._done, self._is_pooled = 0, pooled is not None
        if pooled is not None:
            feed(self, pooled)
        named = self.model.named_parameters()
        personal = [p for n, p in named if matches(n.replace(COMPILED, ""), self.task.local)]
        self._states: dict[str, dict[torch.Tensor, Any]] = {
            each.node.id: {parameter: {} for parameter in personal} for each in vehicles
        }

    def step(self) -> float:
        """Make one step, and return its loss."""
        (vehicle,) = self._rng.choices(self._vehicles, cum_weights=self._bounds)
        # A schedule advances as on a vehicle of average speed.
        self.num_steps = self._done // len(self._vehicles)
        self._done += 1
        before, loss = self.progress, super().step() if self._is_pooled else self._step_on(vehicle)
        if self._done % len(self._vehicles):
            self.progress = before
        return loss

    def _step_on(self, vehicle: Trainer) -> float:
        make_room(vehicle)
        self._batches = vehicle._batches
        self.task.loss = vehicle.task.loss  # type: ignore[method-assign]  # it may read its vehicle's state
        if states := self._states[vehicle.node.id]:
            self._optimizer.state.update(states)
        copy_personal(vehicle, self)
        loss = super().step()
        copy_personal(self, vehicle)
        return loss


class RelayedTrainer(PooledTrainer):
    """For ``local`` tensors that fit only their own vehicle's model: the shared tensors and their
    optimiser state go to that model for a step.
    """

    def _step_on(self, vehicle: Trainer) -> float:
        make_room(vehicle)
        named = zip(self.model.named_parameters(), vehicle.model.parameters(), strict=True)
        lent: dict[torch.Tensor, object] = {
            theirs: self._optimizer.state[ours]
            for (name, ours), theirs in named
            if not matches(name.replace(COMPILED, ""), self.task.local)
        }
        vehicle._optimizer.state.update(lent)
        vehicle.num_steps, vehicle.progress = self.num_steps, self.progress
        vehicle.load(*self.vector())
        loss = vehicle.step()
        for theirs in lent:  # Else the state would leave the GPU when this vehicle does.
            vehicle._optimizer.state.pop(theirs, None)
        self.load(*vehicle.vector())
        self.progress = vehicle.progress
        return loss
