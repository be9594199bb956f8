"""``hetertrain try --compare``: which value of a task parameter or job option suits the fleet best?

Each value trains a fleet with the same seed, data, step time and length.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from hetertrain.core.messages import Reason
from hetertrain.errors import SettingsError, TaskError, TrainError
from hetertrain.task import Task, find_task, make_task
from hetertrain_lab.reports.comparison_report import Candidate, Comparison, Status
from hetertrain_lab.reports.report import format_number
from hetertrain_lab.trial.data import TrialData
from hetertrain_lab.trial.fleet import FleetRun, run_fleet
from hetertrain_lab.trial.options import is_job_option, read_options
from hetertrain_lab.trial.probe import Probe, probe_task
from hetertrain_lab.trial.settings import JOB, TrialSettings
from hetertrain_lab.trial.timing import Timing

LOST_GAIN_SHARE, LOST_VALUE_SHARE = 0.9, 0.25
"""A run has diverged if it ends behind its best version by both of these shares: of what it had
gained, and of the metric's size. The second keeps noise around a good initial model from counting.
"""
REFUSED_SHARE_MAX = 0.25
"""A run has diverged if more than this share of its updates was too large or not finite."""


def with_compared_option(settings: TrialSettings) -> TrialSettings:
    """Mark the compared name as a job option, if it is one and no parameter of the task.

    Raises:
        SettingsError: the option also has a fixed value, or would not change the runs.
    """
    name, own = settings.compare.removeprefix(JOB), find_task(settings.task).Parameters
    is_parameter = own is not None and settings.compare in own.model_fields
    if is_parameter or not (is_job_option(name) or settings.compare.startswith(JOB)):
        return settings
    if name in settings.options:
        raise SettingsError(f"{name} is in both --option and --compare: leave out one")
    if name == "pacing" and settings.days is None:
        raise SettingsError("--compare pacing needs --days: otherwise vehicles are never idle")
    return replace(settings, compare=JOB + name)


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


def compare_values(
    settings: TrialSettings, data: TrialData, plan: Callable[[Sequence[Probe]], Timing]
) -> tuple[Comparison, FleetRun | None]:
    """Train a fleet for each value. Return the comparison, and the best run if any qualifies.

    ``plan`` chooses the one timing of all runs, from the values with which the task starts.
    """
    probes, runs, rows = dict[str, Probe](), dict[str, FleetRun](), dict[str, Candidate]()
    for value in settings.compare_values:
        try:
            probes[value] = probe_task(settings.with_value(value), data)
        except (TaskError, TrainError) as error:
            rows[value] = _failure(value, error)
    name = settings.compare.removeprefix(JOB)
    if probes:
        timing = plan(list(probes.values()))
        for value, probe in probes.items():
            try:
                runs[value] = run_fleet(probe, timing, f"Training with {name}={value}")
            except (TaskError, TrainError) as error:
                rows[value] = _failure(value, error)
    comparison = Comparison(parameter=name, is_job_option=name != settings.compare)
    if runs:
        standard = max(runs.values(), key=lambda run: len(run.evaluated_nodes))
        rows |= {value: _candidate(value, run, standard) for value, run in runs.items()}
        comparison = replace(comparison, headline=standard.headline)
    comparison = replace(comparison, rows=tuple(rows[v] for v in settings.compare_values))
    return comparison, None if comparison.best is None else runs[comparison.best.value]


def _failure(value: str, error: TaskError | TrainError) -> Candidate:
    # A trainer gives this advice only for a loss or a tensor that is not finite.
    is_not_finite = isinstance(error, TrainError) and "lower the learning rate" in str(error)
    status = Status.DIVERGED if is_not_finite else Status.FAILED
    return Candidate(value=value, status=status, reason=str(error))


def _candidate(value: str, run: FleetRun, standard: FleetRun) -> Candidate:
    name = standard.headline.name
    if (run.headline.name, run.headline.direction) != (name, standard.headline.direction):
        reason = f"its headline metric differs: {run.headline.name} ({run.headline.direction})"
        return Candidate(value=value, status=Status.INCOMPARABLE, reason=reason)
    status, reason = _judge(run, standard)
    return Candidate(
        value=value,
        status=status,
        reason=reason,
        figure=run.best.metrics.get(name),
        last=run.last.metrics.get(name),
        num_clamped=run.updates.num_clamped,
        refused=run.updates.refused,
        curve=tuple(run.result.curve()),
        warnings=run.updates.warnings,
    )


def _judge(run: FleetRun, standard: FleetRun) -> tuple[Status, str]:
    """Decide whether a run may count as the best, and say why if it may not."""
    name, score, updates = run.headline.name, run.headline.score, run.updates
    num_wild = sum(updates.refused.get(each, 0) for each in (Reason.TOO_LARGE, Reason.NON_FINITE))
    if num_wild > REFUSED_SHARE_MAX * updates.num_sent:
        return Status.DIVERGED, f"{num_wild} of {updates.num_sent} updates were far too large"
    if (
        name not in run.last.metrics
        or run.last.summary.num_problems > run.best.summary.num_problems
    ):
        return Status.DIVERGED, f"the last version has no {name} on vehicles that had one before"
    first, best, last = (e.metrics[name] for e in (run.result.evaluations[0], run.best, run.last))
    if has_diverged(score(first), score(best), score(last)):
        return Status.DIVERGED, f"{name} went from {format_number(best)} to {format_number(last)}"
    if missing := standard.evaluated_nodes - run.evaluated_nodes:
        count = len(standard.evaluated_nodes)
        return Status.INCOMPARABLE, f"its {name} leaves out {len(missing)} of {count} vehicles"
    if score(best) <= score(first):
        return Status.STALLED, f"none of {run.result.versions} versions beat the untrained model"
    return Status.TRAINED, ""


def has_diverged(first: float, best: float, last: float) -> bool:
    """Tell from three scores of a run, where higher is better, whether its model fell apart."""
    size = max(abs(first), abs(best))
    return best - last > max(LOST_GAIN_SHARE * (best - first), LOST_VALUE_SHARE * size)
