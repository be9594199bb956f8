"""What a fleet of any size learns in turns: a plain loop over the sample's vehicles.

The loop decides whose turn it is, and how much data has arrived. ``turn_job`` takes the turns. Both
leave out messages, compression and stale updates, which cost more to simulate than they change.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from math import inf
from pathlib import Path
from statistics import fmean
from time import process_time

from hetertrain._cli.progress import track
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_cloud.forecast.activity import Day
from hetertrain_cloud.forecast.costs import Costs
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.base.errors import TaskError
from hetertrain_core.evaluation.evaluation import summarise
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.sim.learning.arrival import RELOAD_FACTOR
from hetertrain_lab.sim.learning.fleet_task import BestModelChoice
from hetertrain_lab.sim.learning.trainers import Lesson
from hetertrain_lab.sim.simulator import memory_directory
from hetertrain_lab.sim.world import VersionMetrics
from hetertrain_lab.trial.checks.probe import Probe
from hetertrain_lab.trial.fleet import EVALUATIONS, TURNS_MIN, FleetRun
from hetertrain_lab.trial.turn_job import TurnJob
from hetertrain_vehicle.trainer.trainer import Trainer

STEPS_MIN = 4000
"""A simulation should make this many steps after all of the sample's data has arrived."""
STEPS_FACTOR, STEPS_FACTOR_MAX = 3, 12
"""It makes at least and at most so many times the steps of the sample's own run."""
OPTIONS = (
    "strategy",
    "strategy_options",
    "server_rate",
    "fix_batch_norm",
    "shared_moment",
    "class_offset",
)
"""The job options that take effect in the loop. The others concern messages or timing."""


def obstacle_to(sample: FleetRun, costs: Costs) -> str:
    """Say why the loop cannot stand for the fleet that has these ``costs``, or return ""."""
    unheard = [name for name in sample.probe.settings.options if name.split(".")[0] not in OPTIONS]
    if costs.trains_continuously:
        return "such a fleet trains continuously"
    return f"the simulation of turns lacks the option {unheard[0]}" if unheard else ""


def steps_wanted(sample: FleetRun, costs: Costs) -> int:
    """Return the steps after which the turns of the fleet with these ``costs`` may end."""
    steps = STEPS_MIN + _steps_until_arrival(sample, costs)
    return max(steps, STEPS_FACTOR * sample.steps * sample.size)


def steps_needed(sample: FleetRun, costs: Costs) -> int | None:
    """Return about how many steps the turns of the fleet with these ``costs`` need, before they
    can stop being too short. None: a month has too few turns.
    """
    vehicles, turns, steps = costs.workload.vehicles, 0.0, 0.0
    for day in costs.days[:MONTH_DAYS]:
        if turns + vehicles * day.turns >= TURNS_MIN:
            steps += (TURNS_MIN - turns) * day.turn_steps / day.turns
            return max(round(steps), _steps_until_arrival(sample, costs))
        turns, steps = turns + vehicles * day.turns, steps + vehicles * day.turn_steps
    return None


def _steps_until_arrival(sample: FleetRun, costs: Costs) -> int:
    work, days = costs.workload, enumerate(costs.days[:MONTH_DAYS])
    early = sum(day.turn_steps for n, day in days if _arrived(n, work.vehicles / sample.size) < 1)
    return round(work.vehicles * early) * (work.first_examples < work.examples)


def _arrived(day: int, vehicles_each: float) -> float:
    """Return the share of its data that a sample vehicle has on a day, from day 0 on.

    It holds as much as all the vehicles that it stands for, until its data is used up.
    """
    return min((day + 0.75) / (MONTH_DAYS - 1) * max(vehicles_each, 1), 1.0)


def run_turns(
    sample: FleetRun, costs: Costs, steps: int, label: str, seconds: float = inf
) -> FleetRun:
    """Simulate the fleet that has these ``costs``, for a month or for the trial's days.

    The run ends early after so many ``steps``, or before it would exceed so many ``seconds`` of CPU
    time.

    Raises:
        TaskError, TrainError: the task fails on a vehicle, or no version has a value.
        StrategyError: the job's strategy fails.
    """
    work, days = costs.workload, costs.days[: sample.probe.settings.days or MONTH_DAYS]
    selection, name = BestModelChoice(None, sample.headline), sample.headline.name
    evaluations, best = list[VersionMetrics](), None
    with memory_directory() as folder, track(label, 1.0) as on_progress:
        loop = TurnLoop(sample.probe, folder, work.options)
        for at, model in loop.run(work.vehicles, days, steps, seconds, on_progress):
            summary = summarise(results := loop.lesson.results(model), name)
            last = VersionMetrics(at, model.version, summary.metrics, summary)
            evaluations += [last] * (name in last.metrics)
            if selection.offer(results):
                best, best_model = last, model
        on_progress(1.0)
    if best is None:
        raise TaskError(f"no vehicle has a value of {name} in turns")
    versions = loop.job.model.version
    totals = replace(sample.result, seconds=at, versions=versions, steps=loop.num_steps)
    return replace(
        sample,
        result=replace(totals, evaluations=evaluations, best=best, last=last),
        best=best,
        last=last,
        model=best_model,
        by_vehicle={node: each.value(name) for node, each in selection.best.items()},
        last_by_vehicle={each.node: each.value(name) for each in results},
        training=loop.log.curves(),
        updates=loop.job.updates,
        batch_norm=loop.job.batch_norm,
        planned_seconds=len(days) * DAY_SECONDS,
        size=work.vehicles,
        is_in_turns=True,
        arrived=loop.share if work.first_examples < work.examples else 1.0,
    )


def _spending(seconds_max: float) -> Iterator[float]:
    """Yield the share of so much CPU time that is spent, plus the longest interval between two
    calls. Work that stops at a share of 1 thus has time left for a last evaluation.
    """
    began = before = process_time()
    longest = 0.0
    while True:
        now = process_time()
        longest, before = max(longest, now - before), now
        yield (now - began + longest) / seconds_max


class TurnLoop:
    """One model, on which vehicles take turns. Each sample vehicle stands for several."""

    def __init__(
        self, probe: Probe, folder: Path, options: JobOptions, *, has_all_data: bool = False
    ) -> None:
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
        self.job = TurnJob(
            self.lesson.layout,
            self.lesson.initial,
            options,
            start=self.lesson.start,
        )
        self.log = self.lesson.log_steps()

    @property
    def num_steps(self) -> int:
        """The steps of all turns so far."""
        return self.job.num_steps

    def first_examples(self, share: float) -> int:
        """Count the examples that a mean vehicle holds when this ``share`` has arrived."""
        for index in self._sample:
            self.lesson.reveal(index, share)
        return round(fmean(map(self.lesson.examples, self._sample)))

    def run(
        self,
        vehicles: int,
        days: Sequence[Day],
        steps_max: int,
        seconds_max: float,
        on_progress: Callable[[float], None],
    ) -> Iterator[tuple[float, Checkpoint]]:
        """Let the ``vehicles`` take the turns of ``days``, until steps or CPU seconds run out.

        Yields:
            Seconds and the averaged model: at the start, at even intervals, and at the end.

        Raises:
            TaskError, TrainError: the task fails on a vehicle.
            StrategyError: the job's strategy fails.
        """
        spent, owed, shown = _spending(seconds_max), 0.0, 0
        next(spent)
        planned = min(vehicles * sum(day.turn_steps for day in days), steps_max) or 1
        average, averaged, queue = Average(), self.job.model, list[int]()
        self.job.expect(vehicles)
        yield 0.0, averaged
        for number, day in enumerate(days):
            self._reveal(_arrived(number, vehicles / len(self._sample)))
            count, owed = divmod(owed + vehicles * day.turns, 1)
            for done in range(1, int(count) + 1):
                queue = queue or self._rng.sample(range(vehicles), min(vehicles, steps_max))
                if self._take_turn(vehicle := queue.pop(), day):
                    averaged = average.add(self.job.model, [str(vehicle)], number * DAY_SECONDS)
                at, share = (number + done / count) * DAY_SECONDS, next(spent)
                self.log.place(at - DAY_SECONDS / count, at)
                on_progress(min(max(self.num_steps / planned, share), 1.0))
                if self.num_steps >= steps_max or share >= 1:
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

    def _take_turn(self, vehicle: int, day: Day) -> bool:
        """Let a vehicle train on its sample's data, and return whether that has made a version."""
        index = self._sample[vehicle % len(self._sample)]
        if index not in self._trainers:
            self.lesson.reveal(index, self.share)
            learner = self.lesson.learner(index, self._life)
            assert isinstance(learner, Trainer), "a trial has a task, and no attackers"
            self._trainers[index] = learner
        trainer = self._trainers[index]
        node, least, most = trainer.node.id, day.least_turn_steps, day.most_turn_steps
        steps = range(round(least / day.turns), round(most / day.turns) + 1)
        examples, name = self._probe.examples[node], self._probe.learning.names.get(node, node)
        return self.job.take_turn(str(vehicle), trainer, steps=steps, examples=examples, name=name)
