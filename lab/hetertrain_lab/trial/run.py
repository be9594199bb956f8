"""``hetertrain try``: what would a fleet bring to this model?

A small fleet of unequal vehicles trains a task in virtual time, on the task's own split, on the
rows of a table or on a folder for each vehicle. Beside it each vehicle trains alone, and one model
on all data. All are measured on what every vehicle has held out. A forecast then says what the job
would cost a fleet of any size.
"""

import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from hetertrain._cli.progress import track, working
from hetertrain._task.device import AUTO, find_device
from hetertrain._task.failures import cause_of
from hetertrain._task.gpu_fallback import describe_device, is_gpu_fault, without_gpu
from hetertrain_cloud.forecast.schedule import MONTH_DAYS
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.base.acceptance import Finding, sort_out, suspicion
from hetertrain_core.base.errors import DeviceError, SettingsError, TrainError
from hetertrain_core.base.text import printable
from hetertrain_core.transport.brokers.mosquitto import raise_open_files_limit
from hetertrain_lab.demo.interrupts import listen_for_interrupts
from hetertrain_lab.demo.references import BaselineModels, References
from hetertrain_lab.reports.overview import ReportPart
from hetertrain_lab.reports.privacy_report import (
    privacy_overview,
    write_privacy_report,
)
from hetertrain_lab.reports.report import (
    POOLED,
    RunReport,
    by_reason,
    check_report_files,
    outcome_line,
    outcome_part,
    overview,
    write_report,
)
from hetertrain_lab.sim.learning.folders import Folders, find_folders
from hetertrain_lab.sim.scenario import GROUP_MAX, parse_scenario
from hetertrain_lab.sim.traffic import MonthlyTraffic, measured_traffic, projected_traffic
from hetertrain_lab.trial.analysis.calibration_gain import calibration_gains
from hetertrain_lab.trial.analysis.explanation import GapExplanation, explain, pooled_figure
from hetertrain_lab.trial.analysis.forecast import Forecast, forecast
from hetertrain_lab.trial.analysis.verdict import TrialVerdict, judge_gap
from hetertrain_lab.trial.checks.dry_run import dry_run_findings, library_findings
from hetertrain_lab.trial.checks.growth import growth_warnings
from hetertrain_lab.trial.checks.probe import Probe, probe_task
from hetertrain_lab.trial.checks.release_check import check_release
from hetertrain_lab.trial.comparison import (
    Chosen,
    check_values,
    compare_sizes,
    compare_values,
    single_value,
    with_compared_option,
)
from hetertrain_lab.trial.data import (
    VEHICLES,
    TrialData,
    check_folder,
    from_folders,
    from_table,
    reading_data,
)
from hetertrain_lab.trial.details import all_curves, comparison_details, outputs, run_details
from hetertrain_lab.trial.fleet import (
    FLEET,
    fleet_report,
    references_of,
    run_fleet,
)
from hetertrain_lab.trial.model_file import check_model_file, write_model_file
from hetertrain_lab.trial.own_process import OPEN_FILES
from hetertrain_lab.trial.private import PrivateTrial, read_privacy
from hetertrain_lab.trial.result import TrialResult
from hetertrain_lab.trial.settings import SIZES, TrialSettings, check_settings
from hetertrain_lab.trial.timing import SECONDS, Timing, plan_timing
from hetertrain_lab.trial.turns import STEPS_FACTOR

NO_TRAFFIC = MonthlyTraffic(None, "there is no forecast")
type Tell = Callable[[ReportPart], object]


def conduct(asked: TrialSettings, tell: Tell | None = None) -> TrialResult:
    """Train the fleet and its baselines, and write the report and the best model. The result has
    the errors that were found. ``tell`` gets each part of it as soon as that exists.

    With the device ``auto``, a trial that fails on the GPU starts again on the CPU.

    Raises:
        DeviceError: the trial has failed on the GPU that was asked for.
        SettingsError, TaskError, TrainError: the device, the data or the task cannot be used.
    """
    check_settings(asked)
    try:
        device = find_device(asked.device)
    except TrainError as error:
        raise SettingsError(f"{error}. Give --device cpu, or leave it out") from error
    is_chosen = asked.device != AUTO
    sys.stderr.write(f"Computing on {describe_device(device, is_chosen=is_chosen)}.\n")
    try:
        return _conduct(replace(asked, device=device, is_device_chosen=is_chosen), tell)
    except Exception as error:  # PyTorch reports a failed kernel at any later call.
        if not is_gpu_fault(error, device):
            raise
        cause, text = error, f"on {device}: {cause_of(error)}"
    if is_chosen:
        raise DeviceError(f"the trial failed {text}. Give --device cpu") from cause
    sys.stderr.write(f"The trial failed {printable(text)}\nStarting again on the CPU.\n")
    with without_gpu(device, cause):
        return _conduct(replace(asked, device="cpu", is_device_chosen=True), tell)


def _conduct(asked: TrialSettings, tell: Tell | None) -> TrialResult:
    settings = asked
    raise_open_files_limit(OPEN_FILES)
    findings = library_findings(asked.task)
    if asked.compare:
        settings = with_compared_option(asked)
    if settings.compare == SIZES:
        settings = replace(settings, num_vehicles=max(settings.compare_values))
    elif settings.compare:
        check_values(settings)
    folders = _find_folders(settings)
    size = settings.num_vehicles or (VEHICLES if folders is None else folders.num_found)
    privacy = read_privacy(settings.privacy, size) if settings.privacy else None
    check_report_files(settings.directory)
    check_model_file(settings.directory)
    _check_schedule(settings)
    with tempfile.TemporaryDirectory(prefix="hetertrain-try-") as links, reading_data() as skipped:
        if folders is not None:
            data = from_folders(folders, Path(links), arrives=settings.days is not None)
        elif settings.data is not None:
            data = from_table(settings.data, settings.by, size, settings.directory / "data")
        else:
            data = TrialData(num_vehicles=size)
        sys.stderr.writelines(f"{printable(line)}\n" for line in data.summary.splitlines())
        if privacy is not None:
            probe = probe_task(settings, data)
            findings += _dry_run(probe, data)
            return _run_private(probe, data, privacy, findings, skipped, tell)
        chosen, rehearsed = _train(settings, data)
        return _conclude(asked, chosen, data, [*findings, *rehearsed, *skipped()], tell)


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


def _train(settings: TrialSettings, data: TrialData) -> tuple[Chosen, list[Finding]]:
    """Run the fleets. Return the one to report, and the findings of its dry run."""
    if settings.compare not in ("", SIZES):
        chosen = compare_values(settings, data, _plan)
        return chosen, _dry_run(chosen.sample.probe, data)
    probe = probe_task(replace(settings, compare="", compare_values=()), data)
    findings = _dry_run(probe, data)
    sample = run_fleet(probe, _plan([probe]))
    if settings.compare:
        return compare_sizes(sample, settings.compare_values), findings
    return single_value(sample, data), findings


def _run_private(
    probe: Probe,
    data: TrialData,
    privacy: PrivacyOptions,
    findings: list[Finding],
    skipped: Callable[[], list[Finding]],
    tell: Tell | None,
) -> TrialResult:
    settings = probe.settings
    with working("Loading the vehicles"):
        trial = PrivateTrial(probe.new_task(), probe.nodes, settings.steps, settings.seed)
    cost = trial.compare(privacy, probe)
    if tell is not None:
        for part in privacy_overview(cost).parts:
            tell(part)
    run, name = cost.noisy, cost.headline.name
    assert run.model is not None, "the trial has set it"
    findings, notes = check_release(probe, run.model, findings)
    errors, warnings = sort_out([*findings, *skipped()], settings.accept)
    sys.stderr.writelines(f"{printable(each)}\n" for each in notes)
    cost = replace(cost, warnings=tuple(dict.fromkeys((*warnings, *cost.warnings))))
    model, file = write_model_file(probe, run.model)
    page = write_privacy_report(
        replace(cost, warnings=_led_by(errors, cost.warnings)), settings.directory
    )
    curves = all_curves({name: list(run.curve.items())}, run.training)
    details: dict[str, Any] = (
        cost.results()
        | outputs(page, probe, data, findings, errors, None, cost.bounds)
        | {"curves": curves}
    )
    return TrialResult(
        vehicles=details["vehicles"],
        metric=name,
        metrics=run.summary.metrics,
        baselines={key: details[key] for key in ("plain", "without_noise", "untrained")},
        last={key: details[key] for key in ("fleet", "without_noise")} | {"plain": cost.plain_last},
        curves=curves,
        model=model,
        warnings=tuple(cost.all_warnings()),
        errors=tuple(errors),
        details=details,
        _overview=privacy_overview(cost),
        _file=file,
    )


@working("Starting dry run")
def _dry_run(probe: Probe, data: TrialData) -> list[Finding]:
    """Rehearse the task, and return the findings about it and its data."""
    settings, sound = probe.settings, probe.sound
    original = data.originals.get(sound.id)
    if probe.conversion is not None:
        sys.stderr.writelines(f"{line}\n" for line in probe.conversion.lines())
    findings = dry_run_findings(
        settings.task, settings.parameters, sound, exports=settings.exports, original=original
    )
    findings += (*probe.findings, *(suspicion("sample_limited", text) for text in data.warnings))
    if settings.days is not None:
        findings += growth_warnings(probe)
    if probe.left_out:
        reasons = by_reason(probe.left_out, data.names)
        text = f"{len(probe.left_out)} left out, unable to train: {reasons}"
        findings.append(suspicion("vehicles_left_out", text))
    return findings


def _plan(probes: Sequence[Probe]) -> Timing:
    """Choose one timing for all probed values, by the slowest of them."""
    settings, count = probes[0].settings, max(len(probe.nodes) for probe in probes)
    if (settings.num_vehicles or 0) > count + len(probes[0].left_out):
        count *= STEPS_FACTOR  # The larger fleet follows, and its steps take most of the time.
    timing = plan_timing(settings, count, lambda: max(probe.measure_step() for probe in probes))
    if timing.measured_seconds is not None:
        sys.stderr.write(f"To repeat this run, use {timing.flags}\n")
    return timing


def _conclude(
    asked: TrialSettings,
    chosen: Chosen,
    data: TrialData,
    findings: list[Finding],
    tell: Tell | None,
) -> TrialResult:
    """Compare a run with its baselines, add what follows from it, and write its model and report.

    The comparison is told first, and each further part before the work on the next one begins.
    """
    run, parts = chosen.fleet, list[ReportPart]()

    def add(part: ReportPart) -> None:
        parts.append(part)
        if tell is not None:
            tell(part)

    report, verdict, pooled = _compare(asked, chosen, tell)
    model, file = write_model_file(run.probe, run.model)
    findings, remarks = check_release(
        run.probe,
        run.model,
        findings,
        progress=chosen.sample.progress,
        is_trained=not run.too_short,
    )
    errors, warnings = sort_out(findings, asked.accept)
    traffic = None
    if asked.days is not None and not run.is_in_turns:
        traffic = measured_traffic(run.scheduled, run.result)
        remarks.insert(0, f"In the simulated fleet of {run.size}, {traffic.text}.")
    explanation = _explanation(chosen, pooled, remarks) if asked.explains else None
    if remarks:
        add(ReportPart(None, tuple(remarks)))
    if explanation is not None:
        add(explanation.part())
    # A calibration would make up for much of what a model has not learnt yet.
    if (gains := None if run.too_short else calibration_gains(run.probe, run.model)) is not None:
        add(gains.part())
    if (ahead := _forecast(chosen) if asked.forecasts else None) is not None:
        add(ahead.part())
    traffic = traffic or (projected_traffic(ahead.costs) if ahead else NO_TRAFFIC)
    megabytes = "–" if traffic.megabytes is None else traffic.megabytes
    report = replace(
        report,
        settings=report.settings | {"traffic per vehicle and month (MB)": megabytes},
        parts=tuple(parts),
        warnings=tuple(dict.fromkeys((*warnings, *report.warnings))),
    )
    page = write_report(replace(report, warnings=_led_by(errors, report.warnings)), asked.directory)
    details: dict[str, Any] = {
        **comparison_details(report, verdict),
        "advice": [*report.advice, *remarks],
        "warnings": list(report.warnings),
        "explanation": explanation and explanation.results(),
        "calibration": gains and gains.results(),
        "forecast": ahead and ahead.results(),
        "megabytes_per_node_month": traffic.megabytes,
        "megabytes_basis": traffic.basis,
        **run_details(chosen, data),
        **outputs(page, run.probe, data, findings, errors, verdict.next_trial(asked)),
    }
    return TrialResult(
        vehicles=run.size,
        metric=report.metric,
        metrics=run.best.metrics,
        baselines={key: details[key] for key in ("pooled", "alone_own", "alone_mean")},
        last=details["last"],
        curves=details["curves"],
        model=model,
        is_too_short=bool(verdict.too_short),
        warnings=report.warnings,
        errors=tuple(errors),
        details=details,
        _overview=overview(report),
        _file=file,
    )


def _compare(
    asked: TrialSettings, chosen: Chosen, tell: Tell | None
) -> tuple[RunReport, TrialVerdict, float | None]:
    """Train the baselines, and tell the comparison.

    Returns:
        The report so far, its verdict, and the best pooled value if that shows a gap or none.
    """
    run, comparison, report = chosen.fleet, chosen.comparison, _report(chosen)
    if tell is not None and report.lead is not None:
        tell(report.lead.part())
    references = references_of(run, SECONDS)
    # Each worker would need a CUDA context, and the memory of a step.
    found = _baselines(references, is_parallel=asked.is_parallel and asked.device == "cpu")
    report = references.add_to(report, found)
    assert report.best is not None, "fleet_report has set it"
    pooled, pooled_last = (each.figures(report.metric)[POOLED][0] for each in (report.best, report))
    is_behind = judge_gap(run, pooled, pooled_last)
    if not is_behind and POOLED in found and found[POOLED].stopped:
        # A baseline that was cut short shows a gap, but not that there is none.
        is_behind = pooled = None
    too_short = run.too_short or (comparison.too_short if comparison else "")
    verdict = TrialVerdict(
        run=run,
        too_short=too_short,
        pooled=None if too_short else pooled,
        pooled_last=pooled_last,
        is_behind=None if too_short else is_behind,
        is_interrupted=not found,
        has_short_row=comparison is not None and comparison.has_short_row,
    )
    report = replace(report, advice=(*report.advice, *verdict.advice), ranks=not too_short)
    if tell is None:
        sys.stderr.write(f"{printable(outcome_line(report))}\n")
    else:
        tell(outcome_part(report))
    return report, verdict, pooled


def _forecast(chosen: Chosen) -> Forecast | None:
    """Forecast the fleet that was asked for. An interrupt ends only this, and leaves None."""
    try:
        return forecast(chosen.sample, chosen.sizing.vehicles, chosen.fleet)
    except KeyboardInterrupt:
        sys.stderr.write("The forecast was interrupted, and is left out.\n")
        return None


def _led_by(errors: Sequence[Finding], warnings: Sequence[str]) -> tuple[str, ...]:
    """Return the notices of the report's page."""
    return (*(f"Error {each.code}: {each}" for each in errors), *warnings)


def _report(chosen: Chosen) -> RunReport:
    report, sizing = fleet_report(chosen.fleet, chosen.sample), chosen.sizing
    if sizing.obstacle:
        asked = f"{sizing.vehicles:,} vehicles"
        report = replace(
            report,
            subject=f"{asked}: unknown. The sample of {report.subject}",
            advice=(f"The result of {asked} is unknown, because {sizing.obstacle}.",),
        )
    if (comparison := chosen.comparison) is not None:
        training = {row.value: row.training for row in comparison.rows}
        training = {FLEET: chosen.fleet.training} if comparison.is_of_sizes else training
        report = replace(report, lead=comparison.lead(), training=training)
    return report


def _baselines(references: References, *, is_parallel: bool) -> dict[str, BaselineModels]:
    """Train the baselines. An interrupt ends only these, and leaves none."""
    with track("Training the baselines", len(references.nodes) + 1) as on_progress:
        if not is_parallel:
            return references.measure_here(on_progress)
        with _own_signal_handlers():
            return references.measure(None, listen_for_interrupts(), on_progress)


def _explanation(chosen: Chosen, pooled: float | None, remarks: list[str]) -> GapExplanation | None:
    """Explain the gap of the sample's own run, or add to ``remarks`` why that is not done."""
    run, references = chosen.sample, references_of(chosen.sample, SECONDS)
    subject = "fleet" if chosen.fleet is run else "sample"
    if pooled is not None and chosen.fleet is not run:
        remarks.append(f"--explain examines the run of the sample's {run.size} vehicles.")
        pooled = pooled_figure(references)
    if pooled is None:
        remarks.append("The pooled model has not finished, so the gap is not known.")
    elif run.scale.is_behind(run.figure, pooled):
        return explain(run, pooled, references)
    else:
        remarks.append(
            f"The {subject} is not clearly behind the pooled model, so no control has run."
        )
    return None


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
