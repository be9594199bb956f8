"""How many days does a fleet need for most of what it gains in its first month?

A fleet in turns is simulated on the sample (``turns``), and that curve is projected in two ways: to
the steps of the whole month, and to the data of the whole fleet. A fleet that trains continuously
has steps in plenty, so the trial itself says how many it needs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import ceil, expm1, inf, log2, sqrt
from pathlib import Path

import numpy as np

from hetertrain.cli.progress import track
from hetertrain.core.strategies import AUTO
from hetertrain.text import duration, many
from hetertrain_cloud.forecast.costs import Costs, Span, rounded
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS
from hetertrain_lab.reports.report import format_number
from hetertrain_lab.trial.fleet import FleetRun
from hetertrain_lab.trial.gap import Scale
from hetertrain_lab.trial.turns import TurnLoop

GAIN_SHARE = 0.95
STEPS_FACTOR, CPU_SECONDS = 3, 90.0
"""A simulation of turns has this many times the steps of the trial's fleet, or else those of
``TURNS_MIN`` turns. All of them together take about this much CPU time at most."""
TURNS_MIN = 16
"""Fewer simulated turns do not show how a curve goes on."""
FADING = 0.85
"""A further doubling of the steps or the data gains at most this share of the doubling before."""
OUTLOOKS = (1.0, 0.0, 2.0)
"""Factors on what is projected beyond the simulation: the likely one, the least and the most."""
ERROR_FACTOR = 2
"""The range of days is at least this wide on each side, because one seed and a sample decide it."""


@dataclass(frozen=True, slots=True)
class Duration:
    """When the fleet has ``GAIN_SHARE`` of what it gains in its first month."""

    days: Span | None
    basis: str
    """What the days rest on, or why they are not known."""
    level: float | None = None
    """The headline metric's value at that point."""


def _unknown(reason: str) -> Duration:
    return Duration(None, f"Convergence time is unknown, because {reason}.")


def project_duration(run: FleetRun, costs: Costs, folder: Path) -> Duration:
    """Return the days of the fleet that has these ``costs``; ``folder`` takes data that arrives.

    Raises:
        TaskError, TrainError: the task fails on a part of its data.
    """
    scale = run.scale
    if not _has_improved(scale):
        return _unknown("the model did not improve")
    if run.probe.settings.days == MONTH_DAYS and costs.workload.vehicles == len(run.probe.nodes):
        at, level = time_to_gain(scale)
        days = _widened([at / DAY_SECONDS])
        return Duration(days, "Convergence time is measured in the simulated month.", level)
    if costs.trains_continuously:
        return _continuously(run, costs)
    strategy = costs.workload.options.strategy_config()
    if strategy.has_optimizer and strategy.name != AUTO:
        return _unknown(f"only --days simulates turns with the strategy {strategy.name}")
    return _in_turns(run, costs, folder)


def time_to_gain(scale: Scale) -> tuple[float, float]:
    """Return when a curve first has ``GAIN_SHARE`` of its gain, and that value."""
    first = scale.curve[0][1]
    level = first + GAIN_SHARE * (scale.best() - first)
    return next(at for at, value in scale.curve if scale.lead(value, level) >= 0), level


def _has_improved(scale: Scale) -> bool:
    return scale.lead(scale.best(), scale.curve[0][1]) > 0


def _continuously(run: FleetRun, costs: Costs) -> Duration:
    work, (at, level) = costs.workload, time_to_gain(run.scale)
    needed = run.steps * min(at / run.planned_seconds, 1.0) * work.step_seconds
    totals = accumulate(day.continuous_seconds for day in costs.days)
    by_steps = next((day for day, total in enumerate(totals, 1) if total >= needed), None)
    if by_steps is None:
        return _unknown("vehicles stop training before they have made as many steps as in this run")
    basis = (
        "Convergence time is projected from this run, whose vehicles reached 95 % of its gain "
        f"after {duration(needed)} of training."
    )
    by_data = by_steps
    if work.first_examples < work.examples:
        by_data = ceil(MONTH_DAYS * len(run.probe.nodes) / work.vehicles)
        basis += f" On day {by_data}, the fleet has as much data as the sample."
    days = _widened([sqrt(by_steps * max(by_steps, by_data)), by_steps, max(by_steps, by_data)])
    return Duration(days, f"{basis} A longer run or more data can gain more, and later.", level)


def _in_turns(run: FleetRun, costs: Costs, folder: Path) -> Duration:
    work, month = costs.workload, costs.days[:MONTH_DAYS]
    data_factor = work.vehicles / len(run.probe.nodes) if work.first_examples < work.examples else 1

    def simulate(title: str, share: float, steps: int, seconds: float) -> tuple[TurnLoop, Scale]:
        with track(title, 1.0) as on_progress:
            loop = TurnLoop(run.probe, folder / str(share), share)
            curve = loop.run(work, month, run.headline.name, steps, seconds, on_progress)
            on_progress(1.0)
        return loop, Scale(run.headline, [(0.0, run.scale.curve[0][1]), *curve])

    longest = max((day.turn_steps / day.turns for day in month if day.turns), default=1.0)
    budget = max(STEPS_FACTOR * run.result.steps, TURNS_MIN * ceil(longest))
    seconds = CPU_SECONDS / (2 if data_factor > 1 else 1)
    loop, scale = simulate("Simulating turns", 1.0, budget, seconds)
    end, turns = scale.curve[-1][0], many(loop.num_turns, "turn")
    if end < MONTH_DAYS and loop.num_turns < TURNS_MIN:
        return _unknown(f"this machine simulated only {turns} of training in {duration(seconds)}")
    if not _has_improved(scale):
        return _unknown(f"{turns} did not improve the model")
    basis = (
        f"Convergence time refers to the first month's gain. The sample's vehicles took {turns} "
        f"with real gradients, as many as {work.vehicles:,} vehicles take in {rounded(end)} days, "
        f"and reached {run.headline.name} {format_number(scale.best())}."
    )
    if end < MONTH_DAYS:
        basis += " The rest of the month is projected."
    data_gain = 0.0
    if data_factor > 1:
        _, half = simulate("Simulating turns on half of the data", 0.5, loop.num_steps, inf)
        data_gain = max(scale.lead(scale.best(), half.best()), 0.0)
        basis += (
            f" With half of their data they reached {format_number(half.best())}. That difference "
            "is projected to the data of the whole fleet."
        )
    steps = [0.0, *accumulate(day.turn_steps for day in month)]
    curves = (_projected(scale, steps, data_factor, data_gain, each) for each in OUTLOOKS)
    found = list(map(time_to_gain, curves))
    return Duration(_widened([days for days, _ in found]), basis, found[0][1])


def _projected(
    scale: Scale, steps: Sequence[float], data_factor: float, data_gain: float, outlook: float
) -> Scale:
    """Return a month's curve of the whole fleet, from one that was simulated on the sample.

    Args:
        scale: the simulated curve over days.
        steps: a vehicle's steps until each midnight, from day 0 on.
        data_factor: how many times the sample's data the fleet has at the end of the month.
        data_gain: what the sample's second half had gained at the end of the simulation.
        outlook: a factor on all projected gains.
    """
    score, days = scale.headline.score, [at for at, _ in scale.curve]
    made = np.interp(days, range(len(steps)), steps)
    scores = np.maximum.accumulate([score(value) for _, value in scale.curve])
    earlier, last = np.diff(np.interp(made[-1] * np.array([0.25, 0.5, 1]), made, scores))
    fading = min(max(last / earlier, 0.5), FADING) if earlier else FADING
    curve = [scale.curve[0]]
    for day, total in enumerate(steps[1:], 1):
        gain = last * _doublings(total / made[-1], fading)
        # More data helps only as far as there were steps to use it.
        used = min(total / made[-1], 1.0)
        gain += used * data_gain * _doublings(data_factor * day / MONTH_DAYS, FADING)
        reached = float(np.interp(total, made, scores))
        if room := scale.distance(score(reached)):  # No projection passes a perfect value.
            reached -= room * expm1(-outlook * gain / room)
        curve.append((float(day), score(reached)))
    return Scale(scale.headline, curve)


def _doublings(factor: float, fading: float) -> float:
    """Return what growth by ``factor`` gains, as a multiple of the last doubling's gain."""
    return float(fading * (1 - fading ** log2(max(factor, 1.0))) / (1 - fading))


def _widened(days: Sequence[float]) -> Span:
    """Round estimates to whole days. The first is the likely one, and the range covers them all."""
    likely = ceil(days[0])
    low, high = min(*days, likely / ERROR_FACTOR), max(*days, likely * ERROR_FACTOR)
    return Span(likely, max(int(low), 1), max(min(ceil(high), MONTH_DAYS), likely))
