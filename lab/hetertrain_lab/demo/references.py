"""What a fleet's result is held against: each vehicle alone, and one model on all data pooled.

Both train on the full speed of this machine, so that they are not held back by it. Their models
are averaged, evaluated and selected as a job's versions are.
"""

from __future__ import annotations

import itertools
import multiprocessing
import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, wait
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch
from rich.console import Console

from hetertrain.core.aggregation.update import Checkpoint
from hetertrain.core.description import differing
from hetertrain.core.layout import matches
from hetertrain.core.results.evaluation import Headline, Result, summarise
from hetertrain.errors import TrainError
from hetertrain.task import COMPILED, Batch, Node, read_tensors, write_tensors
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_lab.demo.baseline_workers import count_step, take_workers
from hetertrain_lab.reports.report import ALONE_OWN, POOLED, Report, evaluation_warnings
from hetertrain_lab.sim.fleet_task import FleetTask, Selection, attributed_to, copy_personal
from hetertrain_lab.sim.pooling import Pool, feed, pool_data
from hetertrain_vehicle.training.trainer import Trainer

POLL_SECONDS = 0.5
GROUPS = 2
"""Lone vehicles train in this many groups, each of which loads all vehicles' data once."""


@dataclass(frozen=True, slots=True)
class Reference:
    """The best and the last model of one training run."""

    results: list[Result]
    """The best model's, on all held-out data."""
    last: list[Result]
    """The last model's, which that data has not chosen."""
    stopped: str
    """Why it made fewer steps than planned; empty: it made all."""
    obstacle: str = ""
    """Why each batch of the pooled model came from one vehicle; empty if they were mixed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class References:
    """How the models are trained that the fleet's is compared with."""

    task: str
    nodes: tuple[Node, ...]
    on_nodes: bool = False
    """Evaluate on the vehicles' held-out data, not on the cloud's."""
    seed: int
    initial_model: Path | None = None
    model_seed: int | None = None
    """The seed that builds the model, by default ``seed``."""
    alone_steps: int = 1500
    pooled_steps: int = 3000
    seconds_max: float = 12.0
    """A larger model makes as many steps as fit in here."""
    clock: Callable[[], float] = time.monotonic
    parameters: Mapping[str, Any] = field(default_factory=dict)
    """What is set of the task's."""
    names: Mapping[str, str] = field(default_factory=dict)
    headline: Headline | None = None
    versions: int = 100
    """The fleet's. A reference's steps are divided into as many, to average and for schedules."""
    evaluations: int = 10
    """Candidates for the best model, after version 0."""
    on_step: Callable[[], None] = count_step

    def add_to(self, report: Report, found: Mapping[str, Reference]) -> Report:
        """Return a report with the references' figures and warnings."""
        summaries = {name: summarise(each.results, report.metric) for name, each in found.items()}
        metrics = {name: summary.metrics for name, summary in summaries.items()}
        own = [r for name, each in found.items() for r in each.results if r.node == name]
        if own:
            summaries[ALONE_OWN] = summarise(own, report.metric)
        warnings, fleet = list(report.warnings), report.runs[0].summary
        for name, each in sorted(found.items()):
            label = name if name == POOLED else f"{self.names.get(name, name)} alone"
            if each.stopped:
                warnings.append(f"{label} {each.stopped}")
            if fleet is None or summaries[name].problems.keys() - fleet.problems.keys():
                texts = evaluation_warnings(None, summaries[name], self.names)
                warnings += [f"{label}: {text}" for text in texts]
        lasts = {name: replace(each, results=each.last) for name, each in found.items()}
        return replace(
            report,
            last=report.last and self.add_to(report.last, lasts),
            references=metrics,
            own={result.node: summarise([result]).metrics for result in own},
            summaries=summaries,
            unmixed=found[POOLED].obstacle if POOLED in found else "",
            warnings=tuple(warnings),
            stopped_early=frozenset(name for name, each in found.items() if each.stopped),
        )

    def measure(
        self,
        console: Console | None,
        interrupted: threading.Event,
        on_progress: Callable[[float], None] = lambda _: None,
    ) -> dict[str, Reference]:
        """Train all references; return them by node, and as ``POOLED``. Empty: interrupted.
        The number of finished ones is shown on ``console``. ``on_progress`` hears the share of all
        steps that is made, times the number of references.

        Raises:
            TrainError: a worker process was killed.
        """
        doing = "Training the baselines: each vehicle alone, and pooled"
        results: dict[str, Reference] = {}
        total, steps = len(self.nodes) + 1, self.pooled_steps + self.alone_steps * len(self.nodes)
        count = min(GROUPS, len(self.nodes)) if self.on_nodes else len(self.nodes)
        with (
            nullcontext() if console is None else console.status(doing) as status,
            take_workers() as pool,
        ):
            waiting = set()
            with _unless_killed(interrupted):
                waiting.add(pool.submit(self.pooled))  # The longest first.
                waiting |= {pool.submit(self.alone, self.nodes[i::count]) for i in range(count)}
            while waiting:
                done, waiting = wait(waiting, timeout=POLL_SECONDS, return_when=FIRST_COMPLETED)
                with _unless_killed(interrupted):
                    for job in done:
                        results |= job.result()
                on_progress(total * pool.steps_made.value / steps if waiting else total)
                if status is not None:
                    status.update(f"{doing}: {len(results)}/{total}")
                if interrupted.is_set():
                    pool.shutdown(wait=False, cancel_futures=True)
                    for worker in multiprocessing.active_children():
                        worker.terminate()  # Their models may take another minute.
                    return {}
        return dict(sorted(results.items()))

    def measure_here(self, on_progress: Callable[[float], None]) -> dict[str, Reference]:
        """Do what ``measure`` does, in this process."""
        share = (len(self.nodes) + 1) / (self.pooled_steps + self.alone_steps * len(self.nodes))
        done = itertools.count(share, share)
        counted = replace(self, on_step=lambda: on_progress(next(done)))
        try:
            return counted.pooled() | counted.alone(self.nodes)
        except KeyboardInterrupt:
            return {}

    def pooled(self, *, mixes: bool = True) -> dict[str, Reference]:
        """Train one model on all vehicles' data. Unless it ``mixes``, a batch is one vehicle's."""
        fleet, judges = self._load()
        vehicles = judges or [fleet.trainer(node) for node in self.nodes]
        pool = pool_data(fleet, vehicles, self.seed) if mixes else Pool(None)
        has_shapes = any(each.has_own_shapes for each in vehicles)
        kind = RelayedTrainer if has_shapes else PooledTrainer
        trainer = kind(fleet, vehicles, self.seed, pool.batches)
        with attributed_to("the pooled model"):
            found = self._train(fleet, trainer, self.pooled_steps, judges)
        return {POOLED: replace(found, obstacle=pool.obstacle)}

    def alone(self, nodes: Sequence[Node]) -> dict[str, Reference]:
        """Train a model for each of some vehicles. Its own held-out data selects its best."""
        fleet, vehicles = self._load()
        found = {}
        for node in nodes:
            trainer, others = fleet.trainer(node), [v for v in vehicles if v.node.id != node.id]
            with attributed_to(f"{fleet.name(node)} alone"):
                judges = [trainer] if vehicles else []
                found[node.id] = self._train(fleet, trainer, self.alone_steps, judges, others)
        return found

    def _load(self) -> tuple[FleetTask, list[Trainer]]:
        torch.set_num_threads(1)
        seed = self.seed if self.model_seed is None else self.model_seed
        fleet = FleetTask(self.task, self.parameters, seed, self.names, self.initial_model)
        return fleet, [fleet.trainer(node) for node in self.nodes if self.on_nodes]

    def _train(
        self,
        fleet: FleetTask,
        trainer: Trainer,
        steps: int,
        judges: Sequence[Trainer],
        others: Sequence[Trainer] = (),
    ) -> Reference:
        """Train a model. The ``judges``, or else the cloud, choose its best state, and the
        ``others`` evaluate only that and the last one.
        """
        selection, stopped = Selection(fleet.task, self.headline), ""
        trainer.load(fleet.initial.vector, fleet.initial.integers)
        try:
            for model in self._candidates(trainer, steps):
                results = [fleet.on_vehicle(model, v) for v in judges] or [fleet.in_cloud(model)]
                state = read_tensors(trainer.model)
                tensors = {n: state[n].copy() for n in state if matches(n, fleet.task.local)}
                last = results, tensors | fleet.layout.unflatten(model.vector, model.integers)
                # Without any value the newest model stands, as in a job.
                if selection.offer(results) or not selection.best:
                    best = last
        except TrainError as error:
            stopped = f"stopped early, so its result is that of its best model so far: {error}"
        for results, tensors in (best,) if best is last else (best, last):
            write_tensors(trainer.model, tensors)
            results.extend(_on_other(fleet, trainer, each) for each in others)
        return Reference(best[0], last[0], stopped)

    def _candidates(self, trainer: Trainer, steps: int) -> Iterator[Checkpoint]:
        """Train, and yield version 0 and evenly spaced averages, the last one included.

        Raises:
            TrainError: training diverged, or ran out of time.
        """
        average, candidate = Average(), 0
        yield average.add(Checkpoint(0, *trainer.vector()))
        ends_at = self.clock() + self.seconds_max
        for done in range(1, steps + 1):
            trainer.step()
            self.on_step()
            version = done * max(self.versions, 1) // steps
            is_late = done < steps and self.clock() >= ends_at
            if version > trainer.version or is_late:
                trainer.version = version
                model = average.add(Checkpoint(version, *trainer.vector()))
                if (due := done * self.evaluations // steps) > candidate or is_late:
                    candidate = due
                    yield model
            if is_late:
                raise TrainError(
                    f"the time limit of {self.seconds_max:g} s allowed {done:,} of {steps:,} steps"
                )


@contextmanager
def _unless_killed(interrupted: threading.Event) -> Iterator[None]:
    """Raise a ``TrainError`` if a worker has died, unless the user has interrupted the work."""
    try:
        yield
    except BrokenProcessPool as error:
        # A signal to the whole process group may end a worker before we hear it.
        if not interrupted.wait(POLL_SECONDS):
            text = "a process that trains the baselines was killed, perhaps for memory"
            raise TrainError(text) from error


def _on_other(fleet: FleetTask, alone: Trainer, other: Trainer) -> Result:
    """Evaluate a lone vehicle's model on another's data. If ``local`` tensors are sized by the
    node, that needs the other's, which are untrained.
    """
    if alone.has_own_shapes or other.has_own_shapes:
        return fleet.on_vehicle(Checkpoint(0, *alone.vector()), other)
    return fleet.result(alone.model, other)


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
    ) -> None:
        typical = min(vehicles, key=lambda each: len(differing(each.frozen, each.job_frozen)))
        super().__init__(fleet.new_task(), typical.node, model_seed=fleet.seed)
        self._vehicles, self._weights = vehicles, [fleet.examples(each) for each in vehicles]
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
        (vehicle,) = self._rng.choices(self._vehicles, self._weights)
        # A schedule advances as on a vehicle of average speed.
        self.num_steps = self._done // len(self._vehicles)
        self._done += 1
        before, loss = self.progress, super().step() if self._is_pooled else self._step_on(vehicle)
        if self._done % len(self._vehicles):
            self.progress = before
        return loss

    def _step_on(self, vehicle: Trainer) -> float:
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
        named = zip(self.model.named_parameters(), vehicle.model.parameters(), strict=True)
        for (name, ours), theirs in named:
            if not matches(name.replace(COMPILED, ""), self.task.local):
                vehicle._optimizer.state[theirs] = self._optimizer.state[ours]
        vehicle.num_steps, vehicle.progress = self.num_steps, self.progress
        vehicle.load(*self.vector())
        loss = vehicle.step()
        self.load(*vehicle.vector())
        self.progress = vehicle.progress
        return loss
