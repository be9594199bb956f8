"""A private job on a fleet in one process, with the production code of each party: local step,
budget, masks, key holder and aggregation step. There is no network, and no virtual time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from time import process_time

import numpy as np

from hetertrain.core.aggregation.update import Checkpoint
from hetertrain.errors import TrainError
from hetertrain.key_holder.holder import KeyHolder, Limits
from hetertrain.key_holder.interface import open_batch
from hetertrain.key_holder.noise import Noise
from hetertrain.privacy.plan import Plan
from hetertrain.privacy.reports import Report
from hetertrain.storage.ledger import MemoryLedger
from hetertrain_cloud.privacy_options import STEPS, PrivacyOptions
from hetertrain_lab.sim.fleet_task import FleetTask, attributed_to
from hetertrain_vehicle.rules.privacy import PrivacyBudget
from hetertrain_vehicle.training.private_step import private_delta
from hetertrain_vehicle.training.trainer import Trainer

STALE_SHARE = 0.3
"""Of a batch's reports are computed on the version before the newest."""
JOB = "simulated"


@dataclass(slots=True)
class PrivateFleet:
    """One run. Vehicle ``i`` has the data of trainer ``i mod len(trainers)``."""

    task: FleetTask
    trainers: Sequence[Trainer]
    options: PrivacyOptions
    noise: Noise
    seed: int
    """Of the invitations."""
    server_rate: float | None = None
    steps: int = STEPS
    epsilon: float = field(init=False, default=0.0)
    """Spent so far, by the key holder's count."""
    norms: list[float] = field(init=False, default_factory=list)
    """Of each report's delta, before clipping."""
    num_failed: int = field(init=False, default=0)
    """Reports that were zeros, because the loss was not finite."""
    masking_seconds: float = field(init=False, default=0.0)
    """CPU time of the vehicles' budgets, with clipping, masking and sealing."""
    opening_seconds: float = field(init=False, default=0.0)
    """CPU time of the key holder and of the cloud's sum, with the noise."""

    def run(self, on_progress: Callable[[float], None] | None = None) -> Iterator[Checkpoint]:
        """Yield each version; ``on_progress`` gets the share of the job that is done.

        Raises:
            TaskError, TrainError: the task fails on a vehicle.
        """
        options, layout = self.options, self.task.layout
        assert options.vehicles is not None, "the fleet has a size"
        holder = KeyHolder(MemoryLedger(), Limits(batch_min=options.batch_min), noise=self.noise)
        plan = holder.make_plan(options.terms(JOB, layout))
        step = options.step(plan.terms, layout, self.server_rate)
        budgets = [PrivacyBudget(MemoryLedger(), f"v{i}") for i in range(options.vehicles)]
        before = newest = self.task.initial
        for number, chosen in enumerate(self._invitations(), 1):
            bases = [before] * round(STALE_SHARE * len(chosen)) + [newest] * len(chosen)
            reports = [
                self._report(plan, budgets[i], self.trainers[i % len(self.trainers)], base)
                for i, base in zip(chosen, bases, strict=False)
            ]
            began = process_time()
            opened = open_batch(holder, plan, reports)
            self.opening_seconds += process_time() - began
            assert opened.answer is not None and opened.total is not None, "all are honest"  # noqa: PT018
            self.epsilon = plan.terms.epsilon(opened.answer.most_reports)
            vector = step.apply(newest.vector, opened.total, len(reports), number)
            if vector is None:
                raise TrainError(f"the sum of batch {number} is longer than its reports allow")
            before, newest = newest, replace(newest, version=number, vector=vector)
            if on_progress is not None:
                on_progress(number / step.versions)
            yield newest

    def _invitations(self) -> Iterator[list[int]]:
        """Draw each batch from the vehicles that have a report left and have kept the gap."""
        schedule, vehicles = self.options.schedule(), self.options.vehicles or 0
        rng, gap = np.random.default_rng(self.seed), schedule.gap or 1
        counts, last = np.zeros(vehicles, int), np.full(vehicles, -gap)
        for number in range(schedule.versions):
            free = np.flatnonzero((counts < self.options.reports) & (number - last >= gap))
            if len(free) < self.options.batch_min:
                return
            chosen = rng.permutation(free)[: schedule.batch]
            counts[chosen] += 1
            last[chosen] = number
            yield chosen.tolist()

    def _report(
        self, plan: Plan, budget: PrivacyBudget, trainer: Trainer, base: Checkpoint
    ) -> Report:
        trainer.version = base.version
        delta, failure = private_delta(
            trainer,
            base.vector,
            base.integers,
            steps=self.steps,
            learning_rate=self.options.learning_rate,
        )
        # A real vehicle sends zeros. So does this one if the loss overflows, which noise can cause.
        if failure is not None and not isinstance(failure, TrainError):
            with attributed_to(self.task.name(trainer.node)):
                raise failure
        began = process_time()
        report = budget.report(plan, plan.terms.scope, delta)
        budget.settle(plan.digest, report.envelope.number)
        self.masking_seconds += process_time() - began
        self.norms.append(float(np.linalg.norm(delta)))
        self.num_failed += failure is not None
        return report
