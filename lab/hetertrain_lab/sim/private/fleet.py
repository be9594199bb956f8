"""The processes of a private job, and what must hold at its end."""

from collections import Counter
from math import isfinite

from hetertrain_cloud.forecast.schedule import IgnitionSpan
from hetertrain_cloud.store.history import JobHistory
from hetertrain_lab.sim.fleet import CloudTally, Fleet, PrivacyResult
from hetertrain_lab.sim.invariants import ViolationError
from hetertrain_lab.sim.private.cloud import PrivateCloud
from hetertrain_lab.sim.private.vehicle import PrivateVehicle, ScheduledPrivateVehicle
from hetertrain_lab.sim.private.world import PrivateWorld
from hetertrain_lab.sim.scenario import NodePlan

CALM_SECONDS = 180.0
"""For an outage to end, the longest pause before the key holder is asked again, and a transfer."""


class SimulatedPrivateFleet(Fleet[PrivateCloud, PrivateVehicle], PrivateWorld):
    """The processes of a private job. The run ends when the job is complete."""

    calm_seconds = CALM_SECONDS

    def _make_cloud(self) -> PrivateCloud:
        return PrivateCloud(self)

    def _make_vehicle(
        self, plan: NodePlan, index: int, trips: list[IgnitionSpan] | None
    ) -> PrivateVehicle:
        if trips is None:
            return PrivateVehicle(self, plan, index)
        return ScheduledPrivateVehicle(self, plan, index, trips)

    def _start_services(self) -> None:
        self.key_holder.begin_troubles()
        super()._start_services()

    def _tally(self) -> CloudTally:
        driver, privacy = self.cloud.driver, self.options.privacy
        assert privacy is not None, "the job is private"
        rows = JobHistory(self.cloud.directory).after(0)
        lags = Counter(
            row["version"] - 1 - item[2] for row in rows for item in row["contributions"]
        )
        spent = [each.epsilons for each in self.ledger.plans.values()] or [{0: 0.0}]
        batches, epsilon = max(spent[-1].items())
        result = PrivacyResult(
            epsilon=epsilon if privacy.epsilon is not None and isfinite(epsilon) else None,
            batches=batches,
            batches_planned=privacy.schedule().versions,
            outcome=self.cloud.outcome,
        )
        return CloudTally(driver.newest[1], lags, driver.cell.refused, result)

    def _check_settled(self, calm_at: float) -> None:
        cloud = self.cloud
        cloud.check_kept(calm_at)
        self.ledger.check_versions(JobHistory(cloud.directory))
        if cloud.outcome:
            return
        self.ledger.check_answered(calm_at)
        after = f"after {self.calm_seconds:g} calm seconds"
        status = cloud.driver.status(self.clock.now, {})
        if status.waiting_code in ("key_holder", "store"):
            raise ViolationError(f"{after}, the job waits for {status.waiting_for}")
        for vehicle in self.vehicles:
            if vehicle.driver.awaits_aggregator:
                raise ViolationError(f"{after}, {vehicle.name} has had no call")
        if not self.ledger.charges and any(not v.driver.refusal for v in self.vehicles):
            raise ViolationError("no report was made at all")
