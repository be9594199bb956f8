"""The forecast of ``hetertrain try``: what does a fleet of any size cost, and for how long?

The trial measures the task, and ``hetertrain_cloud.forecast`` projects the costs from that. The
days come from ``duration``.
"""

from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from math import ceil, inf
from pathlib import Path
from statistics import fmean
from time import process_time

from hetertrain._cli.progress import working
from hetertrain_cloud.forecast.activity import Workload
from hetertrain_cloud.forecast.costs import Costs, estimate, rounded
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS
from hetertrain_core.base.errors import HetertrainError, TaskError
from hetertrain_core.base.text import duration, many
from hetertrain_core.protocol.messages import Need
from hetertrain_core.releases.files.compression import compressed_sizes
from hetertrain_core.releases.packages.packages import files_of
from hetertrain_lab.reports.overview import ReportPart
from hetertrain_lab.reports.report import format_number
from hetertrain_lab.sim.simulator import memory_directory
from hetertrain_lab.trial.analysis.duration import Duration, measure_duration, time_to_gain, unknown
from hetertrain_lab.trial.checks.updates import UPDATES_MIN
from hetertrain_lab.trial.fleet import TURNS_MIN, FleetRun
from hetertrain_lab.trial.turns import TurnLoop, obstacle_to, run_turns, steps_needed


@dataclass(frozen=True, slots=True)
class Forecast:
    """The projected costs and duration of a job."""

    costs: Costs
    duration: Duration
    metric: str
    num_simulated: int
    most_gain: Duration | None = None
    """Until 95 % of the gain over the untrained model, or None if the final gain is unknown."""
    origin: str = ""
    """A sentence on the run that has measured the days, if that is not the reported one."""

    def results(self) -> dict[str, object]:
        """Return the forecast as ``--json`` has it."""
        costs, work, days = self.costs, self.costs.workload, self.duration.days
        most = self.most_gain or Duration(None, "")
        return {
            "vehicles": work.vehicles,
            "minutes_a_day": work.schedule.minutes_a_day,
            "first_month_megabytes": asdict(costs.first_megabytes),
            "later_month_megabytes": asdict(costs.later_megabytes),
            "cloud_first_month_megabytes": asdict(costs.first_megabytes.times(work.vehicles)),
            "cloud_later_month_megabytes": asdict(costs.later_megabytes.times(work.vehicles)),
            "package_megabytes": costs.package_bytes / 1e6,
            "cpu_minutes_a_day": asdict(costs.cpu_minutes),
            "days": days and asdict(days),
            "reaches": self.duration.level,
            "days_to_95_percent": most.days and asdict(most.days),
            "level": most.level,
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
            f"Traffic counts both directions and evaluations. {costs.package_text}"
        )
        continuous = (costs.continuous_text,) * costs.trains_continuously
        return (*continuous, costs.budget_text, projected, self.duration.basis)

    def part(self) -> ReportPart:
        """Return the forecast's table and notes."""
        costs, work = self.costs, self.costs.workload
        level = f" until {self.metric} {format_number(self.duration.level)}"
        is_large = work.vehicles * costs.first_megabytes.likely >= 1000
        unit, factor = ("GB", work.vehicles / 1000) if is_large else ("MB", work.vehicles)
        figures = {
            "traffic per vehicle (MB), first month": costs.first_megabytes,
            "traffic per vehicle (MB), later months": costs.later_megabytes,
            f"cloud traffic ({unit}), first month": costs.first_megabytes.times(factor),
            f"cloud traffic ({unit}), later months": costs.later_megabytes.times(factor),
            "CPU minutes a day, median vehicle": costs.cpu_minutes,
            "days" + level * bool(self.duration.days): self.duration.days,
        }
        rows = [
            (name, "unknown", "") if span is None else (name, rounded(span.likely), span.range_text)
            for name, span in figures.items()
        ]
        minutes = work.schedule.minutes_a_day
        title = f"Forecast for {work.vehicles:,} vehicles that drive {minutes:g} minutes a day"
        note = self.origin if self.duration.days else self.duration.basis
        method = tuple(each for each in self.notes if each != note)
        return ReportPart((title, ("", "likely", "range"), rows), (note,) * bool(note), method)


def forecast(sample: FleetRun, vehicles: int, fleet: FleetRun | None = None) -> Forecast:
    """Project a job to this many ``vehicles`` on the trial's schedule.

    ``fleet`` is the run of that fleet, by default the ``sample``'s own. If it has not followed the
    trips, turns are simulated for the days, with no more steps and CPU time than that run took.
    Where the days are unknown, the notes say why.
    """
    began = process_time()
    costs, run = costs_of(sample, vehicles), fleet or sample
    known = partial(Forecast, costs, metric=run.headline.name, num_simulated=sample.size)
    if not run.is_on_trips and not obstacle_to(sample, costs):
        steps = run.result.steps - _longest_turn(costs)  # The last turn is finished.
        seconds = run.cpu_seconds - (process_time() - began)
        if why := _why_futile(sample, costs, steps, seconds):
            return known(unknown(why))
        try:
            run = run_turns(sample, costs, steps, "Simulating turns", seconds)
        except HetertrainError as error:
            return known(unknown(f"the task failed as its data grew: {error}"))
        origin = (
            f"This {run.headline.name} was measured in a second simulation, in which the vehicles "
            f"took {many(run.result.versions, 'turn')} in {duration(run.result.seconds)}."
        )
        known = partial(known, origin=origin)
    is_final = run.result.seconds >= MONTH_DAYS * DAY_SECONDS or not run.scale.late_gain
    most_gain = measure_duration(run, costs, time_to_gain) if is_final else None
    return known(measure_duration(run, costs), most_gain=most_gain)


def _longest_turn(costs: Costs) -> int:
    days = costs.days[:MONTH_DAYS]
    return ceil(max((day.most_turn_steps / day.turns for day in days if day.turns), default=0))


def _why_futile(sample: FleetRun, costs: Costs, steps: int, seconds: float) -> str:
    """Say why turns within so many ``steps`` and CPU ``seconds`` could show no days, or ""."""
    needed, remedy = steps_needed(sample, costs), f"Use more --steps, or --days {MONTH_DAYS}"
    if needed is None:
        return f"this fleet takes fewer than {TURNS_MIN} turns in a month"
    if needed >= steps:
        return (
            f"simulating them would take about {rounded(needed)} steps, and this run has made "
            f"{rounded(sample.result.steps)}. {remedy}"
        )
    return f"simulating them would take longer than this run. {remedy}" * (seconds <= 0)


def costs_of(sample: FleetRun, vehicles: int) -> Costs:
    """Project the traffic, the CPU time and the turns of this many ``vehicles``, once."""
    if vehicles not in sample.costs:
        sample.costs[vehicles] = _estimate(sample, vehicles)
    return sample.costs[vehicles]


@working("Projecting the job's activity")
def _estimate(run: FleetRun, vehicles: int) -> Costs:
    work, settings = _workload(run, vehicles), run.probe.settings
    # A task that fails on a part of its data is reported when its turns are simulated.
    with memory_directory() as folder, suppress(HetertrainError):
        share = 1 / (MONTH_DAYS * work.schedule.trips_a_day)
        loop = TurnLoop(run.probe, folder, work.options)
        work = replace(work, first_examples=loop.first_examples(share))
    costs = estimate(work, settings.seed)
    # A task that is installed, or cannot be packed, has no package.
    with suppress(OSError, TaskError):
        files = files_of(Path(settings.task.partition(":")[0]).resolve())
        costs = costs.with_package(sum(compressed_sizes(files.values())))
    return costs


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
    # Vehicles that wait for each other in the trial would mostly be alone on their trips.
    if work.options.sync_policy().hold_after_update:
        return work
    if run.timing.steps is None or result.updates < UPDATES_MIN * len(run.vehicles):
        return work
    has_plateau = 2 * sum(each.need == Need.LEARNING for each in run.vehicles) < len(run.vehicles)
    return replace(
        work,
        update_bytes=(result.bytes_up + result.bytes_down) / result.updates,
        plateau_steps=run.steps if has_plateau else inf,
    )
