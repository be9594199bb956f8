"""What a fleet of any size learns in turns: a plain loop over the sample's vehicles.

The loop has the task's real gradients, and the share and momentum of each turn as in a job. It
leaves out messages, compression and stale updates, which cost more to simulate than they change.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from time import process_time

import numpy as np

from hetertrain.core import algorithm
from hetertrain.core.aggregation.moment_pool import MomentPool
from hetertrain.core.aggregation.momentum import blocks_of, push_turns, unnormalised
from hetertrain.core.aggregation.relay import plain_integers
from hetertrain.core.aggregation.update import Checkpoint
from hetertrain.core.batch_norm.layers import is_fixed, layers_of, settle
from hetertrain.core.batch_norm.watch import Watch
from hetertrain.core.layout import Vector
from hetertrain.core.messages import TrainCommand
from hetertrain.core.moments import plan_summary
from hetertrain.core.recipe import RECIPE
from hetertrain.core.results.evaluation import summarise
from hetertrain.core.strategies import AUTO, State
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_cloud.forecast.activity import Day, Workload
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS
from hetertrain_lab.sim.fleet_task import attributed_to
from hetertrain_lab.sim.trainers import Lesson
from hetertrain_lab.trial.probe import Probe
from hetertrain_vehicle.training.orders import train_order
from hetertrain_vehicle.training.schedules import Progress
from hetertrain_vehicle.training.trainer import Trainer

EARLY_DAYS = 2
"""On these first days, the model is also evaluated each time that the turns have doubled."""
RELOAD_FACTOR = 1.25
"""A sample vehicle loads its data again when that has grown by this factor."""


class TurnLoop:
    """One model, on which vehicles take turns. Each sample vehicle stands for several."""

    def __init__(self, probe: Probe, folder: Path, share_max: float = 1.0) -> None:
        """``folder`` takes the data that arrives, which is at most this share of the sample."""
        self._share_max = share_max
        learning, count = probe.learning, len(probe.nodes) + len(probe.left_out)
        self._arrives = learning.data_directory is not None
        learning = learning.model_copy(update={"arrives": self._arrives})
        self._probe, self._lesson = probe, Lesson(learning, count, probe.settings.seed, folder)
        ids = [node.id for node in learning.nodes(count, 0)]
        self._sample = [ids.index(node.id) for node in probe.nodes]
        self._rng = random.Random(probe.settings.seed)  # noqa: S311  # replayed, not secret
        self._trainers: dict[int, Trainer] = {}
        self._share, self._life = 0.0, 1
        self._model, self._average = self._lesson.initial, Average()
        self._progress: dict[int, Progress] = {}
        self._moments = MomentPool(plan_summary(self._lesson.layout.places))
        self._blocks, self._state = blocks_of(self._lesson.layout.places), State()
        self._watch = Watch(layers_of(self._lesson.layout.places))
        self.num_steps = 0

    @property
    def num_turns(self) -> int:
        """The number of turns so far."""
        return self._model.version

    def first_examples(self, share: float) -> int:
        """Count the examples that a mean vehicle holds when this ``share`` has arrived."""
        for index in self._sample:
            self._lesson.reveal(index, share)
        return round(fmean(map(self._lesson.examples, self._sample)))

    def run(
        self,
        work: Workload,
        days: Sequence[Day],
        metric: str,
        steps_max: int,
        seconds_max: float,
        on_progress: Callable[[float], None],
    ) -> list[tuple[float, float]]:
        """Take the turns of ``days``, until the steps or the seconds of CPU time are used up.

        Returns:
            The averaged model's ``metric`` by day: at least at each midnight, and at the end.

        Raises:
            TaskError, TrainError: the task fails on a vehicle.
        """
        began, curve, owed = process_time(), list[tuple[float, float]](), 0.0
        planned = min(work.vehicles * sum(day.turn_steps for day in days), steps_max) or 1
        averaged, queue = self._model, list[int]()
        if work.options.sync_policy().awaits_merge:
            self._watch.begin(work.options.fix_batch_norm, self._model)

        def measure(at: float) -> None:
            if (value := summarise(self._lesson.results(averaged)).metrics.get(metric)) is not None:
                curve.append((at, value))

        for number, day in enumerate(days):
            # Together, the sample holds as much as the whole fleet, until it is used up.
            self._reveal((number + 0.75) / MONTH_DAYS * work.vehicles / len(self._sample))
            owed += work.vehicles * day.turns
            count, done, is_over = int(owed), 0, False
            while done < count and not is_over:
                queue = queue or self._rng.sample(
                    range(work.vehicles), min(work.vehicles, steps_max)
                )
                self._take_turn(vehicle := queue.pop(), round(day.turn_steps / day.turns), work)
                averaged = self._average.add(self._model, [str(vehicle)], number * DAY_SECONDS)
                done, spent = done + 1, (process_time() - began) / seconds_max
                is_over = self.num_steps >= steps_max or spent >= 1
                on_progress(min(max(self.num_steps / planned, spent), 1.0))
                # A loop that ends early must still show how its curve bends.
                if number < EARLY_DAYS and done < count and self.num_turns.bit_count() == 1:
                    measure(number + done / count)
            owed -= count
            measure(number + (done / count if count else 1.0))
            if is_over:
                break
        return curve

    def _reveal(self, share: float) -> None:
        share = min(share, self._share_max) if self._arrives else 1.0
        if share > self._share and share >= min(RELOAD_FACTOR * self._share, self._share_max):
            self._share, self._life = share, self._life + 1
            self._trainers.clear()

    def _take_turn(self, vehicle: int, steps: int, work: Workload) -> None:
        index, model = self._sample[vehicle % len(self._sample)], self._model
        if index not in self._trainers:
            self._lesson.reveal(index, self._share)
            learner = self._lesson.learner(index, self._life)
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
