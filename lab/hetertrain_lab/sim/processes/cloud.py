"""The simulated aggregator of a plain job."""

from __future__ import annotations

from collections.abc import Callable

from hetertrain.core.aggregator import NewVersion
from hetertrain.transport import mqtt
from hetertrain.wire import topics
from hetertrain.wire.server.downlink import Downlink
from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.options import JobOptions
from hetertrain_lab.sim.invariants import (
    Ledger,
    check_aggregator,
)
from hetertrain_lab.sim.processes.base import (
    JOB,
    Process,
)
from hetertrain_lab.sim.world import PlainWorld


class WatchedJobDriver(JobDriver):
    """Tells the ledger each cut's terms, also of a version that a crash keeps from going out."""

    ledger: Ledger

    def _release_version(self, new_version: NewVersion, now: float) -> None:
        if new_version.contributions:
            self.ledger.weights_of[new_version.model.version] = new_version.model.config.weights
            self.ledger.attendance_of[new_version.model.version] = new_version.attendance
        super()._release_version(new_version, now)


class CloudProcess(Process):
    """The job's aggregator."""

    fleet: PlainWorld
    driver: WatchedJobDriver

    def build(self) -> None:
        """Recover the job from its directory."""
        self.links = []
        self._build_driver()

    def act(self, action: Callable[[], None]) -> None:
        """Let the process do something; as the service does, roll back over the same link."""
        super().act(action)
        if self.is_up and self.driver.must_roll_back:
            super().act(self._roll_back)

    def _roll_back(self) -> None:
        before, now = self.driver, self.fleet.clock.now
        before.close(now)
        self._build_driver()
        self.driver.take_over(before.cell, now)

    def _build_driver(self) -> None:
        fleet = self.fleet
        downlink = Downlink(
            JOB, topics.CLOUD_CELL, fleet.tiers, heartbeat_seconds=fleet.scenario.heartbeat_seconds
        )
        downlink.turns.steps = fleet.scenario.options().turn_steps()
        downlink.turns.expect(fleet.enrolled if self.num_starts == 1 else (), fleet.clock.now)
        self.links = self.links or [self.new_link(self.name, downlink.subscriptions, self.shape)]
        on_nodes = fleet.policy.evaluate_on_nodes
        options = JobOptions(evaluate_on_nodes=on_nodes, outliers=fleet.scenario.options().outliers)
        self.driver = WatchedJobDriver(
            downlink=downlink,
            layout=fleet.layout,
            initial=fleet.initial,
            policy=fleet.policy,
            weights=fleet.weights,
            strategy=fleet.strategy,
            timings=fleet.scenario.adaptive_timings(),
            run_id=fleet.run_id(),
            directory=self.directory,
            new_run=True,
            evaluation=EvaluationSetup(options) if on_nodes or fleet.strategy.proximal_mu else None,
            link=self.links[0],
            on_version=fleet.version_made,
            wall_seconds=lambda: fleet.wall_milliseconds() / 1000,
            log=fleet.log,
        )
        self.driver.ledger = fleet.ledger
        fleet.cloud_recovered(self.driver.machine)
        self.driver.start(fleet.clock.now, self.writer)

    def handle(self, _client_id: str, event: mqtt.Event) -> None:
        """Hand on what happened on the only link."""
        self.driver.take(event, self.fleet.clock.now)

    take = handle  # Its name up to 0.3.0.

    def check(self) -> None:
        """Check the open version too."""
        super().check()
        fleet, machine = self.fleet, self.driver.machine
        if not machine.open.contributions:
            fleet.open_since = None
        elif fleet.open_since is None:
            fleet.open_since = fleet.clock.now
        check_aggregator(machine, fleet.open_since, fleet.clock.now, has_gateways=bool(fleet.cells))
