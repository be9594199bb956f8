"""What a fleet's result is held against: each vehicle alone, and one model on all data pooled.

Both train on the full speed of this machine, so that they are not held back by it. Their models
are averaged, evaluated and selected as a job's versions are. A task has only one set of held-out
data, so all sides are compared by their last models, which that data has not chosen.
"""

import itertools
import multiprocessing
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

from hetertrain._task import Node, read_tensors, write_tensors
from hetertrain_core.base.errors import TrainError
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise
from hetertrain_core.learning.layout import matches
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.baselines.choice import Chooser
from hetertrain_lab.baselines.pooled import VERSIONS, Training, candidate_steps, pooled_trainer
from hetertrain_lab.demo.baseline_workers import count_step, take_workers
from hetertrain_lab.reports.report import ALONE_OWN, POOLED, RunReport, evaluation_warnings
from hetertrain_lab.sim.learning.fleet_task import FleetTask, attributed_to
from hetertrain_lab.sim.learning.gpu_trainer import make_room
from hetertrain_vehicle.trainer.trainer import Trainer

POLL_SECONDS = 0.5
GROUPS = 2
"""Lone vehicles train in this many groups, each of which loads all vehicles' data once."""


@dataclass(frozen=True, slots=True)
class BaselineModels:
    """The best and the last model of one training run."""

    best: list[Result]
    """The best model's results, on all held-out data."""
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
    versions: int = VERSIONS
    """The fleet's. A reference's steps are divided into as many, for the task's schedules."""
    evaluations: int = 10
    """Candidates for the best model, after version 0."""
    on_step: Callable[[], None] = count_step

    def add_to(self, report: RunReport, found: Mapping[str, BaselineModels]) -> RunReport:
        """Return a report with the references' figures and warnings."""
        last = self._with_figures(report, {name: each.last for name, each in found.items()}, found)
        chosen = {name: each.best for name, each in found.items()}
        return replace(last, best=report.best and self._with_figures(report.best, chosen, found))

    def _with_figures(
        self,
        report: RunReport,
        results: Mapping[str, list[Result]],
        found: Mapping[str, BaselineModels],
    ) -> RunReport:
        summaries = {name: summarise(each, report.metric) for name, each in results.items()}
        metrics = {name: summary.metrics for name, summary in summaries.items()}
        own = [r for name, each in results.items() for r in each if r.node == name]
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
        return replace(
            report,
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
    ) -> dict[str, BaselineModels]:
        """Train all references; return them by node, and as ``POOLED``. Empty: interrupted.
        The number of finished ones is shown on ``console``. ``on_progress`` hears the share of all
        steps that is made, times the number of references.

        Raises:
            TrainError: a worker process was killed.
        """
        doing = "Training the baselines: each vehicle alone, and pooled"
        results: dict[str, BaselineModels] = {}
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

    def measure_here(self, on_progress: Callable[[float], None]) -> dict[str, BaselineModels]:
        """Do what ``measure`` does, in this process."""
        share = (len(self.nodes) + 1) / (self.pooled_steps + self.alone_steps * len(self.nodes))
        done = itertools.count(share, share)
        counted = replace(self, on_step=lambda: on_progress(next(done)))
        try:
            return counted.pooled() | counted.alone(self.nodes)
        except KeyboardInterrupt:
            return {}

    def pooled(self, *, mixes: bool = True) -> dict[str, BaselineModels]:
        """Train one model on all vehicles' data. Unless it ``mixes``, a batch is one vehicle's."""
        fleet, judges = self._load()
        vehicles = judges or [fleet.trainer(node) for node in self.nodes]
        trainer, obstacle = pooled_trainer(fleet, vehicles, self.seed, mixes=mixes)
        with attributed_to("the pooled model"):
            found = self._train(fleet, trainer, self.pooled_steps, judges)
        return {POOLED: replace(found, obstacle=obstacle)}

    def alone(self, nodes: Sequence[Node]) -> dict[str, BaselineModels]:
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
        fleet = FleetTask(
            self.task,
            self.parameters,
            seed,
            self.names,
            self.initial_model,
            device=self.nodes[0].device,
        )
        return fleet, [fleet.trainer(node) for node in self.nodes if self.on_nodes]

    def _train(
        self,
        fleet: FleetTask,
        trainer: Trainer,
        steps: int,
        judges: Sequence[Trainer],
        others: Sequence[Trainer] = (),
    ) -> BaselineModels:
        """Train a model. The ``judges``, or else the cloud, choose its best state, and the
        ``others`` evaluate only that and the last one.
        """

        def validate(model: Checkpoint) -> list[Result]:
            return [fleet.on_vehicle(model, each) for each in judges]

        chooser, stopped = Chooser(fleet, validate if judges else None, self.headline), ""
        training = Training(fleet, trainer, chooser, steps, max(self.versions, 1))
        try:
            for _ in self._candidates(training, steps):
                state, model = read_tensors(trainer.model), chooser.last.model
                tensors = {n: state[n].copy() for n in state if matches(n, fleet.task.local)}
                tensors |= fleet.layout.unflatten(model.vector, model.integers)
                last = chooser.last.results, tensors
                if chooser.best is chooser.last:
                    best = last
        except TrainError as error:
            stopped = f"stopped early, so it counts with its last evaluated model: {error}"
        for results, tensors in (best,) if best is last else (best, last):
            write_tensors(trainer.model, tensors)
            results.extend(_on_other(fleet, trainer, each) for each in others)
        return BaselineModels(best[0], last[0], stopped)

    def _candidates(self, training: Training, steps: int) -> Iterator[None]:
        """Train, and yield after each evaluation, beginning with that of version 0.

        Raises:
            TrainError: training diverged, or ran out of time.
        """
        yield
        due, ends_at = candidate_steps(steps, self.evaluations), self.clock() + self.seconds_max
        for done in range(1, steps + 1):
            training.step()
            self.on_step()
            is_late = done < steps and self.clock() >= ends_at
            if is_late or done in due:
                training.evaluate()
                yield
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
    make_room(alone, other)
    return fleet.result(alone.model, other)
