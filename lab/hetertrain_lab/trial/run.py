"""``hetertrain try``: what would a fleet bring to this model?

A small fleet of unequal vehicles trains a task in virtual time, on the task's own split, on the
rows of a table or on a folder for each vehicle. Beside it each vehicle trains alone, and one model
on all data. All are measured on what every vehicle has held out. A forecast then says what the job
would cost a fleet of any size.
"""

from __future__ import annotations

import signal
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from rich.console import Console

from hetertrain.cli.progress import track, working
from hetertrain.errors import TaskError, TrainError
from hetertrain.transport.mosquitto import raise_open_files_limit
from hetertrain_cloud.forecast.schedule import MONTH_DAYS
from hetertrain_cloud.privacy_options import STEPS as PRIVATE_STEPS
from hetertrain_cloud.privacy_options import PrivacyOptions
from hetertrain_lab.demo.run import listen_for_interrupts
from hetertrain_lab.page import terminal_table
from hetertrain_lab.reports.comparison_report import Comparison, Status
from hetertrain_lab.reports.privacy_report import privacy_summary, write_privacy_report
from hetertrain_lab.reports.report import (
    ALONE_ALL,
    ALONE_OWN,
    POOLED,
    Report,
    by_reason,
    check_report_files,
    format_number,
    summary_table,
    write_report,
)
from hetertrain_lab.sim.dealing import deal_rows
from hetertrain_lab.sim.folders import Folders, find_folders
from hetertrain_lab.sim.scenario import GROUP_MAX, parse_scenario
from hetertrain_lab.sim.traffic import measured_traffic, projected_traffic
from hetertrain_lab.trial.comparison import check_values, compare_values, with_compared_option
from hetertrain_lab.trial.data import (
    VEHICLES,
    TrialData,
    check_folder,
    from_folders,
    from_table,
    reading_data,
)
from hetertrain_lab.trial.explanation import LENGTH_FACTOR, explain
from hetertrain_lab.trial.fleet import FLEET, FleetRun, fleet_report, references_of, run_fleet
from hetertrain_lab.trial.forecast import forecast
from hetertrain_lab.trial.private import PrivateTrial, read_privacy
from hetertrain_lab.trial.probe import Probe, probe_task
from hetertrain_lab.trial.rehearsal import library_warnings, rehearsal_warnings
from hetertrain_lab.trial.settings import TrialSettings, check_settings
from hetertrain_lab.trial.timing import SECONDS, Timing, plan_timing

__all__ = ["TrialSettings", "deal_rows", "run_trial"]
OPEN_FILES = 10_240
"""Each simulated vehicle keeps files open. macOS starts with 256, and may refuse more than this."""


def run_trial(settings: TrialSettings) -> dict[str, object]:
    """Train the fleet and its references; write a report and return the summary.

    Raises:
        SettingsError, TaskError, TrainError: the data or the task cannot be used.
    """
    check_settings(settings)
    raise_open_files_limit(OPEN_FILES)
    folders = _find_folders(settings)
    size = settings.num_vehicles or (VEHICLES if folders is None else folders.num_found)
    privacy = None
    if settings.privacy:
        privacy = read_privacy(settings.privacy, size)
    check_report_files(settings.directory)
    _check_schedule(settings)
    if settings.compare:
        settings = with_compared_option(settings)
        check_values(settings)
    with tempfile.TemporaryDirectory(prefix="hetertrain-try-") as links:
        if folders is not None:
            data = from_folders(folders, Path(links), arrives=settings.days is not None)
        elif settings.data is not None:
            data = from_table(settings.data, settings.by, size, settings.directory / "data")
        else:
            data = TrialData(num_vehicles=size)
        with reading_data() as skipped:
            return _run_on(data, settings, privacy, skipped)


def _find_folders(settings: TrialSettings) -> Folders | None:
    if settings.data is None or not settings.data.is_dir():
        return None
    check_folder(settings.data, settings.by, settings.directory)
    return find_folders(settings.data, settings.num_vehicles, settings.seed)


def _check_schedule(settings: TrialSettings) -> None:
    """Refuse trips that do not fit the whole fleet's day, before anything is trained."""
    if settings.num_vehicles and not settings.privacy:
        group = {"count": min(settings.num_vehicles, GROUP_MAX), "schedule": settings.schedule}
        parse_scenario({"name": "trial", "days": MONTH_DAYS, "vehicles": [group]})


def _run_on(
    data: TrialData,
    settings: TrialSettings,
    privacy: PrivacyOptions | None,
    skipped: Callable[[], list[str]],
) -> dict[str, object]:
    console = Console(quiet=settings.is_quiet)
    if data.summary:
        console.print(data.summary, markup=False)
    warnings = library_warnings(settings.task)
    if settings.compare:
        comparison, best = compare_values(settings, data, partial(_plan, console=console))
        if best is None:
            console.print(terminal_table(comparison.table()))
            has_run = any(row.status is not Status.FAILED for row in comparison.rows)
            kind = TrainError if has_run else TaskError
            raise kind(f"training failed with every value: {'; '.join(comparison.reasons)}")
        return _conclude(
            best, data, [*warnings, *_rehearse(best.probe, data), *skipped()], console, comparison
        )
    probe = probe_task(settings, data)
    warnings += _rehearse(probe, data)
    if privacy is None:
        run = run_fleet(probe, _plan([probe], console))
        return _conclude(run, data, [*warnings, *skipped()], console)
    title, steps = (
        f"{settings.task}: {privacy.vehicles:,} vehicles",
        settings.steps or PRIVATE_STEPS,
    )
    with working("Loading the vehicles"):
        trial = PrivateTrial(probe.new_task(), probe.nodes, steps, settings.seed)
    cost = trial.compare(privacy, title)
    cost = replace(cost, warnings=tuple(dict.fromkeys((*warnings, *skipped(), *cost.warnings))))
    page = write_privacy_report(cost, settings.directory)
    console.print(privacy_summary(cost))
    console.print(f"report  {page.resolve()}", markup=False)
    return cost.results() | {"report": str(page.resolve())}


@working("Starting dry run")
def _rehearse(probe: Probe, data: TrialData) -> list[str]:
    """Rehearse the task, and return the warnings about it and its data."""
    settings, sound = probe.settings, probe.sound
    original = data.originals.get(sound.id)
    warnings = rehearsal_warnings(
        settings.task, settings.parameters, sound, exports=settings.exports, original=original
    )
    warnings += data.warnings
    if probe.left_out:
        reasons = by_reason(probe.left_out, data.names)
        warnings.append(f"{len(probe.left_out)} left out, unable to train: {reasons}")
    return warnings


def _plan(probes: Sequence[Probe], console: Console) -> Timing:
    """Choose and print one timing for all probed values, by the slowest of them."""
    timing = plan_timing(
        probes[0].settings,
        max(len(probe.nodes) for probe in probes),
        lambda: max(probe.measure_step() for probe in probes),
    )
    console.print(timing.text, highlight=False, soft_wrap=True)
    if timing.measured_seconds is not None:
        console.print(f"To repeat this run exactly, use {timing.flags}", highlight=False)
    return timing


def _conclude(
    run: FleetRun,
    data: TrialData,
    warnings: list[str],
    console: Console,
    comparison: Comparison | None = None,
) -> dict[str, object]:
    """Add baselines and a forecast to a run, write and print its report, and return the summary."""
    settings, nodes = run.probe.settings, run.probe.nodes
    ahead = forecast(run, _fleet_size(run, data))
    traffic = projected_traffic(ahead.costs)
    if settings.days is not None:
        traffic = measured_traffic(run.scheduled, run.result)
    report = fleet_report(run, traffic)
    report = replace(
        report,
        warnings=tuple(dict.fromkeys((*warnings, *report.warnings))),
        lead=None if comparison is None else comparison.lead(),
    )
    references = references_of(run, SECONDS)
    with track("Training the baselines", len(nodes) + 1) as on_progress, _own_signal_handlers():
        found = references.measure(None, listen_for_interrupts(), on_progress)
    report = references.add_to(report, found)
    pooled, _ = report.figures(report.metric)[POOLED]
    is_behind = None if pooled is None else run.scale.is_behind(run.figure, pooled)
    if not is_behind and POOLED in found and found[POOLED].stopped:
        is_behind = None  # A baseline that was cut short shows a gap, but not that there is none.
    explanation = None
    if settings.explains and is_behind and pooled is not None:
        explanation = explain(run, pooled, references)
    parts = (*(() if explanation is None else (explanation.part(),)), ahead.part())
    report = replace(report, advice=_advice(run, is_behind), parts=parts)
    page = write_report(report, settings.directory)
    console.print(summary_table(report))
    console.print(run.updates.text, highlight=False)
    if settings.days is not None:
        console.print(f"In the simulated fleet of {len(nodes)}, {traffic.text}.")
    console.print(f"report  {page.resolve()}", markup=False)
    return _figures(report) | {
        "is_behind": is_behind,
        "batch_norm": run.batch_norm and asdict(run.batch_norm),
        "is_still_improving": run.scale.late_values is not None,
        "explanation": None if explanation is None else explanation.results(),
        "forecast": ahead.results(),
        "megabytes_per_node_month": traffic.megabytes,
        "megabytes_basis": traffic.basis,
        "days": settings.days,
        "vehicles": len(nodes),
        "left_out": {data.names.get(node, node): why for node, why in run.probe.left_out.items()},
        "rows_dealt": data.rows_dealt,
        "rows_dropped": data.rows_dropped,
        "ignored": data.ignored,
        "steps": run.steps,
        **run.timing.results(),
        **run.updates.results(),
        "comparison": None if comparison is None else comparison.results(),
        "report": str(page.resolve()),
    }


def _figures(report: Report) -> dict[str, object]:
    found = {ALONE_OWN: (None, ""), **report.figures(report.metric)}
    labels = {"alone_mean": ALONE_ALL, "alone_own": ALONE_OWN, "fleet": FLEET, "pooled": POOLED}
    return {
        "metric": report.metric,
        "direction": report.goal.direction,
        **{key: found[label][0] for key, label in labels.items()},
        "basis": {key: found[label][1] for key, label in labels.items()},
        "pooled_not_mixed": report.unmixed,
        "by_vehicle": {
            report.names.get(node, node): {
                "fleet": value,
                "alone": report.own.get(node, {}).get(report.metric),
            }
            for node, value in report.fleet_by_vehicle.items()
        },
        "advice": list(report.advice),
        "warnings": list(report.warnings),
    }


@contextmanager
def _own_signal_handlers() -> Iterator[None]:
    """Restore the handlers that a block replaces, so that Ctrl-C ends the work after it."""
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in before.items():
            if signal.getsignal(number) is not handler:
                signal.signal(number, handler)


def _fleet_size(run: FleetRun, data: TrialData) -> int:
    """Return the vehicles to forecast: those asked for, or else those that can train."""
    asked = run.probe.settings.num_vehicles or 0
    return asked if asked > data.num_vehicles else len(run.probe.nodes)


def _advice(run: FleetRun, is_behind: bool | None) -> tuple[str, ...]:
    """Comment on BatchNorm, on the run's length, and on the gap to the pooled model."""
    settings, found = run.probe.settings, []
    if run.batch_norm is not None:
        found.append(f"{run.batch_norm.text}.")
    if (late := run.scale.late_values) is not None:
        longer = f"--steps {LENGTH_FACTOR * run.steps}" if settings.days is None else "more --days"
        found.append(
            f"The fleet was still improving: in the last quarter of the run, {run.headline.name} "
            f"went from {format_number(late[0])} to {format_number(late[1])}. Try {longer}."
        )
    if is_behind and not settings.explains and settings.days is None:
        found.append("The fleet is clearly behind the pooled model. Add --explain to find out why.")
    elif settings.explains and is_behind is None:
        found.append("The pooled model has not finished, so the gap is not known.")
    elif settings.explains and not is_behind:
        found.append("The fleet is not clearly behind the pooled model, so no control has run.")
    return tuple(found)
