"""A ``World`` with its processes: it makes them, starts their troubles, and runs them to the end.

``simulator`` completes it for a plain job, and ``private.fleet`` for a private one.
"""

from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from math import inf
from pathlib import Path

from hetertrain_cloud.forecast.schedule import (
    DAY_SECONDS,
    MONTH_DAYS,
    IgnitionSpan,
    UsageSchedule,
    plan_trips,
)
from hetertrain_cloud.store.checkpoints import BEST, kept_versions
from hetertrain_core.base.errors import HetertrainError, SettingsError, TaskError, TrainError
from hetertrain_core.evaluation.evaluation import Headline
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.private import PRIVATE
from hetertrain_lab.sim.ignition import Ignition
from hetertrain_lab.sim.invariants import ViolationError
from hetertrain_lab.sim.processes import GatewayProcess, Process, Vehicle, VehicleUsage, between
from hetertrain_lab.sim.processes.cloud import Cloud
from hetertrain_lab.sim.scenario import NodePlan, Scenario, plan_gateways, plan_vehicles
from hetertrain_lab.sim.trip_table import TripTable
from hetertrain_lab.sim.world import VersionMetrics, World

CALM_SECONDS = 60.0
"""At the end all troubles stop this long; then everything accepted must have been counted."""
EVALUATIONS_MEAN = 3
"""A target is reached when the mean of this many evaluations has reached it."""
TOTALS_SECONDS_MAX, TOTALS_MIN = 3600.0, 24
"""The time between a timeline's entries, which shrinks so that a short run has this many."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyResult:
    """What a private job has spent, and how it ended."""

    epsilon: float | None
    """Of the vehicle with the most opened reports; None: the job has no noise."""
    batches: int
    """Opened by the key holder."""
    batches_planned: int
    outcome: str
    """Why the job is complete; empty: it is not."""


@dataclass(frozen=True, slots=True)
class CloudTally:
    """The cloud's part of a ``SimulationResult``."""

    checkpoint: Checkpoint
    lags: Mapping[int, int]
    refused: Mapping[str, int]
    privacy: PrivacyResult | None = None


@dataclass(frozen=True, slots=True)
class Totals:
    """What all vehicles have done and transferred from the start until a time."""

    seconds: float
    steps: int
    updates: int
    bytes_up: int
    bytes_down: int


@dataclass(slots=True, kw_only=True)
class SimulationResult:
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
    evaluations: list[VersionMetrics]
    """Those in which the headline metric has a value."""
    headline: Headline | None = None
    best: VersionMetrics | None = None
    """The version that a job would release."""
    last: VersionMetrics | None = None
    """The newest evaluation, with or without a value."""
    vehicles: dict[str, VehicleUsage] = field(default_factory=dict)
    bytes_written: int | None = None
    """By all vehicles to their disks; None: not measured."""
    privacy: PrivacyResult | None = None
    """None: the job is plain."""
    timeline: list[Totals] = field(default_factory=list)
    """For each hour, or more often in a run of less than a day, and for the end."""
    cloud_evaluations: list[VersionMetrics] = field(default_factory=list)
    """What the job has received with ``learning.evaluates_in_cloud``."""
    job_best_version: int | None = None
    """The best by the job's own evaluation, in the cloud or on nodes; None: it has stored none."""
    job_best_at: float | None = None
    """When that version was made."""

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


def _last_online(schedule: UsageSchedule, count: int, seed: str) -> list[float]:
    """Return when each vehicle last had a link in the week before the run, in negative seconds."""
    week, usual = RECIPE.schedule.fleet_seconds, schedule.model_copy(update={"parked_share": 0.0})
    return [
        max((trip.end - week for trip in own if trip.link_at is not None), default=-inf)
        for own in plan_trips(usual, count, week, f"{seed} before")
    ]


class Fleet[C: Cloud, V: Vehicle](World):
    """All processes of a scenario, in one virtual world. A kind of job supplies its cloud, its
    vehicles and its final checks.
    """

    calm_seconds = CALM_SECONDS

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        directory: Path,
        *,
        is_checked: bool = True,
        on_progress: Callable[[float], None] | None = None,
        recipe: Recipe = RECIPE,
    ) -> None:
        """Prepare; ``is_checked``: hold the ledger, which costs as much again as the aggregator."""
        self.recipe = recipe
        plans = plan_vehicles(scenario, topics.CLOUD_CELL)
        super().__init__(scenario, seed, directory, len(plans), is_checked=is_checked)
        self._on_progress = on_progress
        self._timeline: list[Totals] = []
        self.cloud = self._make_cloud()
        self.gateways = self._make_gateways(plan_gateways(scenario))
        self.vehicles = self._make_vehicles(plans)

    @abstractmethod
    def _make_cloud(self) -> C:
        """Return the job's aggregator."""

    @abstractmethod
    def _make_vehicle(self, plan: NodePlan, index: int, trips: list[IgnitionSpan] | None) -> V:
        """Return a vehicle; ``trips`` None: it is always on."""

    @abstractmethod
    def _tally(self) -> CloudTally:
        """Return what the cloud has made, at the end."""

    @abstractmethod
    def _check_settled(self, calm_at: float) -> None:
        """Check what must hold once the fleet has had no troubles since ``calm_at``."""

    def _make_gateways(self, plans: list[NodePlan]) -> list[GatewayProcess]:
        return [GatewayProcess(self, plan) for plan in plans]

    def _make_vehicles(self, plans: list[NodePlan]) -> list[V]:
        scenario = self.scenario
        trips: list[list[IgnitionSpan] | None] = []
        read, seen_at = cache(TripTable), list[float]()
        for number, group in enumerate(scenario.vehicles):
            seed = f"{self.seed} {number}"
            if group.trips is not None:
                table = read(group.trips)
                trips += table.deal(group.count, group.trips_from_day, scenario.seconds, seed)
                seen_at += table.last_ends
            elif group.schedule is None:
                trips += [None] * group.count
                seen_at += [-DAY_SECONDS] * group.count
            else:
                trips += plan_trips(group.schedule, group.count, scenario.seconds, seed)
                seen_at += _last_online(group.schedule, group.count, seed)
        self.seen_at = {plan.name: at for plan, at in zip(plans, seen_at, strict=True)}
        return [
            self._make_vehicle(plan, i, own)
            for i, (plan, own) in enumerate(zip(plans, trips, strict=True))
            if plan.name not in scenario.learning.left_out
        ]

    @property
    def processes(self) -> tuple[Process, ...]:
        """All processes."""
        return (self.cloud, *self.gateways, *self.vehicles)

    def run(self) -> SimulationResult:
        """Run to the end of the scenario.

        Raises:
            ViolationError: a promise was broken; the message says which and when.
            TaskError, TrainError: the task failed on the vehicle that the message names.
        """
        self._start_services()
        for gateway in self.gateways:
            gateway.start()
        for vehicle in self.vehicles:
            vehicle.join()
        if self.scenario.has_schedule:
            self._evaluate_regularly()
        for process in self.processes:
            process.begin_troubles()
        self._trouble_broker()
        try:
            result = self._result(self._train())
            if self.is_checked:
                self._calm_down()
        finally:
            if self.garage is not None:
                self.garage.close()
        for process in self.processes:
            if process.is_up:
                process.dismantle()
        return result

    def _start_services(self) -> None:
        self.cloud.start()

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
        spacing = min(TOTALS_SECONDS_MAX, scenario.seconds / TOTALS_MIN)
        while self.clock.now < scenario.seconds and not self.cloud.outcome:
            if not self._step(scenario.seconds):
                break
            while (due := spacing * (len(self._timeline) + 1)) < self.clock.now:
                self._timeline.append(self._totals(due))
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

    def _totals(self, seconds: float) -> Totals:
        usages = [vehicle.usage() for vehicle in self.vehicles]
        return Totals(
            seconds,
            self.num_steps,
            sum(usage.updates for usage in usages),
            sum(usage.bytes_up for usage in usages),
            sum(usage.bytes_down for usage in usages),
        )

    def _evaluate_last(self) -> None:
        if self.scenario.has_schedule:
            if self._last is not None and self._last.seconds < self.clock.now:
                self._evaluate(self._newest)
        elif self.cloud.is_up and self._average is None:
            self._evaluate(self._tally().checkpoint)
        elif self._average is not None and self.scenario.learning.measures_on_nodes:
            self._evaluate(self._newest)

    def _step(self, until: float) -> bool:
        try:
            return self.clock.step(until)
        except ViolationError, SettingsError, TaskError, TrainError:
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
        self.is_calm = True
        for broker in (self.broker, *self.cell_brokers.values()):
            broker.is_calm = True
        for gateway in self.gateways:
            gateway.calm_down()
        spare = len(self.vehicles) if self.garage is None else self.garage.vehicles_max
        for index, vehicle in enumerate(self.vehicles):
            if isinstance(vehicle, Ignition) and (vehicle.is_up or index < spare):
                vehicle.stay_on()
        while self._step(calm_at + self.calm_seconds):
            pass
        self._check_settled(calm_at)

    def _result(self, reached_at: float | None) -> SimulationResult:
        tally = self._tally()
        usages = {vehicle.name: vehicle.usage() for vehicle in self.vehicles}
        best = max(kept_versions(self.cloud.directory / BEST), default=None)
        return SimulationResult(
            scenario=self.scenario.name,
            policy=self.scenario.policy if tally.privacy is None else PRIVATE,
            seed=self.seed,
            seconds=self.clock.now,
            versions=tally.checkpoint.version,
            steps=self.num_steps,
            updates=sum(tally.lags.values()),
            bytes_up=sum(usage.bytes_up for usage in usages.values()),
            bytes_down=sum(usage.bytes_down for usage in usages.values()),
            bytes_written=sum(usage.bytes_written or 0 for usage in usages.values()) or None,
            vehicles=usages,
            crashes=self.num_crashes,
            disks_lost=self.num_disks_lost,
            frames=self.broker.num_frames,
            refused=dict(sorted(tally.refused.items())),
            lags=dict(sorted(tally.lags.items())),
            model_digest=tally.checkpoint.digest(),
            event_digest=self.broker.digest(),
            reached_at=reached_at,
            evaluations=self.evaluations,
            headline=self._selection.headline,
            best=self._best,
            last=self._last,
            privacy=tally.privacy,
            timeline=[*self._timeline, self._totals(self.clock.now)],
            cloud_evaluations=list(self.cloud_evaluations),
            job_best_version=best,
            job_best_at=None if best is None else self.made_at.get(best),
        )
