"""How much a job's mean vehicle trains and evaluates on each day.

A simulation of every message takes hours for a large fleet. Here the rules of
``learning.algorithm`` give rates, which are integrated over the fleet's ``presence``. ``bench
fidelity`` compares the result with full simulations. No loss is computed, so the training until a
plateau is an input.
"""

from dataclasses import dataclass, field
from math import inf

from hetertrain_cloud.evaluation.rounds import spacing_seconds
from hetertrain_cloud.evaluation.sampling import round_share
from hetertrain_cloud.forecast.presence import FleetPresence
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS, UsageSchedule
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_core.aggregation.pacing.budget import EVALUATION_SHARE
from hetertrain_core.aggregation.pacing.period import UPDATES_PER_SECOND
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.recipe import HOUR, RECIPE

RULES, STOPPING = RECIPE.schedule, RECIPE.stopping
LEARNING_STEPS_MAX = RULES.turn_steps_max // 2
"""A loss lengthens a turn to at most so many steps, as in ``algorithm.learning_steps``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A job and its fleet, as far as they decide its costs."""

    vehicles: int
    size: int
    """The number of values that the fleet shares."""
    schedule: UsageSchedule = field(default_factory=UsageSchedule)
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
    """It trains until this ``JobProgress.age``."""
    first_windows: float
    """In turns, it reaches its first plateau only at this age."""
    steps_per_example: float
    """In continuous training, it also makes this many steps for each example."""
    learning_steps: int = 0
    """The loss of a long turn has fallen far enough after this many steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prices:
    """A vehicle's bytes for each thing that it does."""

    trip: float
    online_second: float
    turn: float
    continuous_second: float
    evaluation: float


@dataclass(slots=True)
class Day:
    """What a mean vehicle does in one day."""

    online_seconds: float = 0.0
    turns: float = 0.0
    turn_steps: float = 0.0
    least_turn_steps: float = 0.0
    """The steps of those turns if their loss falls at once."""
    most_turn_steps: float = 0.0
    """Their steps if it never does."""
    continuous_seconds: float = 0.0
    num_bytes: float = 0.0
    is_held: bool = False
    """The job's ``megabytes_per_month`` holds it back."""


class Projection:
    """The course of one job. Its vehicles are alike, so they all vote as the mean one does."""

    def __init__(
        self, work: Workload, learner: Learner, prices: Prices, fleet: FleetPresence
    ) -> None:
        self._work, self._learner, self._prices, self._fleet = work, learner, prices, fleet
        self._steps, self._steps_max = work.options.turn_steps(), work.options.turn_steps_max()
        lacks_steps = algorithm.lacks_steps(work.vehicles, False, RULES)
        self._follows_loss = work.options.sync_policy().awaits_merge and lacks_steps
        self._update_seconds, self._budget = work.update_seconds, work.options.budget(work.size)
        self._grows = work.first_examples < work.examples
        self._examples = self._learnt = float(work.first_examples)
        """What a vehicle holds now, and what it held when the job last improved."""
        self._done, self._windows = 0.0, learner.first_windows
        """The job settles when it has done 1, which takes this many windows of turns."""
        self._plateau_at = self._online_seconds = self._together_at = 0.0
        self._met_at = self._met_until = -inf

    def month(self, number: int) -> list[Day]:
        """Return the days of the job's next month, which has this ``number`` from 0."""
        days, spent = [Day() for _ in range(MONTH_DAYS)], 0.0
        for index, day in enumerate(days):
            date, allowed = number * MONTH_DAYS + index, self._allowed_bytes(index + 1) - spent
            for spell in self._fleet.days[date % len(self._fleet.days)]:
                now, end = date * DAY_SECONDS + spell.start, date * DAY_SECONDS + spell.end
                is_together = spell.is_majority and self._has_met(now, end)
                while now < end:
                    now = self._advance(now, end, spell.share, is_together, allowed, day)
            spent += day.num_bytes
        return days

    def _allowed_bytes(self, days: int) -> float:
        """A month's first turn is always given, and on average half of a later one overdraws."""
        if self._budget is None:
            return inf
        turn = min(self._prices.turn, self._budget.reserve_bytes)
        return max(self._budget.allowed_bytes(days, MONTH_DAYS) + turn / 2, turn)

    def _has_met(self, now: float, end: float) -> bool:
        self._met_at, self._met_until = self._met_at if now == self._met_until else now, end
        is_usually_apart = now > self._together_at + RULES.apart_days * DAY_SECONDS
        if is_usually_apart and end <= self._met_at + RULES.meeting_seconds:
            return False
        self._together_at = end
        return self._budget is None or self._budget.pays_continuous

    def _advance(
        self, now: float, end: float, share: float, is_together: bool, allowed: float, day: Day
    ) -> float:
        """Add to ``day`` for as long as the rates are about constant; return until when."""
        work, prices, fleet = self._work, self._prices, self._fleet
        recorded = work.examples * self._online_seconds / (MONTH_DAYS * fleet.seconds)
        self._examples = max(self._grows * recorded, work.first_examples)
        if self._done >= 1 and self._examples >= (1 + STOPPING.new_share) * self._learnt:
            self._done, self._windows = 0.0, self._learner.windows
        learns, steps = self._done < 1, self._turn_steps(self._learner.learning_steps)
        least, most = self._turn_steps(0), self._turn_steps(LEARNING_STEPS_MAX)
        age = now if learns else now - self._plateau_at
        seconds = min(end - now, age + RULES.pause_seconds_min)
        turns = duty = pace = 0.0
        if not self._steps:
            duty = share
        elif learns and is_together:
            duty = min(share, RULES.cohort_nodes / work.vehicles)
            pace = duty / share / self._continuous_seconds()
        else:
            pause = 0 if learns else algorithm.plateau_pause(age + seconds / 2, self._grows, RULES)
            turns = self._turn_rate(pause, steps * work.step_seconds, share, is_together)
            window = self._window_updates(work.vehicles, steps, is_together=False)
            pace = learns * turns / (self._windows * window)
        cost = turns * prices.turn + duty * prices.continuous_second
        rounds = share * self._evaluation_rate(now + seconds / 2, is_together)
        monthly = EVALUATION_SHARE * self._allowed_bytes(MONTH_DAYS)
        cost += min(rounds * prices.evaluation, share * monthly / (MONTH_DAYS * fleet.seconds))
        paid = min(seconds, max(allowed - day.num_bytes, 0.0) / cost)
        if learns and self._done + pace * paid >= 1:
            seconds = paid = (1 - self._done) / pace
            self._done, self._plateau_at, self._learnt = 1.0, now + seconds, self._examples
        self._done += pace * paid
        self._online_seconds += share * seconds
        idle = prices.online_second + prices.trip * fleet.trips / fleet.seconds
        day.num_bytes += cost * paid + idle * share * seconds
        day.online_seconds += share * seconds
        day.turns += turns * paid
        day.turn_steps += turns * paid * steps
        day.least_turn_steps += turns * paid * least
        day.most_turn_steps += turns * paid * most
        day.continuous_seconds += duty * paid
        day.is_held |= paid < seconds
        return now + seconds

    def _window_updates(self, fleet: int, steps: float, *, is_together: bool) -> float:
        """Return each vehicle's updates in a window. Those of very few steps count less."""
        updates = algorithm.window_updates(fleet, is_together, STOPPING)
        return updates / fleet * max(RULES.turn_steps / steps, 1.0)

    def _continuous_seconds(self) -> float:
        """Return for how long each vehicle that is online must train until the job settles."""
        work, learner, period = self._work, self._learner, self._update_seconds
        window = self._window_updates(work.vehicles, period / work.step_seconds, is_together=True)
        fitting = min(learner.steps_per_example * self._examples, work.plateau_steps)
        return max(learner.windows * window * period, fitting * work.step_seconds)

    def _turn_steps(self, learning_steps: int) -> int:
        """Return the length of a turn whose loss takes so many steps to fall."""
        steps = self._steps
        if self._done < 1:
            steps = max(steps, min(learning_steps * self._follows_loss, self._steps_max))
            steps = algorithm.long_turn_steps(round(self._examples), steps, self._steps_max, RULES)
        return min(steps, max(round(RULES.turn_seconds_max / self._work.step_seconds), 1))

    def _turn_rate(self, pause: float, length: float, share: float, is_together: bool) -> float:
        """Return a vehicle's turns of this ``length`` in a second."""
        vehicles, (first, last), most = self._work.vehicles, self._work.schedule.hours, inf
        fair = 0.0 if is_together else algorithm.turn_interval(vehicles, RULES)
        if vehicles > RULES.turn_nodes:
            most = algorithm.turns_per_second(pause, is_together, RULES)
            pause = pause and max(pause, algorithm.fair_interval(vehicles, most))
        else:  # It is also due once half of the others have begun a trip.
            fair = min(fair, (last - first) * HOUR / (2 * self._fleet.trips))
        return min(share * self._fleet.rate(length + max(fair, pause)), most / vehicles)

    def _evaluation_rate(self, now: float, is_together: bool) -> float:
        """Return a vehicle's rounds in a second online. A round waits for those that are away."""
        options, fleet = self._work.options, self._fleet
        if not options.evaluate_on_nodes:
            return 0.0
        spacing = max(options.evaluation_seconds or spacing_seconds(now), self._update_seconds)
        asked = round_share(
            self._work.vehicles,
            spacing,
            is_on_plateau=self._done >= 1 and not options.evaluation_seconds,
            evaluation_nodes=options.evaluation_nodes,
        )
        return asked * min(fleet.rate(spacing), inf if is_together else fleet.trips / fleet.seconds)
