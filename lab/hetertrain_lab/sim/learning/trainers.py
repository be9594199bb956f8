"""Training in virtual time: it takes the time that a scenario says, and its result comes from real
gradients or from a synthetic objective.
"""

import math
import random
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch

from hetertrain._task import Node, Task
from hetertrain_core.aggregation.bound import Start
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.codec.payload import Memory
from hetertrain_core.evaluation.evaluation import Result, summarise
from hetertrain_core.learning.layout import WHOLE, Array, Integers, ParameterLayout, Range, Vector
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.sim.garage import Garage
from hetertrain_lab.sim.learning.arrival import GrowingFolder, with_share
from hetertrain_lab.sim.learning.fleet_task import FleetTask, attributed_to, copy_personal
from hetertrain_lab.sim.learning.gpu_trainer import make_room
from hetertrain_lab.sim.learning.parked_trainer import ParkedTrainer
from hetertrain_lab.sim.learning.step_log import StepLog
from hetertrain_lab.sim.network import Clock
from hetertrain_lab.sim.scenario import Learning, is_attacker
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.optimizer.schedules import TrainingProgress
from hetertrain_vehicle.trainer.trainer import Trainer

SYNTHETIC_EXAMPLES = 100
STARTS_APART = 1000
"""Vehicles that repeat the same data count their starts so far apart, to shuffle it differently."""
HALTED_SECONDS = 0.5
"""A halted trainer answers an order after a step's time, and no sooner than this."""


class SyntheticLearner:
    """Goes a part of the way to an optimum of its own at each step, with noise."""

    def __init__(self, size: int, seed: int, covers: Range = WHOLE) -> None:
        """``covers``: the values that it trains."""
        self.covers = covers
        self._rng = np.random.default_rng(seed)
        self._optimum = self._rng.random(size, np.float32)
        self._local = np.zeros(size, np.float32)
        self._anchor, self._mu = np.empty(0, np.float32), 0.0

    def aim(self, seed: int, drifted: float) -> None:
        """Put the optimum a share of the way between two points that depend on ``seed`` alone."""
        first, last = np.random.default_rng(seed).random((2, self._local.size), np.float32)
        self._optimum = first + np.float32(drifted) * (last - first)

    def load(self, vector: Vector, integers: Integers) -> None:
        """Go on from another model."""
        del integers
        self._local = vector.copy()

    def train(self, command: TrainCommand, vector: Vector, anchor: Vector | None) -> Trained:
        """Stand in for ``carry_out_command``, without a task, an optimiser or a loss."""
        if command.has_start:
            self.load(vector, np.asarray(command.integers, np.int64))
        if anchor is not None:
            self._anchor, self._mu = anchor, command.proximal_mu
        for _ in range(command.steps):
            self.step()
        vector[:] = self.vector()[0]
        return Trained(steps=command.steps, seconds=0.0, covers=self.covers)

    def evaluate(self, _command: TrainCommand, vector: Vector) -> Trained:
        """Report a candidate's squared distance from this node's optimum."""
        error = float(np.mean((vector - self._optimum) ** 2))
        return Trained(steps=0, seconds=0.0, metrics={"mse": error})

    def step(self) -> float:
        """Move."""
        noise = self._rng.random(self._local.size, np.float32) - np.float32(0.5)
        trained = slice(*self.covers)
        way = (self._optimum + noise - self._local)[trained]
        if self._mu:
            way += self._mu * (self._anchor - self._local)[trained]
        self._local[trained] += np.float32(0.05) * way
        return 0.0

    def vector(self) -> tuple[Vector, Integers]:
        """Copy the local vector."""
        return self._local.copy(), np.empty(0, np.int64)


class Attacker:
    """Learns honestly, and tells the fleet that it learnt many times as much, or the opposite."""

    def __init__(self, learner: Trainer | SyntheticLearner, factor: float) -> None:
        """Spoil what ``learner`` learns."""
        self.honest, self._factor = learner, np.float32(factor)
        self._learnt, _ = learner.vector()
        self._told = self._learnt.copy()

    def load(self, vector: Vector, integers: Integers, version: Vector | None = None) -> None:
        """Go on from another model. What it has on top of the fleet's ``version`` is spoilt work:
        training on from there would ruin the attacker itself.
        """
        honest = vector
        if version is not None and self._factor:
            honest = version + (vector - version) / self._factor
        self.honest.load(honest, integers)
        self._learnt, self._told = honest.copy(), vector.copy()

    def evaluate(self, command: TrainCommand, vector: Vector) -> Trained:
        """Evaluate honestly."""
        return self.honest.evaluate(command, vector)

    def vector(self) -> tuple[Vector, Integers]:
        """Return the spoilt model."""
        learnt, integers = self.honest.vector()
        self._told += self._factor * (learnt - self._learnt)
        self._learnt = learnt
        return self._told.copy(), integers


Learner = Trainer | SyntheticLearner | Attacker


@dataclass(frozen=True, slots=True)
class _Held:
    """The data of a vehicle with a schedule, on its present trip."""

    node: Node
    share: float
    examples: int


class Lesson:
    """What a simulated fleet learns: a task, or a synthetic objective."""

    def __init__(
        self, learning: Learning, num_vehicles: int, seed: int, folder: Path | None = None
    ) -> None:
        """Lay out the model, and make version 0. ``folder`` takes tables that grow."""
        self._learning, self._seed = learning, seed
        self._nodes = learning.nodes(num_vehicles, seed)
        if not learning.measures_on_nodes:
            self._nodes = tuple(
                replace(node, seed=self._seed_of(i, 1)) for i, node in enumerate(self._nodes)
            )
        self._folder = folder
        self._held: dict[int, _Held] = {}
        self._growing: dict[int, GrowingFolder] = {}
        self._trainers: dict[int, Trainer] = {}
        self._parked: dict[int, ParkedTrainer] = {}
        self._judges: dict[int, Trainer | None] = {}
        """None: it was built, and dropped."""
        self.garage: Garage | None = None
        """With one, only vehicles that run keep a model."""
        self._fleet: FleetTask | None = None
        self.task: Task | None = None
        if learning.task is None:
            tensors: Mapping[str, Array] = {"x": np.zeros(learning.parameters, np.float32)}
            self.layout = ParameterLayout.of(tensors, {"x"})
            self.initial = Checkpoint(0, *self.layout.flatten(tensors))
        else:
            torch.set_num_threads(1)
            model_seed = seed if learning.model_seed is None else learning.model_seed
            self._fleet = fleet = FleetTask(
                learning.task,
                learning.task_parameters,
                model_seed,
                learning.names,
                learning.initial_model,
                device=learning.device,
            )
            self.task, self.layout, self.initial = fleet.task, fleet.layout, fleet.initial
            if learning.arrives and learning.data_directory is None:
                self._check_arrival(fleet)

    @property
    def start(self) -> Start:
        """Whether version 0 has trained weights."""
        return Start.RANDOM if self._fleet is None else self._fleet.start

    @property
    def model_bytes(self) -> int:
        """The size of a vehicle's model."""
        return max(self.initial.vector.nbytes, self._fleet.model_bytes if self._fleet else 0)

    def log_steps(self) -> StepLog:
        """Record the steps of all vehicles from now on, and return that log."""
        assert self._fleet is not None, "only a task has a loss"
        self._fleet.log = StepLog()
        return self._fleet.log

    def _check_arrival(self, fleet: FleetTask) -> None:
        if all(fleet.count(with_share(n, 0.5, 0.0)) == fleet.count(n) for n in self._nodes):
            raise SettingsError(
                "learning.arrives needs a data_directory with tables, or a task whose examples "
                "follow the label 'arrived'"
            )

    def reveal(self, index: int, share: float) -> None:
        """Give a vehicle its data for the trip that completes ``share`` of its trips."""
        learning, node = self._learning, self._nodes[index]
        if not learning.arrives:
            if index in self._held:
                return
            share = 1.0
        if self._fleet is None:
            self._held[index] = _Held(node, share, math.ceil(share * SYNTHETIC_EXAMPLES))
            return
        if learning.arrives and node.data_directory is None:
            node = with_share(node, share, learning.drift)
        elif learning.arrives:
            assert self._folder is not None, "tables grow in a folder"
            if index not in self._growing:
                self._growing[index] = GrowingFolder(
                    self._fleet, node, self._folder / node.id, whole_files=learning.whole_files
                )
            node = self._growing[index].reveal(share)
        self._held[index] = _Held(node, share, self._fleet.count(node))

    def relabel(self, index: int, labels: Mapping[str, str]) -> None:
        """Give a vehicle other labels for the trip that begins; its task finds its data by them."""
        assert self._fleet is not None, "only a task reads labels"
        node = replace(self._nodes[index], labels={**self._nodes[index].labels, **labels})
        self._held[index] = _Held(node, 1.0, self._fleet.count(node))

    def learner(self, index: int, life: int) -> Learner:
        """Build what a vehicle trains in one of its lives."""
        learner = self._honest_learner(index, life)
        if is_attacker(index, self._learning.attackers):
            return Attacker(learner, self._learning.attack_factor)
        return learner

    def _honest_learner(self, index: int, life: int) -> Trainer | SyntheticLearner:
        if self._fleet is None:
            # Some train a part only, as weak vehicles may.
            covers = (self.layout.size // 2, self.layout.size) if index % 3 == 1 else WHOLE
            learner = SyntheticLearner(self.layout.size, self._seed_of(index, life), covers)
            if (held := self._held.get(index)) is not None:
                learner.aim(self._seed_of(index, 0), self._learning.drift * held.share)
            return learner
        if life > 1:
            self.park(index)
            if (earlier := self._parked.pop(index, None)) is not None:
                earlier.hand_to(self._trainer(index, life))
        return self._trainer(index, life)

    def park(self, index: int) -> None:
        """Drop a vehicle's trainer, apart from what its next life goes on with."""
        if index in self._trainers:
            self._parked[index] = ParkedTrainer(self._trainers.pop(index))

    def progress(self) -> list[TrainingProgress]:
        """Return the training progress of each vehicle that has had a trainer."""
        found = []
        for trainer in self._trainers.values():
            make_room(trainer)
            found.append(trainer.progress)
        return found + [each.progress for each in self._parked.values()]

    def progress_of(self, node: str) -> TrainingProgress | None:
        """Return the training progress of a vehicle, or None if it has had no trainer."""
        found: list[Trainer | ParkedTrainer] = [*self._trainers.values(), *self._parked.values()]
        return next((each.progress for each in found if each.node.id == node), None)

    def _seed_of(self, index: int, life: int) -> int:
        return (self._seed * 1000 + index) * 1000 + life

    def _trainer(self, index: int, life: int = 1) -> Trainer:
        """Return a vehicle's current trainer; version 0 is evaluated before the vehicle starts."""
        assert self._fleet is not None, "only a task has trainers"
        if index in self._parked:  # It has only evaluated so far.
            self._trainers[index] = self._unpark(self._parked.pop(index))
        elif index not in self._trainers:
            node = self._held[index].node if index in self._held else self._nodes[index]
            # The seed may decide a held-out split, so only the start differs between lives.
            repeats = index >= (self._learning.sample or len(self._nodes))
            node = replace(node, start=(life if life > 1 else 0) + STARTS_APART * index * repeats)
            self._trainers[index] = self._fleet.trainer(node, self._learning.learning_rate)
        return self._trainers[index]

    def _unpark(self, parked: ParkedTrainer) -> Trainer:
        assert self._fleet is not None, "only a task has trainers"
        trainer = self._fleet.trainer_again(parked.node, self._learning.learning_rate)
        trainer.examples = parked.examples
        if parked.has_trained:
            parked.hand_to(trainer)
        return trainer

    def _judge(self, index: int) -> Trainer:
        """Return a vehicle with all of its data, so that each day is measured on the same."""
        assert self._fleet is not None, "only a task has trainers"
        parked = self._parked.get(index)
        if not self._learning.arrives:
            return self._trainer(index) if parked is None else self._unpark(parked)
        build = self._fleet.trainer_again if index in self._judges else self._fleet.trainer
        judge = self._judges.get(index) or build(self._nodes[index])
        self._judges[index] = None if self.garage else judge
        if index in self._trainers:
            copy_personal(self._trainers[index], judge)
        elif parked is not None and judge.task.local:
            copy_personal(self._unpark(parked), judge)
        return judge

    def _on_vehicle(self, checkpoint: Checkpoint, index: int) -> Result:
        assert self._fleet is not None, "only a task is evaluated"
        is_running = index in self._trainers
        result = self._fleet.on_vehicle(checkpoint, self._judge(index))
        if self.garage is not None and not is_running:
            self.park(index)
            self.garage.count_dropped()
        return result

    def in_cloud(self, checkpoint: Checkpoint) -> Result:
        """Evaluate a version on the cloud's held-out data."""
        assert self._fleet is not None, "only a task is evaluated"
        return self._fleet.in_cloud(checkpoint)

    def examples(self, index: int) -> int:
        """Count the examples that a vehicle holds."""
        if index in self._held:
            return self._held[index].examples
        if self._fleet is None:
            return SYNTHETIC_EXAMPLES
        return self._fleet.examples(self._trainer(index))

    def results(self, checkpoint: Checkpoint, only: Collection[str] = ()) -> list[Result]:
        """Evaluate a version in the cloud, or on the vehicles: all, or ``only`` those with these
        ids. The list is empty if there is no task.
        """
        if self._fleet is None:
            return []
        if not self._learning.measures_on_nodes:
            return [self.in_cloud(checkpoint)]
        return [
            self._on_vehicle(checkpoint, index)
            for index, node in enumerate(self._nodes[: self._learning.sample])
            if node.id not in self._learning.left_out and (not only or node.id in only)
        ]

    def measure(self, checkpoint: Checkpoint) -> dict[str, float]:
        """Return a version's finite metrics."""
        return summarise(self.results(checkpoint)).metrics


@dataclass(slots=True)
class SimulatedTrainer:
    """Trains in virtual time: the work is done at once when its time is over."""

    clock: Clock
    learner: Learner | Callable[[], Learner]
    """Or what builds it for the first order."""
    step_seconds: float
    jitter: float
    rng: random.Random
    on_trained: Callable[[Trained], None]
    on_steps: Callable[[int], None]
    name: str = "a vehicle"
    """What errors call it."""
    version: Callable[[], Vector | None] = lambda: None
    """Returns the fleet's version that the vehicle holds."""
    description: Callable[[], ModelDescription | None] = lambda: None
    """Returns the job's, once the vehicle has it."""
    initial: Vector | None = None
    """The task's initial weights; None: there is no task."""
    recipe: Recipe = RECIPE
    _version: Vector | None = None
    _command: TrainCommand | None = None
    _vector: Memory | None = None
    _began_at: float = 0.0
    _each: float = 0.0
    _generation: int = 0
    _is_halted: bool = False

    def halt(self) -> None:
        """Finish the present step, and answer later orders without any."""
        self.interrupt()
        self._is_halted = True

    def command(self, command: TrainCommand, vector: Memory) -> None:
        """Begin to train."""
        self._command, self._vector, self._version = command, vector, self.version()
        self._began_at = self.clock.now
        self._each = self.step_seconds * (1 + self.jitter * (2 * self.rng.random() - 1))
        self._finish_after(command.steps)

    def interrupt(self) -> None:
        """Stop at the next step boundary."""
        if self._command is not None and not self._is_halted:
            begun = int((self.clock.now - self._began_at) / self._each) + 1
            self._finish_after(min(begun, self._command.steps))

    def rest(self) -> None:
        """Stop; virtual steps cannot be stopped in their middle."""
        self.interrupt()

    def resume(self) -> None:
        """Go on with the next order."""

    def stop(self) -> None:
        """Die with the process."""
        self._command = None
        self._generation += 1

    def release(self, learner: Callable[[], Learner]) -> None:
        """Let go of all models, once stopped; ``learner`` would build another."""
        self.learner, self._vector, self._version = learner, None, None
        self.version = self.description = lambda: None

    def _finish_after(self, steps: int) -> None:
        self._generation += 1
        generation = self._generation
        at = self._began_at + steps * self._each
        if self._is_halted:
            steps, at = 0, self._began_at + max(HALTED_SECONDS, self._each)
        self.clock.at(at, lambda: self._finish(steps, generation))

    def _finish(self, steps: int, generation: int) -> None:
        command, local = self._command, self._vector
        if generation != self._generation or command is None or local is None:
            return
        self._command = None
        if command.builds:
            if self.initial is not None:
                local[:] = self.initial
            self.on_trained(Trained(steps=0, seconds=0.0))
            return
        if callable(self.learner):
            self.learner = self.learner()
        honest = self.learner.honest if isinstance(self.learner, Attacker) else self.learner
        make_room(honest)
        if isinstance(honest, Trainer) and (job := self.description()) is not None:
            honest.asks_agreement = job.asks_agreement
        if command.measures:
            self.on_trained(self.learner.evaluate(command, local[:]))
            return
        vector = local[:]  # Usually a view, as a real trainer's shared memory is.
        with attributed_to(self.name):
            report = self._train(self.learner, replace(command, steps=steps), vector)
        self.on_steps(steps)
        local[:] = vector
        self.on_trained(replace(report, seconds=steps * self._each, cpu_seconds=0.0))

    def _train(self, learner: Learner, command: TrainCommand, vector: Vector) -> Trained:
        """Carry out an order as ``carry_out_command`` does, which replaces the model in
        ``vector``.
        """
        if isinstance(learner, Attacker):
            if command.has_start:
                learner.load(vector, np.asarray(command.integers, np.int64), self._version)
            rest = replace(command, has_start=False)
            report = SimulatedTrainer._train(self, learner.honest, rest, vector)
            vector[:], _ = learner.vector()
            return report
        anchor = np.frombuffer(command.anchor, np.float32).copy() if command.anchor else None
        if isinstance(learner, SyntheticLearner):
            return learner.train(command, vector, anchor)
        learner.moment.rules = self.recipe.second_moment
        learner.batch_norms.rules = self.recipe.batch_norm
        return carry_out_command(learner, command, vector, anchor, skips=False)
