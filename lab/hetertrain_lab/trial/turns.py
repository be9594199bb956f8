"""What a fleet of any size learns in turns: a plain loop over the sample's vehicles.

The loop has the task's real gradients, and the share and momentum of each turn as in a job. It
leaves out messages, compression and stale updates, which cost more to simulate than they change.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from math import inf
from pathlib import Path
from statistics import fmean
from time import process_time

import numpy as np

from hetertrain.cli.progress import track
from hetertrain.core import algorithm
from hetertrain.core.aggregation.moment_pool import MomentPool
from hetertrain.core.aggregation.momentum import blocks_of, push_turns, unnormalised
from hetertrain.core.aggregation.relay import plain_integers
from hetertrain.core.aggregation.update import Checkpoint
from hetertrain.core.batch_norm.layers import is_fixed, layers_of, settle
from hetertrain.core.batch_norm.watch import Status, Watch
from hetertrain.core.layout import Vector
from hetertrain.core.messages import TrainCommand
from hetertrain.core.moments import plan_summary
from hetertrain.core.recipe import RECIPE
from hetertrain.core.results.evaluation import summarise
from hetertrain.core.strategies import AUTO, State
from hetertrain.errors import TaskError
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_cloud.forecast.activity import Day, Workload
from hetertrain_cloud.forecast.costs import Costs
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS
from hetertrain_lab.sim.arrival import RELOAD_FACTOR
from hetertrain_lab.sim.fleet_task import Selection, attributed_to
from hetertrain_lab.sim.simulator import memory_directory
from hetertrain_lab.sim.trainers import Lesson
from hetertrain_lab.sim.world import Evaluation
from hetertrain_lab.trial.fleet import EVALUATIONS, FleetRun
from hetertrain_lab.trial.probe import Probe
from hetertrain_vehicle.training.orders import train_order
from hetertrain_vehicle.training.schedules import Progress
from hetertrain_vehicle.training.trainer import Trainer

STEPS_MIN = 4000
"""A simulation should make this many steps after all of the sample's data has arrived."""
STEPS_FACTOR, STEPS_FACTOR_MAX = 3, 12
"""It makes at least and at most so many times the steps of the sample's own run."""
OPTIONS = ("strategy", "strategy_options", "server_rate", "fix_batch_norm", "shared_moment")
"""The job options that take effect in the loop."""


def obstacle_to(sample: FleetRun, costs: Costs) -> str:
    """Say why the loop cannot stand for the fleet that has these ``costs``, or return ""."""
    strategy = costs.workload.options.strategy_config()
    unheard = [name for name in sample.probe.settings.options if name.split(".")[0] not in OPTIONS]
    if costs.trains_continuously:
        return "such a fleet trains continuously"
    if strategy.has_optimizer and strategy.name != AUTO:
        return f"the simulation of turns lacks the strategy {strategy.name}"
    return f"the simulation of turns lacks the option {unheard[0]}" if unheard else ""


def steps_wanted(sample: FleetRun, costs: Costs) -> int:
    """Return the steps after which the turns of the fleet with these ``costs`` may end."""
    work, days = costs.workload, enumerate(costs.days[:MONTH_DAYS])
    early = sum(day.turn_steps for n, day in days if _arrived(n, work.vehicles / sample.size) < 1)
    steps = STEPS_MIN + round(work.vehicles * early) * (work.first_examples < work.examples)
    return max(steps, STEPS_FACTOR * sample.steps * sample.size)


def _arrived(day: int, vehicles_each: float) -> float:
    """Return the share of its data that a sample vehicle has on a day, from day 0 on.

    It holds as much as all the vehicles that it stands for, until its data is used up.
    """
    return min((day + 0.75) / (MONTH_DAYS - 1) * max(vehicles_each, 1), 1.0)


def run_turns(
    sample: FleetRun, costs: Costs, steps: int, label: str, seconds: float = inf
) -> FleetRun:
    """Simulate the fleet that has these ``costs``, for a month or for the trial's days.

    The run ends early after so many ``steps``, or so many ``seconds`` of CPU time.

    Raises:
        TaskError, TrainError: the task fails on a vehicle, or no version has a value.
    """
    work, days = costs.workload, costs.days[: sample.probe.settings.days or MONTH_DAYS]
    selection, name = Selection(None, sample.headline), sample.headline.name
    evaluations, best = list[Evaluation](), None
    with memory_directory() as folder, track(label, 1.0) as on_progress:
        loop = TurnLoop(sample.probe, folder)
        for at, model in loop.run(work, days, steps, seconds, on_progress):
            summary = summarise(results := loop.lesson.results(model), name)
            last = Evaluation(at, model.version, summary.metrics, summary)
            evaluations += [last] * (name in last.metrics)
            if selection.offer(results):
                best, best_model = last, model
        on_progress(1.0)
    if best is None:
        raise TaskError(f"no vehicle has a value of {name} in turns")
    totals = replace(sample.result, seconds=at, versions=loop.num_turns, steps=loop.num_steps)
    return replace(
        sample,
        result=replace(totals, evaluations=evaluations, best=best, last=last),
        best=best,
        last=last,
        model=best_model,
        by_vehicle={node: each.value(name) for node, each in selection.best.items()},
        training=loop.log.curves(),
        batch_norm=loop.batch_norm,
        planned_seconds=len(days) * DAY_SECONDS,
        size=work.vehicles,
        is_in_turns=True,
        arrived=loop.share if work.first_examples < work.examples else 1.0,
    )


class TurnLoop:
    """One model, on which vehicles take turns. Each sample vehicle stands for several."""

    def __init__(self, probe: Probe, folder: Path, *, has_all_data: bool = False) -> None:
        """``folder`` takes the data that arrives, unless the fleet ``has_all_data`` at once."""
        learning, count = probe.learning, len(probe.nodes) + len(probe.left_out)
        self._arrives = learning.data_directory is not None and not has_all_data
        learning = learning.model_copy(update={"arrives": self._arrives})
        self._probe, self.lesson = probe, Lesson(learning, count, probe.settings.seed, folder)
        ids = [node.id for node in learning.nodes(count, 0)]
        self._sample = [ids.index(node.id) for node in probe.nodes]
        self._rng = random.Random(probe.settings.seed)  # noqa: S311  # replayed, not secret
        self._trainers: dict[int, Trainer] = {}
        self.share, self._life = 0.0, 1
        self._model, self._average = self.lesson.initial, Average()
        self._progress: dict[int, Progress] = {}
        self._moments = MomentPool(plan_summary(self.lesson.layout.places))
        self._blocks, self._state = blocks_of(self.lesson.layout.places), State()
        self._watch = Watch(layers_of(self.lesson.layout.places))
        self.num_steps, self.log = 0, self.lesson.log_steps()

    @property
    def batch_norm(self) -> Status | None:
        """Whether BatchNorm's statistics are fixed; None if the rule does not concern the job."""
        return self._watch.status if self._watch.layers else None

    @property
    def num_turns(self) -> int:
        """The number of turns so far."""
        return self._model.version

    def first_examples(self, share: float) -> int:
        """Count the examples that a mean vehicle holds when this ``share`` has arrived."""
        for index in self._sample:
            self.lesson.reveal(index, share)
        return round(fmean(map(self.lesson.examples, self._sample)))

    def run(
        self,
        work: Workload,
        days: Sequence[Day],
        steps_max: int,
        seconds_max: float,
        on_progress: Callable[[float], None],
    ) -> Iterator[tuple[float, Checkpoint]]:
        """Take the turns of ``days``, until the steps or the seconds of CPU time are used up.

        Yields:
            Seconds and the averaged model: at the start, at even intervals, and at the end.

        Raises:
            TaskError, TrainError: the task fails on a vehicle.
        """
        began, owed, shown = process_time(), 0.0, 0
        planned = min(work.vehicles * sum(day.turn_steps for day in days), steps_max) or 1
        averaged, queue = self._model, list[int]()
        if work.options.sync_policy().awaits_merge:
            self._watch.begin(work.options.fix_batch_norm, self._model)
        yield 0.0, averaged
        for number, day in enumerate(days):
            self._reveal(_arrived(number, work.vehicles / len(self._sample)))
            count, owed = divmod(owed + work.vehicles * day.turns, 1)
            for done in range(1, int(count) + 1):
                queue = queue or self._rng.sample(
                    range(work.vehicles), min(work.vehicles, steps_max)
                )
                self._take_turn(vehicle := queue.pop(), round(day.turn_steps / day.turns), work)
                averaged = self._average.add(self._model, [str(vehicle)], number * DAY_SECONDS)
                at, spent = (
                    (number + done / count) * DAY_SECONDS,
                    (process_time() - began) / seconds_max,
                )
                self.log.place(at - DAY_SECONDS / count, at)
                on_progress(min(max(self.num_steps / planned, spent), 1.0))
                if self.num_steps >= steps_max or spent >= 1:
                    yield at, averaged
                    return
                if (due := int(EVALUATIONS * self.num_steps / planned)) > shown and done < count:
                    shown = due
                    yield at, averaged
            yield (number + 1) * DAY_SECONDS, averaged

    def _reveal(self, share: float) -> None:
        share = share if self._arrives else 1.0
        if share > self.share and share >= min(RELOAD_FACTOR * self.share, 1.0):
            self.share, self._life = share, self._life + 1
            self._trainers.clear()

    def _take_turn(self, vehicle: int, steps: int, work: Workload) -> None:
        index, model = self._sample[vehicle % len(self._sample)], self._model
        if index not in self._trainers:
            self.lesson.reveal(index, self.share)
            learner = self.lesson.learner(index, self._life)
            assert isinstance(learner, Trainer), "a trial has a task, and no attackers"
            self._trainers[index] = learner
        trainer, short = self._trainers[index], min(work.options.turn_steps(), steps)
        rules, trained = RECIPE.second_moment, model.vector.copy()
        first = TrainCommand(
            steps=short,
            is_fresh=True,
            has_start=True,
            integers=plain_integers(model.integers),
            version=model.version,
            proximal_mu=work.options.strategy_config().proximal_mu,
            reports_batch_norm=self._watch.mode != "off",
        )
        if work.options.sync_policy().awaits_merge and work.options.shared_moment != "off":
            first = replace(first, moments=self._moments.summary, moment_gain=rules.step_gain)
        extra = replace(first, steps=steps - short, is_fresh=False, has_start=False, is_extra=True)
        with attributed_to(self._probe.learning.names.get(trainer.node.id, trainer.node.id)):
            trainer.num_steps, trainer.progress = 0, self._progress.get(vehicle, Progress())
            trainer.batch_norms.restart()
            report = train_order(trainer, first, trained, model.vector, skips=False)
            short_norm = _norm(trained - model.vector)
            moments = train_order(trainer, extra, trained, skips=False).moments or report.moments
        self._progress[vehicle], delta = trainer.progress, trained - model.vector
        self.num_steps += steps
        self._moments.add(str(vehicle), model.version, moments, rules)
        self._moments.publish(model.version + 1, (), rules)
        share = algorithm.sent_share(steps, _norm(delta), short_norm, RECIPE.schedule)
        delta *= np.float32(share * self._weight(index, work))
        vector = model.vector + delta
        if work.options.strategy_config().name == AUTO:
            blocks = unnormalised(self._blocks) if is_fixed(model.integers) else self._blocks
            self._state = push_turns(vector, delta, self._state, blocks, RECIPE.server_step)
        self._watch.add(str(vehicle), model.version, report.batch_norm, model)
        integers, decision = trainer.vector()[1], self._watch.decide(model)
        integers = settle(self._watch.layers, model.vector, vector, integers, decision)
        self._model = Checkpoint(model.version + 1, vector, integers)

    def _weight(self, index: int, work: Workload) -> float:
        """Return a turn's examples as a share of the server step's divisor."""
        fleet, rules = self._heard(work), RECIPE.schedule
        share = algorithm.turn_share(1, fleet, RECIPE.server_step.fleet_share, rules)
        mean = fmean(self._probe.examples.values())
        own = self._probe.examples[self._trainers[index].node.id]
        return (work.options.server_rate or 1.0) * own / max(own, share * fleet * mean)

    def _heard(self, work: Workload) -> int:
        """Count the vehicles that the server's statistics remember."""
        return min(work.vehicles, work.options.sync_policy().max_lag, self.num_turns + 1)


def _norm(vector: Vector) -> float:
    return float(np.linalg.norm(vector))
