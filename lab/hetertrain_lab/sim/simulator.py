"""A fleet in virtual time: the drivers of production over a virtual network, with real stores, real
crashes of state, and no waiting.

``SimulatedFleet`` is a ``World`` with its processes: it makes them, starts their troubles, and runs
them to the end. The same scenario and seed give the same bytes.
"""

from __future__ import annotations

import os
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from hetertrain.core.evaluation import Headline
from hetertrain.core.worker import State
from hetertrain.errors import HetertrainError, TaskError, TrainError
from hetertrain.wire import topics
from hetertrain_lab.sim.ignition import ScheduledVehicle
from hetertrain_lab.sim.invariants import (
    ViolationError,
)
from hetertrain_lab.sim.processes import (
    CLOUD_SHAPE,
    CloudProcess,
    GatewayProcess,
    Process,
    Usage,
    VehicleProcess,
    between,
)
from hetertrain_lab.sim.scenario import NodePlan, Scenario, plan_gateways, plan_vehicles
from hetertrain_lab.sim.schedule import DAY_SECONDS, MONTH_DAYS, Trip, plan_trips
from hetertrain_lab.sim.world import Evaluation, World

CALM_SECONDS = 60.0
"""At the end all troubles stop this long; then everything accepted must have been counted."""
EVALUATIONS_MEAN = 3
"""A target is reached when the mean of this many evaluations has reached it."""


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


class SimulatedFleet(World):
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
        plans = plan_vehicles(scenario, topics.CLOUD_CELL)
        super().__init__(scenario, seed, directory, len(plans), is_checked=is_checked)
        self._on_progress = on_progress
        self.cloud = CloudProcess(self, topics.CLOUD_CELL, CLOUD_SHAPE, scenario.cloud)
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
        if self.is_checked:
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
