"""How many days does a fleet need for its result?

Every value of the metric here was measured in a simulation. No curve is extrapolated, so the days
are unknown wherever no simulation has shown them.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from math import ceil

from hetertrain_cloud.forecast.costs import Costs, Span, rounded
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS
from hetertrain_lab.trial.fleet import FleetRun
from hetertrain_lab.trial.gap import Scale

GAIN_SHARE = 0.95
ERROR_FACTOR = 2
"""The range of days is this wide on each side, because one seed and a sample decide it."""


@dataclass(frozen=True, slots=True)
class Duration:
    """When the fleet's headline metric reaches a level."""

    days: Span | None
    basis: str
    """What the days rest on, or why they are not known."""
    level: float | None = None
    """That level, which a simulation has reached."""


def unknown(reason: str) -> Duration:
    """Return the duration of a fleet for which there is no evidence."""
    return Duration(None, f"The days are unknown, because {reason}.")


def time_to_gain(scale: Scale) -> tuple[float, float]:
    """Return when a curve first has ``GAIN_SHARE`` of its gain, and that value."""
    first = scale.curve[0][1]
    level = first + GAIN_SHARE * (scale.best() - first)
    return next(at for at, value in scale.curve if scale.lead(value, level) >= 0), level


def time_to_result(scale: Scale) -> tuple[float, float]:
    """Return the first point of a curve that is not clearly behind its best one."""
    return next(point for point in scale.curve if not scale.is_behind(point[1], scale.best()))


def measure_duration(
    run: FleetRun, costs: Costs, find: Callable[[Scale], tuple[float, float]] = time_to_result
) -> Duration:
    """Return the days until the point that ``find`` picks on a run's curve.

    ``costs`` belong to the fleet in question. Unless that fleet trains continuously, the run must
    have followed its trips.
    """
    scale = run.scale
    if run.is_on_trips and run.size != costs.workload.vehicles:
        return unknown("the trips of this fleet were not simulated")
    if not (run.is_on_trips or costs.trains_continuously):
        return unknown("only --days simulates this fleet's trips with these job options")
    if run.too_short:
        return unknown(f"the simulation is too short: {run.too_short}")
    if scale.lead(scale.best(), scale.curve[0][1]) <= 0:
        return unknown("the model did not improve")
    at, level = find(scale)
    if run.is_on_trips:
        days = rounded(run.result.seconds / DAY_SECONDS)
        how = "turns with real gradients" if run.is_in_turns else "trips"
        basis = f"The days are measured in {days} days of simulated {how}."
        return Duration(_widened(at / DAY_SECONDS), basis, level)
    return _continuously(run, costs, at, level)


def _continuously(run: FleetRun, costs: Costs, at: float, level: float) -> Duration:
    work = costs.workload
    needed = run.result.steps / run.size * min(at / run.planned_seconds, 1.0) * work.step_seconds
    totals = accumulate(day.continuous_seconds for day in costs.days)
    days = next((day for day, total in enumerate(totals, 1) if total >= needed), None)
    if days is None:
        return unknown("vehicles stop training before they have made as many steps as in this run")
    data_days = ceil(MONTH_DAYS * min(len(run.probe.nodes) / work.vehicles, 1.0))
    if work.first_examples < work.examples and data_days > days:
        return unknown(
            f"this run began with data that the fleet records in {data_days} days. Use --days to "
            "simulate its arrival"
        )
    basis = "The days are those in which a vehicle makes as many steps as it needed in this run."
    return Duration(_widened(days), basis, level)


def _widened(days: float) -> Span:
    likely = max(ceil(days), 1)
    return Span(likely, max(likely // ERROR_FACTOR, 1), likely * ERROR_FACTOR)
