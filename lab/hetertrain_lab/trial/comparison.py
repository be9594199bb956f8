"""``hetertrain try --compare``: which value of a task parameter or job option suits the fleet best?

Each value trains a fleet with the same seed, data, step time and length. Sizes of the fleet are
compared too, but not ranked.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from hetertrain._task import Task, find_task, make_task
from hetertrain_core.base.errors import SettingsError, TaskError, TrainError
from hetertrain_core.base.text import duration, many
from hetertrain_core.protocol.messages import Reason
from hetertrain_lab.reports.comparison_report import (
    ComparedValue,
    RunStatus,
    SizeFigures,
    ValueComparison,
)
from hetertrain_lab.reports.report import format_number
from hetertrain_lab.trial.analysis.duration import measure_duration
from hetertrain_lab.trial.analysis.forecast import costs_of
from hetertrain_lab.trial.checks.probe import Probe, probe_task
from hetertrain_lab.trial.data import TrialData
from hetertrain_lab.trial.fleet import FleetRun, run_fleet
from hetertrain_lab.trial.options import is_job_option, read_options
from hetertrain_lab.trial.settings import JOB, SIZES, VEHICLES_MAX, TrialSettings
from hetertrain_lab.trial.sizing import Sizing, plan_size
from hetertrain_lab.trial.timing import Timing

LOST_GAIN_SHARE, LOST_VALUE_SHARE = 0.9, 0.25
"""A run has diverged if it ends behind its best version by both of these shares: of what it had
gained, and of the metric's size. The second keeps noise around a good initial model from counting.
"""
REFUSED_SHARE_MAX = 0.25
"""A run has diverged if more than this share of its updates was too large or not finite."""
CATCH_UP_QUARTERS = 2
"""Runs are too short if a value would take the lead in this many more quarters like its last."""


@dataclass(frozen=True, slots=True)
class Chosen:
    """The run that a trial reports in full."""

    sample: FleetRun
    """The run of the sample's own vehicles."""
    fleet: FleetRun
    """The run of the fleet that was asked for, or else ``sample``."""
    sizing: Sizing
    comparison: ValueComparison | None = None


def with_compared_option(settings: TrialSettings) -> TrialSettings:
    """Mark the compared name as a job option, if it is one and no parameter of the task.

    Raises:
        SettingsError: the option also has a fixed value, or would not change the runs.
    """
    name, own = settings.compare.removeprefix(JOB), find_task(settings.task).Parameters
    is_parameter = own is not None and settings.compare in own.model_fields
    if not is_parameter and JOB + name == SIZES:
        return replace(settings, compare=SIZES, compare_values=_sizes(settings))
    if is_parameter or not (is_job_option(name) or settings.compare.startswith(JOB)):
        return settings
    if name in settings.options:
        raise SettingsError(f"{name} is in both --option and --compare: leave out one")
    if name == "pacing" and settings.days is None:
        raise SettingsError("--compare pacing needs --days: otherwise vehicles are never idle")
    return replace(settings, compare=JOB + name)


def _sizes(settings: TrialSettings) -> tuple[int, ...]:
    if settings.num_vehicles is not None:
        raise SettingsError("vehicles is in both --vehicles and --compare: leave out one")
    texts = [str(value).strip() for value in settings.compare_values]
    sizes = tuple(int(text) if text.isdecimal() else 0 for text in texts)
    if len(set(sizes)) < len(sizes) or not all(2 <= size <= VEHICLES_MAX for size in sizes):
        raise SettingsError(
            f"--compare vehicles takes different numbers from 2 to {VEHICLES_MAX:,}"
        )
    return sizes


def check_values(settings: TrialSettings) -> None:
    """Validate every compared value against the task's ``Parameters`` or as a job option.

    Raises:
        TaskError: the task has no such parameter, or does not admit one of the values.
        SettingsError: two values mean the same, or a job would be refused with one.
    """
    # The task's own constructor is left out: if it fails with a value, that is a row of the table.
    task_class = find_task(settings.task)
    bare = type(task_class.__name__, (task_class,), {"__init__": Task.__init__})
    name, seen = settings.compare.removeprefix(JOB), []
    for value in settings.compare_values:
        single = settings.with_value(value)
        try:
            parsed = make_task(bare, single.parameters).parameters, read_options(single.options)
        except TaskError as error:
            raise TaskError(f"--compare {name}={value}: {error}") from error
        if parsed in seen:
            raise SettingsError(f"--compare {name}: {value} repeats an earlier value")
        seen.append(parsed)


def _sizing(samples: Sequence[FleetRun], data: TrialData, compared: str = "") -> Sizing | None:
    """Plan the fleet that was asked for, or return None if that is the sample itself."""
    settings = samples[0].probe.settings
    asked = settings.num_vehicles or 0
    if compared == JOB + "class_offset" and settings.days is None:
        # The sample's own run is continuous, and the option changes only turns.
        return plan_size(samples, max(asked, data.num_vehicles))
    return plan_size(samples, asked) if asked > data.num_vehicles else None


def single_value(sample: FleetRun, data: TrialData) -> Chosen:
    """Simulate the fleet that was asked for. If the task fails there, the sample's run stands."""
    sizing = _sizing([sample], data) or Sizing(sample.size)
    try:
        return Chosen(sample, sizing.simulate(sample), sizing)
    except (TaskError, TrainError) as error:
        return Chosen(sample, sample, replace(sizing, obstacle=f"the task failed there: {error}"))


def compare_values(
    settings: TrialSettings, data: TrialData, plan: Callable[[Sequence[Probe]], Timing]
) -> Chosen:
    """Train a fleet for each value. Choose the best, or the first if the runs are too short.

    ``plan`` chooses the one timing of all runs, from the values with which the task starts.

    Raises:
        TaskError, TrainError: no value has trained.
    """
    name, rows = settings.compare.removeprefix(JOB), dict[str, ComparedValue]()
    probes, samples, runs = dict[str, Probe](), dict[str, FleetRun](), dict[str, FleetRun]()
    for given in settings.compare_values:
        with _failure_as_row(str(given), rows):
            probes[str(given)] = probe_task(settings.with_value(given), data)
    if probes:
        timing = plan(list(probes.values()))
    for value, probe in probes.items():
        with _failure_as_row(value, rows):
            samples[value] = run_fleet(probe, timing, f"Training with {name}={value}")
    sizing = _sizing(list(samples.values()), data, settings.compare) if samples else None
    for value, run in samples.items():
        with _failure_as_row(value, rows):
            runs[value] = sizing.simulate(run, f"with {name}={value}") if sizing else run
    comparison = ValueComparison(parameter=name, is_job_option=name != settings.compare)
    if runs:
        standard = max(runs.values(), key=lambda run: len(run.evaluated_nodes))
        rows |= {value: _candidate(value, run, standard) for value, run in runs.items()}
        subject = many(standard.size, "vehicle")
        comparison = replace(comparison, headline=standard.headline, subject=subject)
    ordered = tuple(rows[str(value)] for value in settings.compare_values)
    comparison = _ranked(replace(comparison, rows=ordered), runs)
    sample = samples[comparison.shown]
    return Chosen(sample, runs[comparison.shown], sizing or Sizing(sample.size), comparison)


def _ranked(comparison: ValueComparison, runs: dict[str, FleetRun]) -> ValueComparison:
    """Choose the value to show, and withhold the ranking if the runs are too short for one."""
    trained = [row.value for row in comparison.rows if row.status is RunStatus.TRAINED]
    if comparison.best is None:
        has_run = any(row.status is not RunStatus.FAILED for row in comparison.rows)
        short = next(filter(None, (run.too_short for run in runs.values())), "")
        raise (TrainError if has_run else TaskError)(
            f"training failed with every value: {'; '.join(comparison.reasons)}"
            + (short and f". The run may be too short: {short}")
        )
    leader = runs[comparison.best.value]
    rivals = [value for value in trained if _catches_up(runs[value], leader)]
    why = leader.too_short
    if rivals and not why:
        why = f"{comparison.parameter}={rivals[0]} was still catching up"
    return replace(comparison, too_short=why, shown=trained[0] if why else comparison.best.value)


def _catches_up(run: FleetRun, leader: FleetRun) -> bool:
    gain = CATCH_UP_QUARTERS * (run.scale.late_gain - leader.scale.late_gain)
    return not run.has_all_days and gain > run.scale.lead(leader.figure, run.figure)


def compare_sizes(sample: FleetRun, sizes: Sequence[int]) -> Chosen:
    """Simulate a fleet of each size on one sample, and choose the largest that has a result."""
    rows, runs = dict[str, ComparedValue](), dict[int, FleetRun]()
    for size in sizes:
        sizing, value = plan_size([sample], size), str(size)
        rows[value] = ComparedValue(value=value, status=RunStatus.UNKNOWN, reason=sizing.obstacle)
        if not sizing.obstacle:
            with _failure_as_row(value, rows):
                run = runs[size] = sizing.simulate(sample)
                rows[value] = _candidate(value, run, sample)
                if run.too_short:
                    rows[value] = replace(
                        rows[value], status=RunStatus.TOO_SHORT, reason=run.too_short
                    )
        rows[value] = replace(rows[value], size=_size_figures(sample, size, runs.get(size)))
    fleet = runs[max(runs)] if runs else sample
    comparison = ValueComparison(
        parameter="vehicles",
        is_job_option=True,
        headline=sample.headline,
        subject="Fleet sizes",
        rows=tuple(rows.values()),
        shown=str(fleet.size),
    )
    return Chosen(sample, fleet, Sizing(fleet.size), comparison)


def _size_figures(sample: FleetRun, size: int, run: FleetRun | None) -> SizeFigures:
    costs = costs_of(sample, size)
    found, simulated = run and measure_duration(run, costs), "nothing"
    if run is not None:
        simulated = (
            f"{duration(run.result.seconds)} {'of trips' if run.is_on_trips else 'all online'}"
        )
    return SizeFigures(
        days=found.days if found else None,
        level=found.level if found else None,
        first_month_megabytes=costs.first_megabytes,
        data=run.data_text if run else "–",
        repeats_data=run is not None and size > sample.size,
        simulated=simulated,
    )


@contextmanager
def _failure_as_row(value: str, rows: dict[str, ComparedValue]) -> Iterator[None]:
    try:
        yield
    except (TaskError, TrainError) as error:
        # A trainer gives this advice only for a loss or a tensor that is not finite.
        is_not_finite = isinstance(error, TrainError) and "lower the learning rate" in str(error)
        status = RunStatus.DIVERGED if is_not_finite else RunStatus.FAILED
        rows[value] = ComparedValue(value=value, status=status, reason=str(error))


def _candidate(value: str, run: FleetRun, standard: FleetRun) -> ComparedValue:
    name = standard.headline.name
    if (run.headline.name, run.headline.direction) != (name, standard.headline.direction):
        reason = f"its headline metric differs: {run.headline.name} ({run.headline.direction})"
        return ComparedValue(value=value, status=RunStatus.INCOMPARABLE, reason=reason)
    status, reason = _judge(run, standard)
    return ComparedValue(
        value=value,
        status=status,
        reason=reason,
        figure=run.best.metrics.get(name),
        last=run.last.metrics.get(name),
        num_clamped=run.updates.num_clamped,
        refused=run.updates.refused,
        curve=tuple(run.result.curve()),
        warnings=run.updates.warnings,
        training=run.training,
    )


def _judge(run: FleetRun, standard: FleetRun) -> tuple[RunStatus, str]:
    """Decide whether a run may count as the best, and say why if it may not."""
    name, score, updates = run.headline.name, run.headline.score, run.updates
    num_wild = sum(updates.refused.get(each, 0) for each in (Reason.TOO_LARGE, Reason.NON_FINITE))
    if num_wild > REFUSED_SHARE_MAX * updates.num_sent:
        return RunStatus.DIVERGED, f"{num_wild} of {updates.num_sent} updates were far too large"
    if (
        name not in run.last.metrics
        or run.last.summary.num_problems > run.best.summary.num_problems
    ):
        return RunStatus.DIVERGED, f"the last version has no {name} on vehicles that had one before"
    first, best, last = (e.metrics[name] for e in (run.result.evaluations[0], run.best, run.last))
    if has_diverged(score(first), score(best), score(last)):
        return (
            RunStatus.DIVERGED,
            f"{name} went from {format_number(best)} to {format_number(last)}",
        )
    if missing := standard.evaluated_nodes - run.evaluated_nodes:
        count = len(standard.evaluated_nodes)
        return RunStatus.INCOMPARABLE, f"its {name} leaves out {len(missing)} of {count} vehicles"
    if score(best) <= score(first):
        return RunStatus.STALLED, f"none of {run.result.versions} versions beat the untrained model"
    return RunStatus.TRAINED, ""


def has_diverged(first: float, best: float, last: float) -> bool:
    """Tell from three scores of a run, where higher is better, whether its model fell apart."""
    size = max(abs(first), abs(best))
    return best - last > max(LOST_GAIN_SHARE * (best - first), LOST_VALUE_SHARE * size)
