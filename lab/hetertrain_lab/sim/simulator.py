"""A fleet in virtual time: the drivers of production over a virtual network, with real stores, real
crashes of state, and no waiting.

``SimulatedFleet`` is the world that the processes (``processes.py``) live in: it makes them, starts
their troubles, measures versions, and checks the promises (``invariants.py``) after each step. The
same scenario and seed give the same bytes.
"""

from __future__ import annotations

import os
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from hetertrain.core.aggregation.update import Checkpoint, Model
from hetertrain.core.aggregator import Aggregator, NewVersion
from hetertrain.core.evaluation import Headline, Summary, summarise
from hetertrain.core.frames import unpack, unpack_as
from hetertrain.core.messages import Outcome, Update, Verdict
from hetertrain.core.policy import JobConfig, Statistics
from hetertrain.core.worker import State
from hetertrain.errors import HetertrainError, TaskError, TrainError
from hetertrain.logging import silent_logger
from hetertrain.wire import topics
from hetertrain_cloud.aggregator.run_id import run_id_at
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_cloud.store.history import JobHistory
from hetertrain_edge.forwarding import Form
from hetertrain_lab.sim.fleet_task import Selection
from hetertrain_lab.sim.ignition import ScheduledVehicle
from hetertrain_lab.sim.invariants import (
    Ledger,
    ViolationError,
    check_aggregator,
    check_queue,
    check_wait,
)
from hetertrain_lab.sim.network import Clock, VirtualBroker
from hetertrain_lab.sim.process import Process, between
from hetertrain_lab.sim.processes import (
    CLOUD_SHAPE,
    CloudProcess,
    GatewayProcess,
    Usage,
    VehicleProcess,
)
from hetertrain_lab.sim.scenario import NodePlan, Scenario, plan_gateways, plan_vehicles
from hetertrain_lab.sim.schedule import DAY_SECONDS, MONTH_DAYS, Trip, plan_trips
from hetertrain_lab.sim.trainers import Lesson
from hetertrain_lab.sim.write_meter import WriteMeter

CALM_SECONDS = 60.0
"""At the end all troubles stop this long; then everything accepted must have been counted."""
EVALUATION_SPACING = 0.02
"""Evaluations are so far apart, as a share of the time since the start."""
EVALUATIONS_MEAN = 3
"""A target is reached when the mean of this many evaluations has reached it."""
_MILLISECONDS = 1_700_000_000_000
"""The wall clock at virtual second 0."""


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The metrics of a version, and when it was made."""

    seconds: float
    version: int
    metrics: dict[str, float]
    summary: Summary


@dataclass(slots=True, kw_only=True)
class Result:
    """What a simulation came to."""

    scenario: str
    policy: str
    seed: int
    seconds: float
    versions: int
    steps: int
    updates: int
    bytes_up: int
    bytes_down: int
    crashes: int
    disks_lost: int
    frames: int
    refused: dict[str, int]
    lags: dict[int, int]
    model_digest: str
    event_digest: str
    reached_at: float | None
    """When the target was reached; None: never, or there is none."""
    evaluations: list[Evaluation]
    """Those in which the headline metric has a value."""
    headline: Headline | None = None
    best: Evaluation | None = None
    """The version that a job would release."""
    last: Evaluation | None = None
    """The newest evaluation, with or without a value."""
    vehicles: dict[str, Usage] = field(default_factory=dict)
    bytes_written: int | None = None
    """By all vehicles to their disks; None: not measured."""

    def monthly_megabytes(self, num_bytes: float) -> float:
        """Turn bytes of the whole fleet and run into megabytes of a mean vehicle in 30 days."""
        months = self.seconds / (MONTH_DAYS * DAY_SECONDS)
        return num_bytes / 1e6 / max(len(self.vehicles), 1) / months

    def curve(self) -> list[tuple[float, float]]:
        """Return the headline metric over time."""
        if self.headline is None:
            return []
        return [(each.seconds, each.metrics[self.headline.name]) for each in self.evaluations]

    def final(self, count: int) -> float:
        """Return the mean headline metric of the last evaluations."""
        last = [value for _, value in self.curve()[-count:]]
        return sum(last) / len(last)


class SimulatedFleet:
    """All processes of a scenario, in one virtual world."""

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        directory: Path,
        *,
        is_checked: bool = True,
        on_progress: Callable[[float], None] | None = None,
    ) -> None:
        """Prepare; ``is_checked``: hold the ledger, which costs as much again as the aggregator."""
        self.scenario, self.seed, self.directory = scenario, seed, directory
        self.clock = Clock()
        self.rng = random.Random(f"{scenario.name} {seed}")  # noqa: S311  # replayed, not secret
        self.log = silent_logger()
        self.is_calm = False
        self.num_crashes = 0
        self.num_disks_lost = 0
        self.num_steps = 0
        self.evaluations: list[Evaluation] = []
        self.on_version: Callable[[Checkpoint], None] = lambda _version: None
        """Hears each version as it was made, not averaged."""
        self.write_meter = WriteMeter() if scenario.has_schedule else None
        self._evaluate_at = 0.0
        self._average = Average() if scenario.learning.averages else None
        self._on_progress = on_progress
        self._is_checked = is_checked
        self._open_since: float | None = None
        self._is_orphaned = False
        self.policy, self.weights = scenario.policies()
        self.strategy = scenario.options().strategy_config()
        plans = plan_vehicles(scenario, topics.CLOUD_CELL)
        self.lesson = Lesson(scenario.learning, len(plans), seed, directory / "data")
        self.layout, self.initial = self.lesson.layout, self.lesson.initial
        self._selection = Selection(self.lesson.task)
        self._newest = self.initial
        self._best: Evaluation | None = None
        self._last: Evaluation | None = None
        scale = 1.0
        if scenario.message_bytes is not None:
            scale = scenario.message_bytes / (4 * self.layout.size)
        self.tiers = scenario.tiers(scale)
        self.broker = VirtualBroker(
            self.clock, self.rng, scale, self._delivered if is_checked else None
        )
        may_restart = scenario.cloud.disk_loss > 0
        is_exact = scenario.gateways.forward is not Form.ENCODED
        self.ledger = Ledger(
            self.policy,
            self.weights,
            self.initial,
            self.layout.buffers(),
            may_restart,
            is_exact,
            self.strategy,
        )
        config = JobConfig(
            layout=self.layout.digest,
            run_id=self.run_id(),
            policy=self.policy,
            weights=self.weights,
            statistics={0: Statistics()},
        )
        self.installed = Model(self.initial, config)
        self.cloud = CloudProcess(self, topics.CLOUD_CELL, CLOUD_SHAPE, scenario.cloud)
        self.cells = tuple(plan.name for plan in plan_gateways(scenario))
        self.gateways = [GatewayProcess(self, plan) for plan in plan_gateways(scenario)]
        self.vehicles = self._make_vehicles(plans)

    def _make_vehicles(self, plans: list[NodePlan]) -> list[VehicleProcess]:
        scenario = self.scenario
        trips: list[list[Trip] | None] = []
        for number, group in enumerate(scenario.vehicles):
            if group.schedule is None:
                trips += [None] * group.count
            else:
                seed = f"{self.seed} {number}"
                trips += plan_trips(group.schedule, group.count, scenario.seconds, seed)
        return [
            VehicleProcess(self, plan, i) if own is None else ScheduledVehicle(self, plan, i, own)
            for i, (plan, own) in enumerate(zip(plans, trips, strict=True))
            if plan.name not in scenario.learning.left_out
        ]

    @property
    def processes(self) -> tuple[Process, ...]:
        """All processes."""
        return (self.cloud, *self.gateways, *self.vehicles)

    @property
    def enrolled(self) -> list[str]:
        """The vehicles that a control plane would know as parked: those with a schedule."""
        return [each.name for each in self.vehicles if isinstance(each, ScheduledVehicle)]

    def run_id(self) -> str:
        """Name the run that the cloud would begin now: each lost disk makes another."""
        return run_id_at(self.wall_milliseconds() / 1000, self.num_disks_lost)

    def wall_milliseconds(self) -> int:
        """Return the wall clock."""
        return _MILLISECONDS + int(self.clock.now * 1000)

    def stepped(self, node: str, steps: int) -> None:
        """Count a vehicle's local steps."""
        self.num_steps += steps
        self.ledger.steps_unsent[node] += steps

    def version_made(self, new_version: NewVersion) -> None:
        """Check a version against its serial repetition, and measure it if it is time."""
        checkpoint = new_version.model.checkpoint
        if new_version.contributions:
            self._open_since = None
            if self._is_checked:
                keys = [(item.node, item.seq) for item in new_version.contributions]
                self.ledger.version_made(checkpoint.version, checkpoint.digest(), keys)
        self.on_version(checkpoint)
        self._newest = (
            checkpoint
            if self._average is None
            else self._average.add(checkpoint, (each.node for each in new_version.contributions))
        )
        if self.clock.now >= self._evaluate_at and not self.scenario.has_schedule:
            self._evaluate(self._newest)

    def _evaluate_regularly(self, count: int = 1) -> None:
        """Measure by the clock: with a schedule, days may pass without a version."""
        if self.is_calm:
            return
        scenario = self.scenario
        self._evaluate(self._newest)
        is_set = "evaluation_seconds" in scenario.model_fields_set
        at = count * (scenario.evaluation_seconds if is_set else DAY_SECONDS)
        if self.clock.now < scenario.seconds:
            self.clock.at(min(at, scenario.seconds), lambda: self._evaluate_regularly(count + 1))

    def _evaluate(self, checkpoint: Checkpoint) -> None:
        now = self.clock.now
        self._evaluate_at = now + max(self.scenario.evaluation_seconds, EVALUATION_SPACING * now)
        results = self.lesson.results(checkpoint)
        if not results:
            return
        is_best, headline = self._selection.offer(results), self._selection.headline
        summary = summarise(results, None if headline is None else headline.name)
        self._last = Evaluation(now, checkpoint.version, summary.metrics, summary)
        if headline is not None and headline.name in summary.figures:
            self.evaluations.append(self._last)
        if is_best:
            self._best = self._last

    def update_stored(self, content: bytes) -> None:
        """Note an update that entered its outbox."""
        if self._is_checked:
            self.ledger.update_stored(unpack_as(Update, content))

    def cloud_recovered(self, machine: Aggregator) -> None:
        """Let the ledger catch up with versions made in the moment of a crash."""
        self._open_since = None
        if not self._is_checked:
            return
        history = JobHistory(self.directory / topics.CLOUD_CELL)
        for row in history.after(self.ledger.checkpoint.version):
            keys = [(item[0], item[1]) for item in row["contributions"]]
            self.ledger.version_made(row["version"], row["digest"], keys)
        if machine.checkpoint.digest() != self.ledger.digest:
            raise ViolationError(f"version {machine.checkpoint.version} came back otherwise")
        if machine.checkpoint.version > self.ledger.checkpoint.version:
            self.ledger.skip_to(machine.checkpoint.version)

    def disk_lost(self, name: str) -> None:
        """What only that disk knew may be lost, and nothing else."""
        self.num_disks_lost += 1
        if name == topics.CLOUD_CELL:
            self.ledger.restart()
            # What gateways have accepted on versions that no longer exist has no model to go to.
            self._is_orphaned = bool(self.gateways)
        for vehicle in self.vehicles:
            if name in vehicle.cells:
                mine = {key for key in self.ledger.stored if key[0] == vehicle.name}
                self.ledger.forgiven |= mine

    def _delivered(self, client_id: str, topic: str, frame: bytes) -> None:
        """Note acknowledgements as they reach their vehicles."""
        if not topic.endswith("/in"):
            return
        message = unpack(frame)
        if isinstance(message, Verdict) and client_id.startswith("vehicle"):
            key = (message.node, message.seq)
            if message.outcome == Outcome.REJECTED:
                # What is refused may be sent again.
                self.ledger.steps_unsent[message.node] += self.ledger.steps[key]
            if message.outcome in (Outcome.MERGED, Outcome.DUPLICATE):
                self.ledger.acknowledged.setdefault(key, self.clock.now)

    def check(self, process: Process) -> None:
        """Check what must hold after each step of a process."""
        if not self._is_checked:
            return
        now = self.clock.now
        check_wait(process.name, process.driver.wakes_at, now)
        process.check_rest()
        for link in process.links:
            check_queue(link.client_id, link.num_queued)
        if process is self.cloud:
            machine = self.cloud.driver.machine
            if not machine.open.contributions:
                self._open_since = None
            elif self._open_since is None:
                self._open_since = now
            check_aggregator(machine, self._open_since, now, has_gateways=bool(self.gateways))

    def run(self) -> Result:
        """Run to the end of the scenario.

        Raises:
            ViolationError: a promise was broken; the message says which and when.
            TaskError, TrainError: the task failed on the vehicle that the message names.
        """
        self.cloud.start()
        for gateway in self.gateways:
            gateway.start()
        for vehicle in self.vehicles:
            vehicle.join()
        if self.scenario.has_schedule:
            self._evaluate_regularly()
        for process in self.processes:
            process.begin_troubles()
        self._trouble_broker()
        result = self._result(self._train())
        if self._is_checked:
            self._calm_down()
        for process in self.processes:
            if process.is_up:
                process.dismantle()
        return result

    def _trouble_broker(self) -> None:
        troubles, rng = self.scenario.broker, self.rng
        if troubles.crash_seconds is None:
            return
        mean = troubles.crash_seconds

        def crash() -> None:
            if self.is_calm:
                return
            self.broker.restart(loses_sessions=rng.random() < troubles.disk_loss)
            for process in self.processes:
                after = between(rng, troubles.restart_seconds)
                self.clock.at(self.clock.now + after, process.connect)
            self.clock.at(self.clock.now + 2 * mean * rng.random(), crash)

        self.clock.at(2 * mean * rng.random(), crash)

    def _train(self) -> float | None:
        scenario = self.scenario
        reached_at: float | None = None
        num_seen = 0
        told = 0.0
        while self.clock.now < scenario.seconds:
            if not self._step(scenario.seconds):
                break
            if self._on_progress is not None and self.clock.now >= told:
                told = self.clock.now + scenario.seconds / 200
                self._on_progress(self.clock.now)
            if len(self.evaluations) != num_seen:
                num_seen = len(self.evaluations)
                if reached_at is None and self._has_reached():
                    reached_at = self.clock.now
                    if scenario.stops_at_target:
                        break
            if scenario.steps is not None and self.num_steps >= scenario.steps:
                break
        self._evaluate_last()
        return reached_at

    def _evaluate_last(self) -> None:
        if self.scenario.has_schedule:
            if self._last is not None and self._last.seconds < self.clock.now:
                self._evaluate(self._newest)
        elif self.cloud.is_up and self._average is None:
            self._evaluate(self.cloud.driver.machine.checkpoint)
        elif self._average is not None and self.scenario.learning.measures_on_nodes:
            self._evaluate(self._newest)

    def _step(self, until: float) -> bool:
        try:
            return self.clock.step(until)
        except (ViolationError, TaskError, TrainError):
            raise
        except (AssertionError, HetertrainError, ArithmeticError, LookupError, ValueError) as error:
            raise ViolationError(f"{type(error).__name__}: {error}") from error

    def _has_reached(self) -> bool:
        target, headline = self.scenario.learning.target, self._selection.headline
        if target is None or headline is None or len(self.evaluations) < EVALUATIONS_MEAN:
            return False
        last = self.evaluations[-EVALUATIONS_MEAN:]
        mean = sum(e.metrics[headline.name] for e in last) / EVALUATIONS_MEAN
        return headline.score(mean) >= headline.score(target)

    def _calm_down(self) -> None:
        """End all troubles; then all that was accepted must be counted, and training go on."""
        calm_at = self.clock.now
        self.is_calm = self.broker.is_calm = True
        for vehicle in self.vehicles:
            if isinstance(vehicle, ScheduledVehicle):
                vehicle.stay_on()
        while self._step(calm_at + CALM_SECONDS):
            pass
        machine = self.cloud.driver.machine
        kept = set(machine.open.contributions)
        lost = self.ledger.lost(kept, calm_at)
        if lost and not self._is_orphaned:
            raise ViolationError(
                f"update {lost[0]} was acknowledged and is lost ({len(lost)} in all)"
            )
        idle = [
            v.name
            for v in self.vehicles
            if v.driver.worker.state is State.JOINING and not v.driver.participation.is_standby
        ]
        if idle:
            raise ViolationError(
                f"{idle[0]} still waits for a model after {CALM_SECONDS:g} calm seconds"
            )
        # A stepwise node holds on where a gateway lost its disk with the only update on it.
        if self.vehicles and not (self.ledger.counted | self.ledger.forgiven):
            raise ViolationError("nothing was merged at all")

    def _result(self, reached_at: float | None) -> Result:
        machine = self.cloud.driver.machine
        lags: Counter[int] = self.cloud.driver.updates_by_lag
        usages = {vehicle.name: vehicle.usage() for vehicle in self.vehicles}
        return Result(
            scenario=self.scenario.name,
            policy=self.scenario.policy,
            seed=self.seed,
            seconds=self.clock.now,
            versions=machine.checkpoint.version,
            steps=self.num_steps,
            updates=sum(lags.values()),
            bytes_up=sum(usage.bytes_up for usage in usages.values()),
            bytes_down=sum(usage.bytes_down for usage in usages.values()),
            bytes_written=sum(usage.bytes_written or 0 for usage in usages.values()) or None,
            vehicles=usages,
            crashes=self.num_crashes,
            disks_lost=self.num_disks_lost,
            frames=self.broker.num_frames,
            refused=dict(sorted(self.cloud.driver.cell.refused.items())),
            lags=dict(sorted(lags.items())),
            model_digest=machine.checkpoint.digest(),
            event_digest=self.broker.digest(),
            reached_at=reached_at,
            evaluations=self.evaluations,
            headline=self._selection.headline,
            best=self._best,
            last=self._last,
        )


def simulate(
    scenario: Scenario,
    seed: int,
    *,
    is_checked: bool = True,
    on_progress: Callable[[float], None] | None = None,
) -> Result:
    """Run a scenario with a seed, its state in memory where the machine has a file system there.

    Raises:
        ViolationError: a promise was broken.
        SettingsError, TaskError: the scenario or its task cannot be used.
    """
    with memory_directory() as directory:
        fleet = SimulatedFleet(
            scenario, seed, directory, is_checked=is_checked, on_progress=on_progress
        )
        return fleet.run()


@contextmanager
def memory_directory() -> Iterator[Path]:
    """Make a folder that is in memory, where the machine has a file system there."""
    memory = Path("/dev/shm")  # noqa: S108  # only to be fast; the default is used where it is not
    parent = memory if memory.is_dir() and os.access(memory, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="hetertrain-simulation-", dir=parent) as directory:
        yield Path(directory)
