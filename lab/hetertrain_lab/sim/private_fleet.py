"""A private job on a fleet in one process, with the production code of each party: local step,
budget, masks, key holder and aggregation step. There is no network. Vehicles report in the order of
their daily trips, which gives the job's duration.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import count, cycle
from time import process_time

import numpy as np

from hetertrain_cloud.forecast.schedule import DAY_SECONDS, UsageSchedule, plan_trips
from hetertrain_cloud.key_holder.holder import KeyHolder, PlanLimits
from hetertrain_cloud.key_holder.interface import open_batch
from hetertrain_cloud.key_holder.noise import Noise
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.base.errors import TrainError
from hetertrain_core.learning.layout import Vector
from hetertrain_core.privacy.learning import step_bound
from hetertrain_core.privacy.plan import PrivacyPlan
from hetertrain_core.privacy.reports import WORD, Report
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.ledger import MemoryLedger
from hetertrain_lab.sim.learning.fleet_task import FleetTask, attributed_to
from hetertrain_lab.sim.learning.gpu_trainer import make_room
from hetertrain_vehicle.rules.privacy import PrivacyBudget
from hetertrain_vehicle.trainer.private_step import private_delta
from hetertrain_vehicle.trainer.trainer import Trainer

TRAINED_MIN, TRAINED_STEPS = 50, 1600
"""So many vehicles of a batch train, or more while they make no more than these steps together.
The others repeat their deltas, so a large fleet has its true noise but less variety."""
TURN_BYTES, DAY_BYTES = 14_000, 21_000
"""A pinned vehicle's heartbeats and calls, for each report and each day, as in the simulator."""
JOB = "simulated"


@dataclass(slots=True)
class PrivateFleet:
    """One run. Vehicle ``i`` has the data of trainer ``i mod len(trainers)``."""

    task: FleetTask
    trainers: Sequence[Trainer]
    options: PrivacyOptions
    noise: Noise
    seed: int
    """Of the trips."""
    server_rate: float | None = None
    steps: int | None = None
    """The local steps of a report; None: the job's default."""
    days: float = field(init=False, default=0.0)
    """When the newest batch was full, if vehicles make two trips a day."""
    num_reports: int = field(init=False, default=0)
    epsilon: float = field(init=False, default=0.0)
    """Spent so far, by the key holder's count."""
    norms: list[float] = field(init=False, default_factory=list)
    """Of each trained delta, before clipping."""
    num_failed: int = field(init=False, default=0)
    """Reports that were zeros, because the loss was not finite."""
    masking_seconds: float = field(init=False, default=0.0)
    """CPU time of the vehicles' budgets, with clipping, masking and sealing."""
    opening_seconds: float = field(init=False, default=0.0)
    """CPU time of the key holder and of the cloud's sum, with the noise."""

    @property
    def megabytes(self) -> float:
        """A mean vehicle's traffic so far, in both directions and without the task's package."""
        turn_bytes = 2 * WORD.itemsize * self.task.layout.size + TURN_BYTES
        turns = self.num_reports / (self.options.vehicles or 1)
        return (turns * turn_bytes + self.days * DAY_BYTES) / 1e6

    def run(self, on_progress: Callable[[float], None] | None = None) -> Iterator[Checkpoint]:
        """Yield each version; ``on_progress`` gets the share of the job that is done.

        Raises:
            TaskError, TrainError: the task fails on a vehicle.
        """
        options, layout = self.options, self.task.layout
        assert options.vehicles is not None, "the fleet has a size"
        holder = KeyHolder(
            MemoryLedger(), PlanLimits(batch_min=options.batch_min), noise=self.noise
        )
        plan = holder.make_plan(options.terms(JOB, layout))
        step = options.step(plan.terms, layout, self.server_rate)
        budgets = [PrivacyBudget(MemoryLedger(), f"v{i}") for i in range(options.vehicles)]
        newest, steps = self.task.initial, self.steps or options.steps
        for number, chosen in enumerate(self._batches(), 1):
            trained = chosen[: max(TRAINED_MIN, TRAINED_STEPS // steps)]
            deltas = [
                self._delta(self.trainers[i % len(self.trainers)], newest, steps) for i in trained
            ]
            reports = [
                self._report(plan, budgets[i], delta) for i, delta in zip(chosen, cycle(deltas))
            ]
            began = process_time()
            opened = open_batch(holder, plan, reports)
            self.opening_seconds += process_time() - began
            assert opened.answer is not None and opened.total is not None, "all are honest"  # noqa: PT018
            self.epsilon = plan.terms.epsilon(opened.answer.most_reports)
            vector = step.apply(newest.vector, opened.total, len(reports), number)
            if vector is None:
                raise TrainError(f"the sum of batch {number} is longer than its reports allow")
            newest = replace(newest, version=number, vector=vector)
            if on_progress is not None:
                on_progress(number / step.versions)
            yield newest

    def _batches(self) -> Iterator[list[int]]:
        """Fill each batch with the next drivers that have a report left and have kept the gap."""
        schedule, vehicles = self.options.schedule(), self.options.vehicles or 0
        drivers, gap = self._drivers(vehicles), schedule.gap or 1
        counts, last = np.zeros(vehicles, int), np.full(vehicles, -gap)
        for number in range(schedule.versions):
            is_free = (counts < self.options.num_reports) & (number - last >= gap)
            size, chosen = min(schedule.batch, int(is_free.sum())), list[int]()
            if size < self.options.batch_min:
                return
            while len(chosen) < size:
                self.days, vehicle = next(drivers)
                if is_free[vehicle]:
                    is_free[vehicle] = False
                    chosen.append(vehicle)
            counts[chosen] += 1
            last[chosen] = number
            yield chosen

    def _drivers(self, vehicles: int) -> Iterator[tuple[float, int]]:
        """Yield the day and the vehicle at the start and the end of each trip, in order."""
        for day in count():
            trips = plan_trips(UsageSchedule(), vehicles, DAY_SECONDS, f"{self.seed} {day}")
            yield from sorted(
                (day + at / DAY_SECONDS, vehicle)
                for vehicle, own in enumerate(trips)
                for trip in own
                for at in (trip.start, trip.end)
            )

    def _delta(self, trainer: Trainer, base: Checkpoint, steps: int) -> Vector:
        options, rate = self.options, self.options.learning_rate
        make_room(trainer)
        trainer.version = base.version
        delta, failure = private_delta(
            trainer,
            base.vector,
            base.integers,
            steps=steps,
            learning_rate=rate,
            step_bound=None if options.has_first_defaults else step_bound(rate, options.clip),
        )
        # A real vehicle sends zeros. So does this one if the loss overflows, which noise can cause.
        if failure is not None and not isinstance(failure, TrainError):
            with attributed_to(self.task.name(trainer.node)):
                raise failure
        self.norms.append(float(np.linalg.norm(delta)))
        self.num_failed += failure is not None
        return delta

    def _report(self, plan: PrivacyPlan, budget: PrivacyBudget, delta: Vector) -> Report:
        began = process_time()
        report = budget.report(plan, plan.terms.scope, delta)
        budget.settle(plan.digest, report.envelope.number)
        self.masking_seconds += process_time() - began
        self.num_reports += 1
        return report
