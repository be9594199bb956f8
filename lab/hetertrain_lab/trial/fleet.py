"""One run of a trial's fleet in virtual time, and its report."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import floor, inf
from time import process_time

from hetertrain._cli.progress import track
from hetertrain._task import Batch
from hetertrain_cloud.decisions.batch_norm_watch import BatchNormStatus
from hetertrain_cloud.forecast.costs import Costs
from hetertrain_cloud.forecast.schedule import MONTH_DAYS
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.text import many
from hetertrain_core.evaluation.collapse import collapse_warnings
from hetertrain_core.evaluation.evaluation import Headline
from hetertrain_core.evaluation.evaluation import Result as NodeResult
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.demo.references import References
from hetertrain_lab.reports.report import Run, RunReport, by_reason, evaluation_warnings
from hetertrain_lab.sim.fleet import SimulationResult
from hetertrain_lab.sim.learning.pooling import feed
from hetertrain_lab.sim.learning.step_log import StepLog, TrainingCurves
from hetertrain_lab.sim.processes import VehicleProcess
from hetertrain_lab.sim.refusals import ExplainedFleet
from hetertrain_lab.sim.scenario import Scenario, VehicleGroup, parse_scenario, plan_vehicles
from hetertrain_lab.sim.simulator import memory_directory
from hetertrain_lab.sim.traffic import over_days
from hetertrain_lab.sim.world import VersionMetrics
from hetertrain_lab.trial.checks.probe import Probe
from hetertrain_lab.trial.checks.updates import UPDATES_MIN, Updates, count_updates
from hetertrain_lab.trial.gap import Scale
from hetertrain_lab.trial.options import read_options
from hetertrain_lab.trial.timing import Timing
from hetertrain_vehicle.trainer.optimizer.schedules import TrainingProgress
from hetertrain_vehicle.trainer.trainer import Trainer

RATES = (1e6, 100e6)
"""The fleet's slowest and fastest link, in bits per second."""
EQUAL_RATE, LOSSLESS_RATE = 10e6, 100e9
"""The link of every vehicle with equal hardware, and in a control without compression."""
EVALUATIONS = 25
STEP_JITTER = 0.1
COLLECT_SECONDS = 120.0
"""A short run waits this much virtual time for its last updates, beyond a few slow steps."""
VERSIONS_MIN, TURNS_MIN = 8, 16
"""A run with fewer versions or turns does not show where its curve goes."""
STEEP_SHARE = 0.15
"""A run is also too short if its last quarter has made more than this share of its gain."""
Curves = dict[str, list[tuple[float, float]]]
"""Pairs of a time and a value, by the value's name."""
FLEET = "the fleet"
SIZE_NOTE = (
    "The fleet has another size than the sample, and is evaluated on all of the sample. The pooled "
    "model makes as many steps as this fleet, and the sample's lone vehicles share as many."
)
TURNS_NOTE = (
    "The fleet's turns have real gradients and a job's own aggregator, but no messages, "
    "compression or stale updates. Data arrives as if a vehicle recorded its sample in one month."
)
NOTES = (
    "The fleet's clock is virtual, and its gradients are real. Unless the hardware is equal, links "
    "have 1 to 100 Mbit/s, and the seed decides which vehicle gets which link and step time.",
    "A vehicle alone makes as many steps as a vehicle of the fleet does on average, and the pooled "
    "model as many as all of them together.",
    "The pooled model draws on each vehicle in proportion to its examples. In the fleet and in the "
    "pooled model, every vehicle has its own personal tensors.",
    "Each result is that of an averaged model, and is the vehicles' mean weighted by examples "
    "unless it says pooled.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Control:
    """How a run departs from the trial's fleet. The default is that fleet itself."""

    is_lossless: bool = False
    """Nothing is compressed, and links are too fast to matter."""
    is_equal: bool = False
    """All vehicles have the same step time and link."""
    batches: Iterator[Batch] | None = None
    """All vehicles train on this one stream, in place of their own data."""
    length: int = 1
    """A factor on the trial's steps."""
    target: float | None = None
    """The run ends once the headline metric has reached this value."""
    vehicles: int | None = None
    """The size of the fleet. Vehicles beyond the sample repeat its data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetRun:
    """The outcome of one run. It holds no trainer, so a comparison can keep many."""

    probe: Probe
    timing: Timing
    scheduled: Scenario
    """The same fleet on its trips."""
    result: SimulationResult
    headline: Headline
    best: VersionMetrics
    last: VersionMetrics
    updates: Updates
    vehicles: tuple[NodeState, ...]
    num_parameters: int
    planned_seconds: float = 0.0
    by_vehicle: dict[str, float | None] = field(default_factory=dict)
    """The best version's headline metric on each vehicle, by id."""
    last_by_vehicle: dict[str, float | None] = field(default_factory=dict)
    """The same for the last version."""
    cpu_seconds: float = inf
    """What the simulation has cost this process."""
    rate_collapsed_after: tuple[int, ...] = ()
    """For each vehicle, the steps after which its learning rate collapsed early, or else 0."""
    progress: TrainingProgress | None = None
    """How far the probe's ``sound`` vehicle has trained."""
    batch_norm: BatchNormStatus | None = None
    """Whether the job has fixed BatchNorm's statistics; None if the rule does not concern it."""
    model: Checkpoint
    """The best version."""
    training: TrainingCurves
    size: int
    """The number of vehicles that have trained."""
    costs: dict[int, Costs] = field(default_factory=dict)
    """The cache of ``forecast.costs_of``, by the size of the fleet."""
    arrived: float = 1.0
    """The share of the sample's data that the fleet had at the end."""
    is_in_turns: bool = False
    """Whether ``turns`` has simulated it. Its traffic is then that of the sample."""

    @property
    def is_sample(self) -> bool:
        """Whether the sample's own vehicles have run, in the full simulator."""
        return self.size == len(self.probe.nodes) and not self.is_in_turns

    @property
    def is_on_trips(self) -> bool:
        """Whether its clock is the calendar's, and includes the time in which vehicles park."""
        return self.is_in_turns or self.timing.steps is None

    @property
    def has_all_days(self) -> bool:
        """Whether it has followed the trips of all the days in question."""
        return self.result.seconds >= self.planned_seconds if self.is_in_turns else self.is_on_trips

    @property
    def data_text(self) -> str:
        """Words that say whose data the vehicles have."""
        sample = len(self.probe.nodes)
        return f"repeated from {sample:,}" if self.size > sample else "their own"

    @property
    def too_short(self) -> str:
        """Why the run is too short to be ranked against another, or empty if it is not."""
        least, unit = (TURNS_MIN, "turn") if self.is_in_turns else (VERSIONS_MIN, "version")
        if self.result.versions < least:
            return f"the fleet made only {many(self.result.versions, unit)}"
        if self.has_all_days:
            return ""
        if self.arrived < 1:
            return f"only {floor(100 * self.arrived)} % of the sample's data had arrived"
        scale = self.scale
        gain = scale.lead(scale.best(), scale.curve[0][1])
        if scale.late_gain > STEEP_SHARE * gain:
            return f"{self.headline.name} was still improving steeply at the end"
        return ""

    @property
    def figure(self) -> float:
        """The best version's headline metric."""
        return self.best.metrics[self.headline.name]

    @property
    def curves(self) -> Curves:
        """Each metric over the run's seconds."""
        points = self.result.evaluations
        return {
            name: [(each.seconds, each.metrics[name]) for each in points if name in each.metrics]
            for name in self.best.metrics
        }

    @property
    def scale(self) -> Scale:
        """The run's curve, as the judge of differences."""
        return Scale(self.headline, self.result.curve())

    @property
    def steps(self) -> int:
        """The fleet's steps for each vehicle of the sample."""
        planned = self.timing.steps if self.is_sample else None
        return planned or max(round(self.result.steps / len(self.probe.nodes)), 1)

    @property
    def evaluated_nodes(self) -> set[str]:
        """The ids of the vehicles that have a value for the best version."""
        return {node.id for node in self.probe.nodes} - self.best.summary.problems.keys()


class TrialFleet(ExplainedFleet):
    """A fleet that merges its remaining work at the end of a short run, where it matters."""

    best_model: Checkpoint
    step_log: StepLog

    def run(self) -> SimulationResult:
        """Run to the end, and record every step."""
        self.step_log = self.lesson.log_steps()
        return super().run()

    @cached_property
    def _by_name(self) -> dict[str, VehicleProcess]:
        return {vehicle.name: vehicle for vehicle in self.vehicles}

    def stepped(self, node: str, steps: int) -> None:
        """Count a vehicle's steps, and log when it made them."""
        super().stepped(node, steps)
        seconds = steps * self._by_name[node].trainer.step_seconds
        self.step_log.place(max(self.clock.now - seconds, 0.0), self.clock.now)

    def _evaluate(self, checkpoint: Checkpoint) -> None:
        super()._evaluate(checkpoint)
        if self._best is self._last:
            self.best_model = replace(checkpoint, vector=checkpoint.vector.copy())

    @property
    def best_results(self) -> Mapping[str, NodeResult]:
        """The best version's results, by vehicle."""
        return self._selection.best

    def feed(self, batches: Iterator[Batch]) -> None:
        """Have vehicles that never restart train on ``batches`` in place of their own."""
        for vehicle in self.vehicles:
            trainer = self.lesson.learner(vehicle._index, 1)
            assert isinstance(trainer, Trainer), "a trial has a task, and no attackers"
            feed(trainer, batches)

    def _evaluate_last(self) -> None:
        is_short = sum(self._tally().lags.values()) < UPDATES_MIN * len(self.vehicles)
        # Nodes that wait for a version after each update would never send the rest.
        if is_short and not self.scenario.has_schedule and not self.policy.hold_after_update:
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


def run_fleet(
    probe: Probe, timing: Timing, label: str = "Training the fleet", control: Control | None = None
) -> FleetRun:
    """Train the fleet or a ``control`` of it, under a progress bar with this ``label``.

    Raises:
        SettingsError: the schedule is impossible.
        TaskError, TrainError: the task fails on a vehicle, or no version has a value.
    """
    settings, control, began = probe.settings, control or Control(), process_time()
    scenario = _scenario(probe, timing, control)
    scheduled = over_days(scenario, settings.schedule, settings.days or MONTH_DAYS)
    if timing.steps is not None:
        scenario = _together(scenario, timing.steps, control.length)
    else:
        scenario = scheduled
    with memory_directory() as directory, track(label, scenario.seconds) as on_progress:
        fleet = TrialFleet(
            scenario, settings.seed, directory, is_checked=False, on_progress=on_progress
        )
        if control.batches is not None:
            fleet.feed(control.batches)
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
        planned_seconds=scenario.seconds,
        rate_collapsed_after=tuple(each.rate_collapsed_after for each in fleet.lesson.progress()),
        progress=fleet.lesson.progress_of(probe.sound.id),
        model=fleet.best_model,
        training=fleet.step_log.curves(),
        size=len(fleet.vehicles),
        batch_norm=fleet.cloud.driver.batch_norm,
        by_vehicle={n: each.value(result.headline.name) for n, each in fleet.best_results.items()},
        last_by_vehicle={r.node: r.value(result.headline.name) for r in fleet.last_results},
        cpu_seconds=process_time() - began,
    )


def _scenario(probe: Probe, timing: Timing, control: Control) -> Scenario:
    """Plan the vehicles and the job, without a length."""
    options, rates = read_options(probe.settings.options), RATES
    if control.is_equal or timing.spread == 1:
        timing, rates = replace(timing, spread=1.0), (EQUAL_RATE, EQUAL_RATE)
    if control.is_lossless:
        options, rates = options | {"compression": "off"}, (LOSSLESS_RATE, LOSSLESS_RATE)
    count = sample = len(probe.nodes) + len(probe.left_out)
    if (size := control.vehicles) is not None:
        is_smaller = size < len(probe.nodes)
        count = int(probe.nodes[size].labels["index"]) if is_smaller else size + len(probe.left_out)
    group = VehicleGroup(
        count=count,
        step_seconds=timing.bounds,
        rate_bits_per_second=rates,
        step_jitter=STEP_JITTER,
        hardware_seed=probe.settings.seed,
    )
    learning = probe.learning.model_copy(update={"target": control.target, "sample": sample})
    plain = {"name": "trial", "installed": True, "vehicles": (group,), "learning": learning}
    return parse_scenario(plain | {"job": options})


def _together(scenario: Scenario, steps: int, length: int) -> Scenario:
    """Have a fleet train at once, for ``length`` times as long as ``steps`` take on average."""
    left_out = scenario.learning.left_out
    plans = [plan for plan in plan_vehicles(scenario, "cloud") if plan.name not in left_out]
    seconds = steps * len(plans) / sum(1 / plan.step_seconds for plan in plans)
    changes = {"seconds": length * seconds, "evaluation_seconds": seconds / EVALUATIONS}
    return scenario.model_copy(update=changes | {"pacing": "fixed"})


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


def references_of(run: FleetRun, seconds_max: float) -> References:
    """Plan the baselines of a run, each with at most this much CPU time."""
    settings, nodes = run.probe.settings, run.probe.nodes
    return References(
        task=settings.task,
        nodes=nodes,
        on_nodes=True,
        seed=settings.seed,
        model_seed=run.probe.learning.model_seed,
        initial_model=run.probe.learning.initial_model,
        alone_steps=run.steps,
        pooled_steps=run.steps * len(nodes),
        seconds_max=seconds_max,
        clock=process_time,  # A busy machine must not weaken the baseline.
        parameters=settings.parameters,
        names=run.probe.learning.names,
        headline=run.headline,
        versions=run.result.versions,
        evaluations=max(len(run.result.evaluations) - 1, 1),
    )


def fleet_report(fleet: FleetRun, sample: FleetRun) -> RunReport:
    """Return the report of a run, without its baselines. ``sample`` is the run it came from."""
    result, best = fleet.result, fleet.best
    settings, names = fleet.probe.settings, fleet.probe.learning.names
    at_end = evaluation_warnings(None, fleet.last.summary, names)
    warnings = [*collapse_warnings(fleet.rate_collapsed_after), *fleet.updates.warnings]
    warnings += evaluation_warnings(result.headline, best.summary, names)
    warnings += [f"in the last version, {text}" for text in at_end if text not in warnings]
    if not best.version:
        flag = "--steps" if settings.days is None else "--days"
        warnings.append(f"the untrained model is the best: check the direction, or use more {flag}")
    report = RunReport(
        title=f"{settings.title}: {fleet.size:,} vehicles",
        subject=many(fleet.size, "vehicle"),
        settings={
            "vehicles": fleet.size,
            "steps per vehicle": sample.steps,
            "seconds per step, median vehicle": fleet.timing.step_seconds,
            "best version": best.version,
            "clamped updates": fleet.updates.num_clamped,
            "refused updates": sum(fleet.updates.refused.values()),
            "seed": settings.seed,
            **settings.options,
            **settings.parameters,
        },
        runs=(_reported(fleet, FLEET, fleet.last),),
        sample=_reported(sample, "the sample", sample.last) if fleet.is_in_turns else None,
        training={FLEET: fleet.training},
        dense_bytes_per_update=4 * fleet.num_parameters,
        notes=(
            *[TURNS_NOTE] * fleet.is_in_turns,
            *[SIZE_NOTE] * (not fleet.is_sample),
            fleet.timing.text,
            fleet.updates.text,
            *NOTES,
        ),
        fleet_by_vehicle=fleet.last_by_vehicle,
        headline=result.headline,
        names=names,
        warnings=tuple(warnings),
    )
    runs = (_reported(fleet, FLEET, best),)
    return replace(report, best=replace(report, runs=runs, fleet_by_vehicle=fleet.by_vehicle))


def _reported(fleet: FleetRun, label: str, version: VersionMetrics) -> Run:
    return Run(
        label=label,
        curve=tuple(fleet.result.curve()),
        final=version.metrics,
        summary=version.summary,
        seconds=fleet.result.seconds,
        versions=fleet.result.versions,
        updates_by_lag=fleet.result.lags,
        vehicles=fleet.vehicles,
    )
