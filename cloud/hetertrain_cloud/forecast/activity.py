"""How much a job's vehicles train and evaluate on each day: the rules of pacing on a coarse clock.

A simulation of every message takes hours for a large fleet. Here up to ``FOLLOWED`` vehicles are
followed from tick to tick, and the others only count as the crowd that is online. The rules are
those of ``core.pacing.turns``, and ``bench fidelity`` compares the result with full simulations.
No loss is computed, so the length of training until a plateau is an input.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

import numpy as np
from numpy.typing import NDArray

from hetertrain.core import algorithm
from hetertrain.core.pacing.period import UPDATES_PER_SECOND
from hetertrain.core.recipe import RECIPE
from hetertrain_cloud.evaluation.rounds import spacing_seconds
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS, Schedule, plan_trips
from hetertrain_cloud.options import JobOptions

FOLLOWED = 64
TICK_SECONDS = 300.0
TICKS_A_DAY = round(DAY_SECONDS / TICK_SECONDS)
RULES, STOPPING = RECIPE.schedule, RECIPE.stopping

Values = NDArray[np.float64]
Mask = NDArray[np.bool_]


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A job and its fleet, as far as they decide its costs."""

    vehicles: int
    size: int
    """The number of values that the fleet shares."""
    schedule: Schedule = field(default_factory=Schedule)
    options: JobOptions = field(default_factory=JobOptions)
    step_seconds: float = 1.0
    """Of the median vehicle."""
    examples: int = 1000
    """What a vehicle holds after a month."""
    first_examples: int = 1
    """What it holds at least. If that is fewer than ``examples``, its data grows with each trip."""
    update_bytes: float | None = None
    """A vehicle's traffic for each update of continuous training, or None if not measured."""
    plateau_steps: float = inf
    """Vehicles are known to reach a plateau within this many steps."""

    @property
    def update_seconds(self) -> float:
        """The time between the updates of a vehicle that trains continuously."""
        policy, rules = self.options.sync_policy(), RECIPE.sending
        if "pace_seconds" not in self.options.adaptive_timings():
            by_steps = (policy.pace_steps or inf) * self.step_seconds
            return max(min(policy.pace_seconds or inf, by_steps), self.step_seconds)
        wanted = algorithm.wanted_period(self.step_seconds, self.size, policy.pace_steps, rules)
        crowded = min(self.vehicles, RULES.cohort_nodes) / UPDATES_PER_SECOND
        least = max(rules.period_seconds_min, crowded) if not policy.pace_steps else 0.0
        return max(min(wanted, rules.period_seconds_max), least, self.step_seconds)


@dataclass(frozen=True, slots=True, kw_only=True)
class Learner:
    """How long a task keeps improving, after its start and after each time that it resumes."""

    windows: float
    """It trains for at least this many of the windows over which a vehicle averages its loss."""
    steps_per_example: float
    """It also trains until it has made this many steps for each example."""
    takes_long_turns: bool = True


@dataclass(slots=True)
class Day:
    """What a mean vehicle does in one day."""

    trips: float = 0.0
    online_seconds: float = 0.0
    turns: float = 0.0
    turn_steps: float = 0.0
    continuous_seconds: float = 0.0
    evaluations: float = 0.0
    """Models that it downloads and evaluates."""


def project(workload: Workload, learner: Learner, days: int, seed: int) -> list[Day]:
    """Return a mean vehicle's activity on each of a job's first ``days``."""
    schedule, count = workload.schedule, min(workload.vehicles, FOLLOWED)
    online, starts = _presence(schedule, count, days, seed)
    usual = online.reshape(days, TICKS_A_DAY, count).mean((0, 2)) / TICK_SECONDS
    others = (workload.vehicles - count) * usual * (not schedule.never_together)
    job, found = _Job(workload, learner, count), [Day() for _ in range(days)]
    for tick in np.flatnonzero(online.any(1)).tolist():
        crowd = round(online[tick].sum() / TICK_SECONDS + others[tick % TICKS_A_DAY])
        day = found[tick // TICKS_A_DAY]
        job.advance(tick * TICK_SECONDS, online[tick], starts[tick], max(crowd, 1), day)
    return found


def _presence(schedule: Schedule, count: int, days: int, seed: int) -> tuple[Values, Values]:
    """Return each vehicle's seconds online and its starts, both of shape ``(ticks, count)``."""
    edges = np.arange(days * TICKS_A_DAY + 1) * TICK_SECONDS
    online, starts = np.zeros((2, len(edges) - 1, count))
    # The simulator derives the same trips from this seed.
    for index, trips in enumerate(plan_trips(schedule, count, days * DAY_SECONDS, f"{seed} 0")):
        if spans := [(trip.link_at, trip.end) for trip in trips if trip.link_at is not None]:
            times = np.array(spans)
            ends = np.cumsum(times[:, 1] - times[:, 0])
            totals = np.c_[np.r_[0.0, ends[:-1]], ends]
            online[:, index] = np.diff(np.interp(edges, times.ravel(), totals.ravel()))
            starts[:, index] = np.histogram(times[:, 0], edges)[0]
    return online, starts


class _Job:
    """The aggregator's schedule, and the votes of the vehicles that are followed."""

    def __init__(self, workload: Workload, learner: Learner, count: int) -> None:
        self._workload, self._learner, self._count = workload, learner, count
        options = workload.options
        self._steps, self._steps_max = options.turn_steps(), options.turn_steps_max()
        self._update_seconds = workload.update_seconds
        self._update_steps = self._update_seconds / workload.step_seconds
        self._trips = np.zeros(count)
        self._examples, self._held = np.ones((2, count))
        """What each vehicle holds now, and what it held when it was last learning."""
        self._done = np.zeros(count)
        """How far each vehicle is on its way to a plateau, which it reaches at 1."""
        self._worked_at, self._pauses = np.full(count, -inf), np.zeros(count)
        self._plateau_at: float | None = None
        self._together_at, self._met_at = 0.0, inf
        self._round_at, self._has_answered = 0.0, np.zeros(count, bool)

    def advance(self, now: float, online: Values, starts: Values, crowd: int, day: Day) -> None:
        """Add one tick to ``day``. ``crowd`` counts the vehicles online in the whole fleet."""
        present = online > 0
        day.online_seconds += online.sum() / self._count
        if starts.any():
            day.trips += starts.sum() / self._count
            self._receive_data(starts)
        if self._workload.options.evaluate_on_nodes:
            self._evaluate(now, present, day)
        if not self._steps:
            day.continuous_seconds += online.sum() / self._count
            return
        begin, is_together = now, self._is_together(now, crowd)
        voters = present if is_together else self._trips > 0
        if is_together and self._learns(voters):
            begin += self._train_continuously(now, online, crowd, day)
        if self._learns(voters):
            self._plateau_at, self._pauses[:] = None, 0.0
        elif self._plateau_at is None:
            self._plateau_at = begin
        if not is_together or self._plateau_at is not None:
            self._take_turns(begin, now + TICK_SECONDS, present, is_together, day)

    def _receive_data(self, starts: Values) -> None:
        work = self._workload
        self._trips += starts
        share = self._trips / (MONTH_DAYS * work.schedule.trips_a_day)
        grows = work.first_examples < work.examples
        self._examples = np.maximum(grows * share * work.examples, work.first_examples)
        has_grown = self._examples >= (1 + STOPPING.new_share) * self._held
        self._done[has_grown & (self._done >= 1)] = 0.0
        self._held = np.where(self._done < 1, self._examples, self._held)

    def _evaluate(self, now: float, present: Mask, day: Day) -> None:
        options = self._workload.options
        spacing = options.evaluation_seconds or spacing_seconds(now)
        if 2 * self._has_answered.sum() > self._count and now >= self._round_at + spacing:
            self._round_at, self._has_answered[:] = now, False
        models = 2 if self._round_at else 1  # The candidate, and after version 0 the best so far.
        day.evaluations += models * (present & ~self._has_answered).sum() / self._count
        self._has_answered |= present

    def _is_together(self, now: float, crowd: int) -> bool:
        if not algorithm.are_together(crowd, self._workload.vehicles):
            self._met_at = inf
            return False
        self._met_at = min(self._met_at, now)
        is_usually_apart = now > self._together_at + RULES.apart_days * DAY_SECONDS
        if is_usually_apart and now < self._met_at + RULES.meeting_seconds:
            return False
        self._together_at = now
        return True

    def _learns(self, voters: Mask) -> bool:
        return not algorithm.is_plateau((self._done[voters] < 1).sum(), voters.sum(), RULES)

    def _updates_to_plateau(self, steps: float, examples: Values) -> Values:
        """Return how many updates of this many ``steps`` take a vehicle to its plateau."""
        learner, window_steps = self._learner, np.minimum(examples, STOPPING.window_steps)
        window = np.maximum(window_steps / steps, STOPPING.window_updates)
        fitting = np.minimum(learner.steps_per_example * examples, self._workload.plateau_steps)
        return np.maximum(learner.windows * window, fitting / steps)

    def _train_continuously(self, now: float, online: Values, crowd: int, day: Day) -> float:
        """Train until the tick ends or most vehicles are on a plateau; return those seconds."""
        present, duty = online > 0, min(RULES.cohort_nodes / crowd, 1.0)
        whole = self._updates_to_plateau(self._update_steps, self._examples)
        rate = duty * online / TICK_SECONDS / self._update_seconds
        left = np.sort((1 - self._done[present]) * whole[present] / rate[present])
        seconds = min(float(left[len(left) // 2]) + 1, TICK_SECONDS)
        self._done += seconds * rate / whole
        self._worked_at[present] = now + seconds
        day.continuous_seconds += seconds * duty * online.sum() / TICK_SECONDS / self._count
        return seconds

    def _take_turns(
        self, begin: float, end: float, present: Mask, is_together: bool, day: Day
    ) -> None:
        """Give turns until ``end``. Only the first pauses of a plateau are shorter than a tick."""
        work = self._workload
        grows = work.first_examples < work.examples
        while (due := present & ((times := self._due_at(is_together).clip(begin)) < end)).any():
            for index in np.flatnonzero(due).tolist():
                steps = self._turn_steps(index)
                self._worked_at[index] = worked_at = times[index] + steps * work.step_seconds
                self._done[index] += 1 / self._updates_to_plateau(steps, self._examples[index])
                if self._plateau_at is not None:
                    age = worked_at - self._plateau_at
                    self._pauses[index] = algorithm.plateau_pause(age, grows, RULES)
                day.turns += 1 / self._count
                day.turn_steps += steps / self._count

    def _turn_steps(self, index: int) -> int:
        steps, examples = self._steps, round(self._examples[index])
        if self._plateau_at is None and self._learner.takes_long_turns:
            steps = algorithm.long_turn_steps(examples, steps, self._steps_max, RULES)
        return min(steps, max(round(RULES.turn_seconds_max / self._workload.step_seconds), 1))

    def _due_at(self, is_together: bool) -> Values:
        vehicles, worked_at = self._workload.vehicles, self._worked_at
        fair = np.full(self._count, 0 if is_together else algorithm.turn_interval(vehicles, RULES))
        if vehicles <= RULES.turn_nodes:
            others = (worked_at > worked_at[:, None]).sum(1)
            fair[2 * (others + 1) > vehicles] = 0
        return np.asarray(worked_at + np.maximum(fair, self._pauses))
