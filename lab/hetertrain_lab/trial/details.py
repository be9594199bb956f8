"""The ``details`` of a trial's result, which ``--json`` prints."""

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from hetertrain_core.base.acceptance import Finding
from hetertrain_lab.reports.report import ALONE_ALL, ALONE_OWN, POOLED, RunReport
from hetertrain_lab.sim.learning.step_log import TrainingCurves
from hetertrain_lab.trial.analysis.verdict import TrialVerdict, job_command, try_command
from hetertrain_lab.trial.checks.dry_run import HUB_FILES
from hetertrain_lab.trial.checks.probe import Probe
from hetertrain_lab.trial.comparison import Chosen
from hetertrain_lab.trial.data import TrialData
from hetertrain_lab.trial.fleet import FLEET, Curves
from hetertrain_lab.trial.model_file import MODEL_FILE
from hetertrain_lab.trial.settings import TrialSettings

LABELS = {"alone_mean": ALONE_ALL, "alone_own": ALONE_OWN, "fleet": FLEET, "pooled": POOLED}


def all_curves(metrics: Curves, training: TrainingCurves) -> Curves:
    """Return the curves of the ``metrics``, the training loss and the learning rate."""
    own = {"training_loss": list(training.loss), "learning_rate": list(training.learning_rate)}
    return metrics | own


def outputs(
    page: Path,
    probe: Probe,
    data: TrialData,
    findings: Sequence[Finding],
    errors: Sequence[Finding],
    following: TrialSettings | None,
    bounds: tuple[float, float] | None = None,
) -> dict[str, object]:
    """Return the device, the paths of the outputs, and the errors. Without any, add the command for
    the ``following`` trial or the job.
    """
    settings, sample = (
        probe.settings,
        data.originals.get(probe.sound.id, probe.sound.data_directory),
    )
    job = job_command(settings, sample, bounds, hub_files=HUB_FILES in findings)
    return {
        "device": settings.device,
        "errors": [asdict(each) for each in errors],
        **({"conversion": probe.conversion.model_dump(mode="json")} if probe.conversion else {}),
        "report": str(page.resolve()),
        "model": str((settings.directory / MODEL_FILE).resolve()),
        "next": None if errors else try_command(following) if following else job,
    }


def headline_figures(report: RunReport) -> dict[str, tuple[float | None, str]]:
    """Return the headline metric of the fleet and each baseline, and its basis, by their keys."""
    found = report.figures(report.metric)
    return {key: found.get(label, (None, "")) for key, label in LABELS.items()}


def comparison_details(report: RunReport, verdict: TrialVerdict) -> dict[str, object]:
    """Return the figures of the fleet and its baselines, and what they mean."""
    chosen, name = report.best, report.metric
    assert chosen is not None, "fleet_report has set it"
    best = headline_figures(chosen)
    return {
        "metric": name,
        "direction": report.goal.direction,
        **{key: value for key, (value, _) in best.items()},
        "basis": {key: basis for key, (_, basis) in best.items()},
        "last": {key: value for key, (value, _) in headline_figures(report).items()},
        "pooled_not_mixed": report.unmixed,
        "by_vehicle": {
            report.names.get(node, node): {
                "fleet": value,
                "alone": chosen.own.get(node, {}).get(name),
                "fleet_last": report.fleet_by_vehicle.get(node),
                "alone_last": report.own.get(node, {}).get(name),
            }
            for node, value in chosen.fleet_by_vehicle.items()
        },
        "is_behind": verdict.is_behind,
        "gap_percent": verdict.gap_percent,
        "last_gap_percent": verdict.last_gap_percent,
        "is_still_improving": verdict.is_still_improving,
        "is_too_short": bool(verdict.too_short),
        "is_interrupted": verdict.is_interrupted,
    }


def run_details(chosen: Chosen, data: TrialData) -> dict[str, object]:
    """Return what was simulated."""
    run, sample, comparison = chosen.fleet, chosen.sample, chosen.comparison
    return {
        "fleet_vehicles": run.size,
        "sample": sample.figure,
        "batch_norm": run.batch_norm and asdict(run.batch_norm),
        "days": run.probe.settings.days,
        "vehicles": sample.size,
        "left_out": {data.names.get(node, node): why for node, why in run.probe.left_out.items()},
        "rows_dealt": data.rows_dealt,
        "rows_dropped": data.rows_dropped,
        "ignored": data.ignored,
        "steps": sample.steps,
        **run.timing.results(),
        **run.updates.results(),
        "comparison": None if comparison is None else comparison.results(),
        "curves": all_curves(run.curves, run.training),
    }
