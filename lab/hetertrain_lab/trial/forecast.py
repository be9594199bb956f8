"""The forecast of ``hetertrain try``: what does a fleet of any size cost, and for how long?

The trial measures the task, and ``hetertrain_cloud.forecast`` projects the costs from that. The
days come from the task's own learning: in ``turns``, or in the trial if training is continuous.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from itertools import accumulate
from math import ceil, inf, log2, sqrt
from statistics import fmean

import numpy as np

from hetertrain.cli.progress import track, working
from hetertrain.core.messages import Need
from hetertrain.errors import HetertrainError
from hetertrain.text import duration, many
from hetertrain_cloud.forecast.activity import Workload
from hetertrain_cloud.forecast.costs import Costs, Span, estimate, rounded
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS
from hetertrain_lab.reports.report import Part, format_number
from hetertrain_lab.sim.simulator import memory_directory
from hetertrain_lab.trial.fleet import FleetRun
from hetertrain_lab.trial.gap import Scale
from hetertrain_lab.trial.turns import TurnLoop
from hetertrain_lab.trial.updates import UPDATES_MIN

GAIN_SHARE = 0.95
STEPS_FACTOR = 4
"""The simulated turns have up to this many times the steps of the trial's fleet."""
TURNS_MIN = 16
"""Fewer simulated turns do not show how a curve goes on."""
FADING = (0.6, 0.0, 0.9)
"""Beyond the simulated days, each doubling of the time gains this share of the doubling before: in
the likely case, at least, and at most."""
ERROR_FACTOR = 1.5
"""The range of days is at least this wide on each side, because one seed and a sample decide it."""


@dataclass(frozen=True, slots=True)
class Duration:
    """When the fleet has ``GAIN_SHARE`` of what it gains in its first month."""

    days: Span | None
    basis: str
    """What the days rest on, or why they are not known."""
    level: float | None = None
    """The headline metric's value at that point."""


@dataclass(frozen=True, slots=True)
class Forecast:
    """The projected costs and duration of a job."""

    costs: Costs
    duration: Duration
    metric: str
    num_simulated: int

    def results(self) -> dict[str, object]:
        """Return the forecast as ``--json`` has it."""
        costs, work, days = self.costs, self.costs.workload, self.duration.days
        return {
            "vehicles": work.vehicles,
            "minutes_a_day": work.schedule.minutes_a_day,
            "first_month_megabytes": asdict(costs.first_megabytes),
            "later_month_megabytes": asdict(costs.later_megabytes),
            "cloud_first_month_megabytes": asdict(costs.first_megabytes.times(work.vehicles)),
            "cloud_later_month_megabytes": asdict(costs.later_megabytes.times(work.vehicles)),
            "cpu_minutes_a_day": asdict(costs.cpu_minutes),
            "days_to_95_percent": None if days is None else asdict(days),
            "level": self.duration.level,
            "trains_continuously": costs.trains_continuously,
            "continuous_megabytes_per_hour": costs.continuous_megabytes_per_hour,
            "notes": list(self.notes),
        }

    @property
    def notes(self) -> tuple[str, ...]:
        """Sentences that say what was simulated, what is projected, and what is assumed."""
        costs, work = self.costs, self.costs.workload
        data = "has all its data from the start"
        if work.first_examples < work.examples:
            data = "records that many in each month"
        projected = (
            f"Traffic and CPU time are projected from the job's rules, for {work.size:,} shared "
            f"values and {duration(work.step_seconds)} a step. The {self.num_simulated} simulated "
            f"vehicles have {work.examples:,} examples on average, and each vehicle {data}. "
            "Traffic counts both directions and evaluations, but no package or release."
        )
        continuous = (costs.continuous_text,) * costs.trains_continuously
        return (*continuous, projected, self.duration.basis)

    def part(self) -> Part:
        """Return the forecast's table and notes."""
        costs, work = self.costs, self.costs.workload
        level = f" ({self.metric} {format_number(self.duration.level)})"
        is_large = work.vehicles * costs.first_megabytes.likely >= 1000
        unit, factor = ("GB", work.vehicles / 1000) if is_large else ("MB", work.vehicles)
        figures = {
            "MB of a vehicle, first month": costs.first_megabytes,
            "MB of a vehicle, later months": costs.later_megabytes,
            f"{unit} of the cloud, first month": costs.first_megabytes.times(factor),
            f"{unit} of the cloud, later months": costs.later_megabytes.times(factor),
            "CPU minutes of training a day": costs.cpu_minutes,
            "days until 95 % of the gain" + level * bool(self.duration.days): self.duration.days,
        }
        rows = [
            (name, "–", "–") if span is None else (name, rounded(span.likely), span.range_text)
            for name, span in figures.items()
        ]
        minutes = work.schedule.minutes_a_day
        title = f"Forecast for {work.vehicles:,} vehicles that drive {minutes:g} minutes a day"
        return Part((title, ("", "likely", "range"), rows), self.notes)


def forecast(run: FleetRun, vehicles: int) -> Forecast:
    """Project a run's job to this many ``vehicles`` on the trial's schedule.

    A task that fails on a part of its data gets no days, and the notes say why.
    """
    work, seed = _workload(run, vehicles), run.probe.settings.seed
    with memory_directory() as folder:
        try:
            with working("projects the costs"):
                loop = TurnLoop(run.probe, folder)
                first = loop.first_examples(1 / (MONTH_DAYS * work.schedule.trips_a_day))
                costs = estimate(replace(work, first_examples=first), seed)
            found = _duration(run, costs, loop)
        except HetertrainError as error:
            costs = estimate(work, seed)
            reason = f"The days are not known, because the task failed as its data grew: {error}"
            found = Duration(None, reason)
    return Forecast(costs, found, run.headline.name, len(run.probe.nodes))


def _workload(run: FleetRun, vehicles: int) -> Workload:
    result, schedule = run.result, run.scheduled.vehicles[0].schedule
    assert schedule is not None, "over_days has set it"
    work = Workload(
        vehicles=vehicles,
        size=run.num_parameters,
        schedule=schedule,
        options=run.scheduled.options(),
        step_seconds=run.timing.step_seconds,
        examples=round(fmean(run.probe.examples.values())),
    )
    if run.timing.steps is None or result.updates < UPDATES_MIN * len(run.vehicles):
        return work
    rate = (result.bytes_up + result.bytes_down) / len(run.vehicles) / result.seconds
    has_plateau = 2 * sum(each.need == Need.LEARNING for each in run.vehicles) < len(run.vehicles)
    return replace(
        work,
        update_bytes=(result.bytes_up + result.bytes_down) / result.updates
        if work.options.turn_steps()
        else rate * work.update_seconds,
        plateau_steps=run.steps if has_plateau else inf,
    )


def _duration(run: FleetRun, costs: Costs, loop: TurnLoop) -> Duration:
    work, scale, num_sampled = costs.workload, run.scale, len(run.probe.nodes)
    if not scale.is_behind(scale.curve[0][1], scale.best(), 0.0):
        return Duration(None, "The days are not known, because the trial's fleet gained nothing.")
    if run.probe.settings.days == MONTH_DAYS and work.vehicles == num_sampled:
        at, level = time_to_gain(scale)
        days = _widened([at / DAY_SECONDS])
        return Duration(days, "The days are those of the simulated month.", level)
    if costs.trains_continuously:
        return _continuously(run, costs)
    with track("simulates turns", 1.0) as on_progress:
        month, steps_max = costs.days[:MONTH_DAYS], STEPS_FACTOR * run.result.steps
        curve = loop.run(work, month, run.headline.name, steps_max, on_progress)
        on_progress(1.0)
    return _in_turns(Scale(run.headline, [(0.0, scale.curve[0][1]), *curve]), loop, work)


def _continuously(run: FleetRun, costs: Costs) -> Duration:
    """Take the trial's steps for granted: this fleet is limited by its data more than by them."""
    work, (at, level) = costs.workload, time_to_gain(run.scale)
    needed = run.steps * at / run.result.seconds * work.step_seconds
    totals = accumulate(day.continuous_seconds for day in costs.days)
    by_steps = next((day for day, total in enumerate(totals, 1) if total >= needed), None)
    if by_steps is None:
        return Duration(None, "The days are not known: vehicles rest before the trial's steps.")
    basis = (
        "The days are projected from the trial, whose vehicles had 95 % of its gain after "
        f"{duration(needed)} of training."
    )
    by_data = by_steps
    if work.first_examples < work.examples:
        by_data = ceil(MONTH_DAYS * len(run.probe.nodes) / work.vehicles)
        basis += f" On day {by_data}, the fleet has as much data as the sample."
    days = _widened([sqrt(by_steps * max(by_steps, by_data)), by_steps, max(by_steps, by_data)])
    return Duration(days, f"{basis} A longer run or more data can gain more, and later.", level)


def _in_turns(scale: Scale, loop: TurnLoop, work: Workload) -> Duration:
    end, turns = scale.curve[-1][0], many(loop.num_turns, "turn")
    if end < MONTH_DAYS and loop.num_turns < TURNS_MIN:
        return Duration(None, f"The days are not known from only {turns}: use more --steps.")
    if not scale.is_behind(scale.curve[0][1], scale.best(), 0.0):
        return Duration(None, f"The days are not known, because {turns} gained nothing.")
    found = [time_to_gain(_extended(scale, fading)) for fading in FADING]
    basis = (
        f"The days refer to the first month's gain. They rest on {turns} with real gradients on "
        f"the sample's data, which {work.vehicles:,} vehicles take in {rounded(end)} days"
    )
    if end < MONTH_DAYS:
        basis += "; the rest of the month is projected"
    basis += f". The model then had {scale.headline.name} {format_number(scale.best())}."
    return Duration(_widened([days for days, _ in found]), basis, found[0][1])


def _extended(scale: Scale, fading: float) -> Scale:
    """Continue a curve over days to the end of the month."""
    (*_, (end, _)), best = scale.curve, scale.best()
    days, values = zip(*((at, scale.best(at)) for at, _ in scale.curve), strict=True)
    gain = best - float(np.interp(end / 2, days, values))
    later = [
        (float(day), best + gain * fading * (1 - fading ** log2(day / end)) / (1 - fading))
        for day in range(int(end) + 1, MONTH_DAYS + 1)
    ]
    return Scale(scale.headline, [*scale.curve, *later])


def time_to_gain(scale: Scale) -> tuple[float, float]:
    """Return when a curve first has ``GAIN_SHARE`` of its gain, and that value."""
    first = scale.curve[0][1]
    level = first + GAIN_SHARE * (scale.best() - first)
    return next(at for at, value in scale.curve if scale.lead(value, level) >= 0), level


def _widened(days: Sequence[float]) -> Span:
    """Return whole days: the first is the likely one, and the range spans all."""
    likely = ceil(days[0])
    low, high = min(*days, likely / ERROR_FACTOR), max(*days, likely * ERROR_FACTOR)
    return Span(likely, max(int(low), 1), ceil(high))
