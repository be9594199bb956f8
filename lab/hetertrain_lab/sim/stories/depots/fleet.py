"""A fleet that trains and takes releases behind depots, with the depots' own invariants."""

from collections import Counter
from random import Random

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_core.protocol.frames import unpack, unpack_as
from hetertrain_core.protocol.messages import Update
from hetertrain_lab.sim.invariants import Key, ViolationError
from hetertrain_lab.sim.processes import GatewayProcess
from hetertrain_lab.sim.scenario import NodePlan, Scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from hetertrain_lab.sim.stories.depots.control import SimulatedControlPlane
from hetertrain_lab.sim.stories.depots.depot import Depot
from hetertrain_lab.sim.stories.depots.story import DepotStory
from hetertrain_lab.sim.stories.releases.checks import require
from hetertrain_lab.sim.stories.releases.story import TICK_SECONDS, TROUBLED_TICKS

SECONDS = TROUBLED_TICKS * TICK_SECONDS
"""How long a scenario with depots has its troubles."""
REVOCATION_RATE, POWER_CUT_RATE, BROKER_RATE = 0.01, 0.015, 0.015
"""The probabilities in one tick of the story."""


def simulate_depots(scenario: Scenario, seed: int) -> Counter[str]:
    """Run a scenario with a depot for each gateway; return how often each thing happened.

    Raises:
        ViolationError: a promise was broken.
    """
    with memory_directory() as directory:
        fleet = DepotFleet(scenario, seed, directory)
        result = fleet.run()
    return fleet.counts + Counter(versions=result.versions, kills=result.crashes)


class DepotFleet(SimulatedFleet):
    """Its vehicles stay at their depots, and its gateways' troubles apply to each of a depot's."""

    calm_seconds = 900.0

    def _make_gateways(self, plans: list[NodePlan]) -> list[GatewayProcess]:
        self._revoked: set[str] = set()
        self._too_late: set[Key] = set()
        """The updates that revoked vehicles have made since."""
        self.depots = [Depot(self, plan, self._revoked, self._connect) for plan in plans]
        return [gateway for depot in self.depots for gateway in depot.gateways]

    def _connect(self) -> None:
        for process in self.processes:
            process.connect()

    def _start_services(self) -> None:
        super()._start_services()
        (folder := self.directory / "releases").mkdir()
        chance = Random(f"depots {self.seed}")  # noqa: S311  # replayed, not secret
        self._story = DepotStory(folder, chance, self.depots, self._wait)
        self._control = SimulatedControlPlane(self, self.depots, self._story.cloud, self._revoked)
        self.counts = self._story.counts
        self.clock.at(0.0, self._trouble)

    def _wait(self, seconds: float) -> float:
        """During the troubles the clock calls the story; afterwards the story moves the clock."""
        until = self.clock.now + seconds
        while self.is_calm and self._step(until):
            pass
        self._control.tick()
        return self.clock.now

    def _trouble(self) -> None:
        self.clock.at(self.clock.now + TICK_SECONDS, self._trouble)
        if self.is_calm:
            self._control.tick()
            return
        self._story.troubled_tick()
        others = [each.name for each in self.vehicles if each.name not in self._revoked]
        if len(others) > 1 and self.rng.random() < REVOCATION_RATE:
            self._revoked.add(self.rng.choice(others))
            self._control.unconfirmed.update(depot.name for depot in self.depots)
            self.counts["revocations"] += 1
            self._leave_out()
        for depot in self.depots:
            if self.rng.random() < POWER_CUT_RATE:
                self.counts["power cuts during an outage"] += not depot.has_uplink
                depot.lose_power()
            elif self.rng.random() < BROKER_RATE:
                depot.restart_broker(1.0)

    def _leave_out(self) -> None:
        departed = Exclusions(departed=frozenset(self._revoked))
        self.cloud.act(lambda: self.cloud.driver.leave_out(departed, self.clock.now))

    def cloud_recovered(self, machine: Aggregator) -> None:
        """Tell a restarted aggregator of the revoked vehicles, before it connects."""
        super().cloud_recovered(machine)
        self.clock.at(self.clock.now, self._leave_out)

    def update_stored(self, content: bytes) -> None:
        """Note an update, which must never count if its vehicle is revoked."""
        super().update_stored(content)
        if (update := unpack_as(Update, content)).node in self._revoked:
            self._too_late.add((update.node, update.seq))

    def _check_settled(self, calm_at: float) -> None:
        if late := self._too_late & self.ledger.counted:
            raise ViolationError(f"update {min(late)} was made after a revocation, and counts")
        self.ledger.forgiven |= {k for k in self.ledger.acknowledged if k[0] in self._revoked}
        vehicles = self.vehicles
        self.vehicles = [each for each in vehicles if each.name not in self._revoked]
        super()._check_settled(calm_at)
        try:
            for vehicle in vehicles:
                self._check_assignment(vehicle.name, vehicle.cell)
            # The releases take hours to settle, in which more training would show nothing.
            for process in (self.cloud, *vehicles):
                process.die(0.0)
                process.dismantle()
            self._story.calm()
            require(not self._control.unconfirmed, "each depot confirms its orders", "the end")
        except AssertionError as error:
            raise ViolationError(str(error)) from error

    def _check_assignment(self, node: str, cell: str) -> None:
        depot = next(each for each in self.depots if each.training.name == cell)
        if node in self._revoked:
            require(node in depot.broker.refused, "a revoked vehicle is locked out", node)
            is_kept = (depot.directory / "orders" / node).exists()
            require(not is_kept, "a depot forgets a revoked vehicle", node)
        else:
            frame, newest = (
                depot.broker.retained(topics.jobs(node)),
                self._control.assigned.get(node),
            )
            holds = frame is not None and unpack(frame) == newest
            require(holds, "a depot offers each vehicle's newest assignment", node)
