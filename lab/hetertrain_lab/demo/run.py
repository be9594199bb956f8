"""The main job: a fleet of real processes trains a model, beside the synchronous baseline, and a
report is written.

The two runs follow one another on the same machine: same data, seeds, speeds, links and gateways,
one code path; only the policy differs. Ctrl-C ends the run that is under way, and the report shows
what there is.
"""

import os
import platform
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from rich.console import Console
from rich.live import Live

from hetertrain._task import build_model, find_task, load_task, read_tensors
from hetertrain_cloud.store.best_again import newest_results
from hetertrain_cloud.store.checkpoints import metadata_of
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.base.errors import HetertrainError
from hetertrain_core.evaluation.evaluation import check_direction
from hetertrain_core.learning.policy import SYNC_PRESETS
from hetertrain_core.protocol import topics
from hetertrain_core.storage.outputs import replacing
from hetertrain_core.transport.brokers.broker import EmbeddedBroker
from hetertrain_lab.demo.at_work import ask, put_to_work
from hetertrain_lab.demo.ending import equal_steps, held_out_of, show_ending, verdict
from hetertrain_lab.demo.fleet import SLOWDOWN_MAX, FleetPlan, ProcessFleet
from hetertrain_lab.demo.interrupts import listen_for_interrupts
from hetertrain_lab.demo.machine import MachineWatch
from hetertrain_lab.demo.monitor import Monitor
from hetertrain_lab.demo.references import References
from hetertrain_lab.page import Rows
from hetertrain_lab.reports.live import FleetView
from hetertrain_lab.reports.report import (
    POOLED,
    Run,
    RunReport,
    check_report_files,
    evaluation_warnings,
    write_report,
)
from hetertrain_vehicle.trainer.process.trainer_process import node_of

TASKS = {
    "driving": "hetertrain_lab.driving:DrivingTask",
    "digits": "hetertrain_lab.digits:DigitsTask",
}
STEP_SECONDS = {"driving": 0.02, "digits": 0.06}
"""Duration of a step on the fastest vehicle: more than this machine needs for it, with all vehicles
at work.
"""
START_SECONDS_MAX = 300.0
CLOUD_END_SECONDS = 120.0
"""For the aggregator's last files. They take some twenty syncs, of seconds each on a worn disk."""
REFRESH_SECONDS = 0.25
LABELS = {"sap": "Heter-Train", "fedavg": "FedAvg"}
REFERENCE_SECONDS_MIN = 30.0
"""A reference gets as long as the fleet for its steps, and at least this."""
NOTES = (
    "Both runs are real processes over a real broker on one machine, one after the other, "
    "with the same data, seeds, speeds, links and gateways. Steps are padded to each "
    "vehicle's speed, and each link is throttled to its bandwidth class in both directions.",
    "FedAvg has synchronous rounds of all vehicles, uncompressed models both ways, and "
    f"{SYNC_PRESETS['fedavg'].pace_steps} local steps a round. It shows what waiting and "
    "bytes cost in this fleet; it does not generalise to other fleets, links or baselines.",
    "Pooled training makes as many steps as all of Heter-Train's vehicles together, and a vehicle "
    "alone as many as their mean.",
    "A level counts as reached when the mean of three consecutive evaluations meets it.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoSettings:
    """What the demo runs."""

    task: str = "driving"
    num_vehicles: int = 12
    num_edges: int = 2
    seconds: float = 60.0
    seed: int = 1
    has_baseline: bool = True
    directory: Path = Path("runs/demo")
    is_quiet: bool = False
    """Print nothing but what was asked for as JSON."""


def run_demo(settings: DemoSettings) -> dict[str, object]:
    """Run fleet and baseline, write report and model, and return the summary.

    Raises:
        HetertrainError: the fleet did not start, or a part of it died.
    """
    check_report_files(settings.directory)
    policies = ("sap", "fedavg") if settings.has_baseline else ("sap",)
    # A job would resume from the state of an earlier run.
    with replacing(settings.directory, policies, _is_fleet_folder):
        return _run_demo(settings)


def _run_demo(settings: DemoSettings) -> dict[str, object]:
    console = Console(quiet=settings.is_quiet)
    interrupted = listen_for_interrupts()
    machine = MachineWatch()
    plans = [plan := plan_fleet(settings, "sap")]
    task = load_task(plan.task)
    check_direction((), task.headline_metric, task.headline_direction)
    runs = [run_fleet(settings, plan, machine, console, interrupted)]
    history = JobHistory(plan.aggregator().directory)
    if (headline := history.headline()) is None:
        check_direction(newest_results(history), task.headline_metric, task.headline_direction)
    if settings.has_baseline and not interrupted.is_set():
        plans.append(baseline := plan_fleet(settings, "fedavg"))
        runs.append(run_fleet(settings, baseline, machine, console, interrupted))
    lasts = tuple(map(with_last_version, runs, plans, strict=True))
    tensors = read_tensors(build_model(task, None))
    report = RunReport(
        title=f"{settings.task}: {settings.num_vehicles} vehicles, {settings.num_edges} gateways",
        settings={
            "vehicles": settings.num_vehicles,
            "gateways": settings.num_edges,
            "seconds": settings.seconds,
            "seed": settings.seed,
            "step of the fastest vehicle (ms)": plan.step_seconds * 1000,
            "step of the slowest vehicle (ms)": plan.step_seconds * 1000 * SLOWDOWN_MAX,
            "links": "t0 64 kbit/s, t1 512 kbit/s, t2 5 Mbit/s, t3 50 Mbit/s, each way",
            "machine": f"{platform.machine()}, {os.cpu_count()} cores",
        },
        runs=lasts,
        headline=headline,
        warnings=(
            *filter(None, map(why_no_result, runs, plans, strict=False)),
            *evaluation_warnings(headline, runs[0].summary, {}),
        ),
        dense_bytes_per_update=sum(4 * tensor.size for tensor in tensors.values()),
        notes=NOTES,
        slowed_by=machine.verdict(),
        held_out=held_out_of(runs[0]),
    )
    report = replace(report, best=replace(report, runs=tuple(runs)))
    report = _with_references(report, plan, console, interrupted)
    report = replace(report, advice=verdict(report)[:1])  # The notes give the terms.
    page = write_report(report, settings.directory)
    model = plan.aggregator().final_model
    answers: Rows | None = None
    try:
        if model.exists() and not interrupted.is_set():
            vehicle = plan.vehicles()[0]
            version = int(metadata_of(model)["version"])
            with console.status(f"Releasing the model to {vehicle.node}"):
                answers = ask(put_to_work(vehicle, model, version), vehicle)
    finally:
        show_ending(console, report, answers, page, model)
    assert report.best is not None, "it is set above"
    fleet = runs[0]
    return {
        "versions": fleet.versions,
        "seconds": round(fleet.seconds, 1),
        **_headlines(report.best),
        "last": _headlines(report),
        "metrics_federated": fleet.final,
        "uplink_bytes": fleet.bytes_up,
        "downlink_bytes": fleet.bytes_down,
        "warnings": report.warnings,
        "slowed_by": report.slowed_by,
        "report": str(page.resolve()),
        "checkpoint": str(model.resolve()),
        "at_work": answers and {row[0]: row[1:] for row in answers[2]},
    }


def _headlines(report: RunReport) -> dict[str, float | None]:
    """Return each side's headline metric, by its key in the summary."""
    name, (fleet, *others) = report.metric, report.runs
    return {
        f"{name}_federated": fleet.final.get(name),
        f"{name}_synchronous": others[0].final.get(name) if others else None,
        f"{name}_alone_mean": report.alone_mean,
        f"{name}_pooled": report.alone(POOLED),
    }


def why_no_result(run: Run, plan: FleetPlan) -> str:
    """Say in a sentence why a run has no figures of a trained model; empty: it has."""
    if not plan.aggregator().final_model.exists():
        cause = f"its aggregator wrote no final model within {CLOUD_END_SECONDS:g} s of the stop"
    elif not run.versions:
        cause = "no update reached its aggregator in time, so try more --seconds"
    elif not run.final:
        cause = "its final model was not evaluated"
    else:
        return ""
    return f"{run.label} has no result: {cause}. The logs are in {plan.directory / 'logs'}."


def _with_references(
    report: RunReport, plan: FleetPlan, console: Console, interrupted: threading.Event
) -> RunReport:
    nodes = tuple(map(node_of, plan.vehicles()))
    pooled_steps, alone_steps = equal_steps(report.runs[0])
    references = References(
        task=plan.task,
        nodes=nodes,
        seed=plan.seed,
        headline=report.headline,
        pooled_steps=pooled_steps,
        alone_steps=alone_steps,
        seconds_max=max(report.runs[0].seconds, REFERENCE_SECONDS_MIN),
    )
    if not interrupted.is_set() and (found := references.measure(console, interrupted)):
        return references.add_to(report, found)
    partial = "The run was interrupted, so these results are partial."
    return replace(report, warnings=(*report.warnings, partial))


def plan_fleet(settings: DemoSettings, policy: str) -> FleetPlan:
    """Plan the fleet; its broker's port is known later."""
    return FleetPlan(
        job=f"{settings.task}-{policy}",
        task=TASKS[settings.task],
        policy=policy,
        num_vehicles=settings.num_vehicles,
        num_edges=settings.num_edges,
        seed=settings.seed,
        step_seconds=STEP_SECONDS[settings.task],
        directory=settings.directory / policy,
    )


def run_fleet(
    settings: DemoSettings,
    plan: FleetPlan,
    machine: MachineWatch,
    console: Console,
    interrupted: threading.Event,
) -> Run:
    """Train one fleet for the set time."""
    label = LABELS[plan.policy]
    view = FleetView(
        f"{label} · {settings.task}", settings.seconds, find_task(plan.task).headline_metric
    )
    console.print(f"Training with {label} for {settings.seconds:g} s.", highlight=False)
    with ExitStack() as ends:
        broker = ends.enter_context(EmbeddedBroker(plan.directory / "broker"))
        monitor = ends.enter_context(Monitor(broker.host, broker.port, plan.job))
        fleet = ProcessFleet(replace(plan, port=broker.port))
        ends.callback(fleet.stop, cloud_seconds=CLOUD_END_SECONDS)
        fleet.start()
        ends.enter_context(machine.over(plan.directory, fleet.pids))
        live = ends.enter_context(Live(console=console, auto_refresh=False, transient=True))

        def show(elapsed: float) -> None:
            if not settings.is_quiet:
                cloud = monitor.statuses().get(topics.CLOUD_CELL)
                live.update(view.render(elapsed, monitor.nodes(), cloud), refresh=True)

        _watch(settings, fleet, monitor, show, interrupted)
        status, nodes = monitor.statuses().get(topics.CLOUD_CELL), monitor.nodes()
    aggregator = plan.aggregator()
    return replace(
        evaluated_run(label, JobHistory(aggregator.directory), aggregator.final_model),
        seconds=0.0 if status is None else status.elapsed_seconds,
        versions=0 if status is None else status.version,
        updates_by_lag={} if status is None else status.updates_by_lag,
        vehicles=tuple(nodes[name] for name in sorted(nodes) if nodes[name].role == "vehicle"),
    )


def evaluated_run(label: str, history: JobHistory, model: Path) -> Run:
    """Read a job's curve, and the figures of the version in its final ``model`` file."""
    headline = history.headline()
    if headline is None:
        return Run(label=label)
    rows = [row for row in history.metrics() if headline.name in row["metrics"]]
    version = int(metadata_of(model)["version"]) if model.exists() else -1
    record = history.evaluations([version]).get(version)
    return Run(
        label=label,
        curve=tuple((row["elapsed_seconds"], row["metrics"][headline.name]) for row in rows),
        final={} if record is None else record.summary.metrics,
        summary=None if record is None else record.summary,
    )


def with_last_version(run: Run, plan: FleetPlan) -> Run:
    """Give a run the figures of its newest evaluated version, in place of those of its best."""
    if not run.final:
        return run
    (record,) = JobHistory(plan.aggregator().directory).newest_evaluations("cloud", 1)
    return replace(run, final=record.summary.metrics, summary=record.summary)


def _watch(
    settings: DemoSettings,
    fleet: ProcessFleet,
    monitor: Monitor,
    show: Callable[[float], None],
    interrupted: threading.Event,
) -> None:
    """Wait for the fleet to begin, then for the set time, showing it all the while."""
    give_up_at = time.monotonic() + START_SECONDS_MAX
    while not interrupted.wait(REFRESH_SECONDS):
        status = monitor.statuses().get(topics.CLOUD_CELL)
        elapsed = 0.0 if status is None else status.elapsed_seconds
        show(elapsed)
        if elapsed >= settings.seconds:
            return
        fleet.check()
        if elapsed == 0 and time.monotonic() > give_up_at:
            raise HetertrainError(f"no vehicle began to train within {START_SECONDS_MAX:g} s")


def _is_fleet_folder(path: Path) -> bool:
    return (path / "broker" / "rumqttd.toml").exists()
