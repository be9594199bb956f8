"""One run of a trial's fleet in virtual time, and its report."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf

from hetertrain.cli.progress import track
from hetertrain.core.messages import NodeState
from hetertrain.core.results.evaluation import Headline
from hetertrain.errors import TaskError
from hetertrain_lab.reports.report import Report, Run, by_reason, evaluation_warnings
from hetertrain_lab.sim.processes import VehicleProcess
from hetertrain_lab.sim.refusals import ExplainedFleet
from hetertrain_lab.sim.scenario import Scenario, Vehicles, plan_vehicles
from hetertrain_lab.sim.simulator import Result, memory_directory
from hetertrain_lab.sim.traffic import SAMPLE_DAYS, Traffic, over_days
from hetertrain_lab.sim.world import Evaluation
from hetertrain_lab.trial.probe import Probe
from hetertrain_lab.trial.timing import Timing
from hetertrain_lab.trial.updates import UPDATES_MIN, Updates, count_updates

RATES = (1e6, 100e6)
"""The fleet's slowest and fastest link, in bits per second."""
EVALUATIONS = 25
STEP_JITTER = 0.1
COLLECT_SECONDS = 120.0
"""A short run waits this much virtual time for its last updates, beyond a few slow steps."""
FLEET = "the fleet"
NOTES = (
    "The fleet's clock is virtual: its slowest vehicle computes ten times as long as the fastest, "
    "and links differ by a hundred times. Its gradients are real.",
    "A vehicle alone makes as many steps as a vehicle of the fleet does on average, and the pooled "
    "model as many as all of them together.",
    "Each pooled step takes a batch of one vehicle, drawn in proportion to its examples. In the "
    "fleet and in the pooled model, every vehicle has its own personal tensors.",
    "Each figure is of the best averaged model, and is the vehicles' mean weighted by examples "
    "unless it says pooled. "
    "The held-out data also selects that model, which flatters a vehicle alone on its own data "
    "most, because it has least.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetRun:
    """The outcome of one run. It holds no model, so a comparison can keep many."""

    probe: Probe
    timing: Timing
    scheduled: Scenario
    """The same fleet on its trips, from which a month's traffic follows."""
    result: Result
    headline: Headline
    best: Evaluation
    last: Evaluation
    updates: Updates
    vehicles: tuple[NodeState, ...]
    num_parameters: int

    @property
    def steps(self) -> int:
        """The steps of an average vehicle."""
        return self.timing.steps or max(round(self.result.steps / len(self.probe.nodes)), 1)

    @property
    def evaluated_nodes(self) -> set[str]:
        """The ids of the vehicles that have a value for the best version."""
        return {node.id for node in self.probe.nodes} - self.best.summary.problems.keys()


class TrialFleet(ExplainedFleet):
    """A fleet that merges its remaining work at the end of a short run, where it matters."""

    def _evaluate_last(self) -> None:
        is_short = sum(self._tally().lags.values()) < UPDATES_MIN * len(self.vehicles)
        if is_short and not self.scenario.has_schedule:
            self._collect_work()
        super()._evaluate_last()

    def _collect_work(self) -> None:
        for vehicle in self.vehicles:
            vehicle.trainer.halt()
        slowest = max(each.trainer.step_seconds for each in self.vehicles)
        halted_at = self.clock.now + (1 + STEP_JITTER) * slowest
        while self.clock.now <= halted_at or not self._has_merged_all():
            self._evaluate_at = inf  # Only the last of these versions is worth an evaluation.
            if not self._step(halted_at + 3 * slowest + COLLECT_SECONDS):
                return

    def _has_merged_all(self) -> bool:
        machine, workers = self.cloud.driver.machine, (each.driver.worker for each in self.vehicles)
        if machine.open.contributions or self._newest.version < machine.checkpoint.version:
            return False
        return not any(each.in_flight or each.work.steps for each in workers)


def run_fleet(probe: Probe, timing: Timing, label: str = "trains the fleet") -> FleetRun:
    """Train the fleet, under a progress bar with this ``label``.

    Raises:
        SettingsError: the schedule is impossible.
        TaskError, TrainError: the task fails on a vehicle, or no version has a value.
    """
    settings, together = probe.settings, _scenario(probe, timing)
    days = SAMPLE_DAYS if settings.days is None else settings.days
    scheduled = over_days(together, settings.schedule, days)
    scenario = together if settings.days is None else scheduled
    with memory_directory() as directory, track(label, scenario.seconds) as on_progress:
        fleet = TrialFleet(
            scenario, settings.seed, directory, is_checked=False, on_progress=on_progress
        )
        result = fleet.run()
        on_progress(scenario.seconds)
    assert result.last is not None, "version 0 is always evaluated"
    if result.best is None or result.headline is None:
        reasons = by_reason(result.last.summary.problems, probe.learning.names)
        raise TaskError(f"no vehicle has a value: {reasons}")
    return FleetRun(
        probe=probe,
        timing=timing,
        scheduled=scheduled,
        result=result,
        headline=result.headline,
        best=result.best,
        last=result.last,
        updates=count_updates(fleet, result),
        vehicles=tuple(_whole_state(each) for each in fleet.vehicles if each.num_starts),
        num_parameters=fleet.layout.size,
    )


def _scenario(probe: Probe, timing: Timing) -> Scenario:
    """Plan a fleet that trains until its vehicles have made the timing's steps on average."""
    learning, num_vehicles = probe.learning, len(probe.nodes) + len(probe.left_out)
    group = Vehicles(
        count=num_vehicles,
        step_seconds=timing.bounds,
        rate_bits_per_second=RATES,
        step_jitter=STEP_JITTER,
    )
    scenario = Scenario(name="trial", installed=True, vehicles=(group,), learning=learning)
    if timing.steps is None:
        return scenario
    plans = [p for p in plan_vehicles(scenario, "cloud") if p.name not in learning.left_out]
    seconds = timing.steps * len(plans) / sum(1 / plan.step_seconds for plan in plans)
    changes = {"seconds": seconds, "evaluation_seconds": seconds / EVALUATIONS, "pacing": "fixed"}
    return scenario.model_copy(update=changes)


def _whole_state(vehicle: VehicleProcess) -> NodeState:
    """Return a vehicle's last heartbeat, with the counts of all its starts."""
    usage = vehicle.usage()
    return replace(
        vehicle.driver.uplink.state,
        steps=usage.steps,
        step_seconds=vehicle.trainer.step_seconds,
        updates=usage.updates,
        bytes_up=usage.bytes_up,
        bytes_down=usage.bytes_down,
    )


def fleet_report(fleet: FleetRun, traffic: Traffic) -> Report:
    """Return the report of a run, without its baselines."""
    result, best = fleet.result, fleet.best
    settings, names = fleet.probe.settings, fleet.probe.learning.names
    at_end = evaluation_warnings(None, fleet.last.summary, names)
    warnings = list(fleet.updates.warnings)
    warnings += evaluation_warnings(result.headline, best.summary, names)
    warnings += [f"in the last version, {text}" for text in at_end if text not in warnings]
    if not best.version:
        flag = "--steps" if settings.days is None else "--days"
        warnings.append(f"the untrained model is the best: check the direction, or use more {flag}")
    run = Run(
        label=FLEET,
        curve=tuple(result.curve()),
        final=best.metrics,
        summary=best.summary,
        seconds=result.seconds,
        versions=result.versions,
        updates_by_lag=result.lags,
        vehicles=fleet.vehicles,
    )
    return Report(
        title=f"{settings.task}: {len(run.vehicles)} vehicles",
        settings={
            "vehicles": len(run.vehicles),
            "steps of each vehicle": fleet.steps,
            "seconds a step, on the median vehicle": fleet.timing.step_seconds,
            "best version": best.version,
            "clamped updates": fleet.updates.num_clamped,
            "refused updates": sum(fleet.updates.refused.values()),
            "megabytes of a vehicle in a month": "–"
            if traffic.megabytes is None
            else traffic.megabytes,
            "seed": settings.seed,
            **settings.parameters,
        },
        runs=(run,),
        dense_bytes_per_update=4 * fleet.num_parameters,
        notes=(fleet.timing.text, *NOTES, f"Traffic: {traffic.text}."),
        headline=result.headline,
        names=names,
        warnings=tuple(warnings),
    )
