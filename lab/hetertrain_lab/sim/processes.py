"""What runs in the processes of a simulated fleet: the drivers of production, on virtual links."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from hetertrain.core.aggregator import NewVersion
from hetertrain.core.messages import GATEWAY_ROLE, Need, NodeState, Trained
from hetertrain.core.tiers import Tier
from hetertrain.core.worker import Worker
from hetertrain.storage.outbox import Outbox
from hetertrain.storage.store import FILE, Store
from hetertrain.transport import mqtt
from hetertrain.wire import topics
from hetertrain.wire.downlink import Downlink
from hetertrain.wire.uplink import Uplink
from hetertrain_cloud.aggregator.driver import JobDriver
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.options import JobOptions
from hetertrain_edge.driver import GatewayDriver
from hetertrain_lab.sim.invariants import Ledger
from hetertrain_lab.sim.network import LinkShape, VirtualLink
from hetertrain_lab.sim.process import Process, T, between, up_seconds
from hetertrain_lab.sim.scenario import NodePlan
from hetertrain_lab.sim.trainers import Learner, SimulatedTrainer
from hetertrain_vehicle.agent import LOG_BYTES, PAGE_BYTES
from hetertrain_vehicle.driver import VehicleDriver

if TYPE_CHECKING:
    from hetertrain_lab.sim.simulator import SimulatedFleet

SOUTH = "-south"
"""Ends the client id of a gateway's link to its cell."""
JOB = "simulated"
CLOUD_SHAPE = LinkShape(rate_bits_per_second=1e12, latency_seconds=0.001)


class WatchedJobDriver(JobDriver):
    """Tells the ledger each cut's weights, also of a version that a crash keeps from going out."""

    ledger: Ledger

    def _release_version(self, new_version: NewVersion, now: float) -> None:
        if new_version.contributions:
            self.ledger.weights_of[new_version.model.version] = new_version.model.config.weights
        super()._release_version(new_version, now)


class CloudProcess(Process):
    """The job's aggregator."""

    driver: WatchedJobDriver

    def build(self) -> None:
        """Recover the job from its directory."""
        fleet = self.fleet
        downlink = Downlink(
            JOB, topics.CLOUD_CELL, fleet.tiers, heartbeat_seconds=fleet.scenario.heartbeat_seconds
        )
        downlink.turns.steps = fleet.scenario.options().turn_steps()
        downlink.turns.expect(fleet.enrolled if self.num_starts == 1 else (), fleet.clock.now)
        self.links = [link := self.link(self.name, downlink.subscriptions, self.shape)]
        self.driver = WatchedJobDriver(
            downlink=downlink,
            layout=fleet.layout,
            initial=fleet.initial,
            policy=fleet.policy,
            weights=fleet.weights,
            strategy=fleet.strategy,
            run_id=fleet.run_id(),
            directory=self.directory,
            new_run=True,
            evaluation=EvaluationSetup(JobOptions(evaluate_on_nodes=fleet.policy.evaluate_on_nodes))
            if fleet.policy.evaluate_on_nodes or fleet.strategy.proximal_mu
            else None,
            link=link,
            on_version=fleet.version_made,
            wall_seconds=lambda: fleet.wall_milliseconds() / 1000,
            log=fleet.log,
        )
        self.driver.ledger = fleet.ledger
        fleet.cloud_recovered(self.driver.machine)
        self.driver.start(fleet.clock.now, self.writer)

    def take(self, _client_id: str, event: mqtt.Event) -> None:
        """Hand on what happened on the only link."""
        self.driver.take(event, self.fleet.clock.now)


class GatewayProcess(Process):
    """An edge gateway."""

    driver: GatewayDriver

    def __init__(self, fleet: SimulatedFleet, plan: NodePlan) -> None:
        super().__init__(fleet, plan.name, plan.shape, plan.troubles)
        self._tier = first_tier(fleet, plan)
        self._uplink_outages = 0

    def reachable(self) -> list[VirtualLink]:
        """Return the links that can be connected: without the cloud just the cell's."""
        return self.links[1:] if self._uplink_outages else self.links

    def begin_troubles(self) -> None:
        """Plan the first crash and the first outages."""
        super().begin_troubles()
        gateways, fleet = self.fleet.scenario.gateways, self.fleet
        share, seconds = gateways.uplink_outage_share, gateways.uplink_outage_seconds
        if not share:
            return

        def meet() -> None:
            if fleet.is_calm:
                return
            lasts = between(fleet.rng, seconds)
            self.lose_uplink(lasts)
            fleet.clock.at(fleet.clock.now + lasts + up_seconds(fleet.rng, share, seconds), meet)

        at = fleet.rng.random() * up_seconds(fleet.rng, share, seconds)
        fleet.clock.at(fleet.clock.now + at, meet)

    def lose_uplink(self, seconds: float) -> None:
        """Lose the link to the cloud, but not the cell's, for this long."""
        self._uplink_outages += 1
        if self.links:
            self.links[0].disconnect("the cloud is out of reach")

        def end() -> None:
            self._uplink_outages -= 1
            self.connect()

        self.fleet.clock.at(self.fleet.clock.now + seconds, end)

    def build(self) -> None:
        """Recover the gateway from its directory."""
        fleet, gateways = self.fleet, self.fleet.scenario.gateways
        uplink = new_uplink(self, self._tier, GATEWAY_ROLE, topics.CLOUD_CELL)
        beat = fleet.scenario.heartbeat_seconds
        downlink = Downlink(JOB, self.name, fleet.tiers, heartbeat_seconds=beat)
        north = self.link(self.name, uplink.subscriptions, self.shape, uplink.will)
        south = self.link(f"{self.name}{SOUTH}", downlink.subscriptions, CLOUD_SHAPE)
        self.links = [north, south]
        self.driver = GatewayDriver(
            uplink=uplink,
            downlink=downlink,
            directory=self.directory,
            first_seq=fleet.wall_milliseconds(),
            north=north,
            south=south,
            log=fleet.log,
            forward=gateways.forward,
            inbox_bytes_max=gateways.inbox_bytes_max,
            local_after_seconds=gateways.local_after_seconds,
        )
        self.driver.recover(fleet.clock.now, self.writer)

    def take(self, client_id: str, event: mqtt.Event) -> None:
        """Hand on what happened on the link to the cloud, or to the cell."""
        now, is_south = self.fleet.clock.now, client_id.endswith(SOUTH)
        self.driver.take("south" if is_south else "north", event, now)


class WatchedOutbox(Outbox):
    """An outbox whose updates the ledger hears of."""

    def __init__(self, store: Store, fleet: SimulatedFleet) -> None:
        super().__init__(store, fleet.wall_milliseconds())
        self._fleet = fleet

    def put(self, seq: int, content: bytes, cell: str = "") -> None:
        """Make a content durable, and note it."""
        super().put(seq, content, cell)
        self._fleet.update_stored(content)


@dataclass(slots=True)
class Usage:
    """What a vehicle has done over all of its lives."""

    starts: int = 0
    steps: int = 0
    updates: int = 0
    bytes_up: int = 0
    bytes_down: int = 0
    bytes_written: int | None = None
    """None: not measured, as without a schedule, or outside Linux."""


class VehicleProcess(Process):
    """A vehicle: its driver, and its trainer."""

    driver: VehicleDriver
    trainer: SimulatedTrainer

    def __init__(self, fleet: SimulatedFleet, plan: NodePlan, index: int) -> None:
        super().__init__(fleet, plan.name, plan.shape, plan.troubles)
        self.cell = plan.cell
        self.cells = {plan.cell}
        """Those it has been in."""
        self._plan = plan
        self._index = index
        self._tier = first_tier(fleet, plan)
        self._earlier = Usage()
        self._written_bytes = 0

    def join(self) -> None:
        """Plan the first start."""
        self.fleet.clock.at(self.fleet.rng.random() * self._plan.joins_within_seconds, self.start)

    def start(self) -> None:
        """Start, and keep the counts of the life before."""
        self._earlier = self.usage()
        super().start()

    def usage(self) -> Usage:
        """Add up all lives so far."""
        if not self.links:
            return Usage()
        earlier, worker = self._earlier, self.driver.worker
        return Usage(
            starts=self.num_starts,
            steps=earlier.steps + worker.num_steps,
            updates=earlier.updates + worker.num_updates,
            bytes_up=earlier.bytes_up + self.links[0].bytes_up,
            bytes_down=self.links[0].bytes_down,  # The broker's end outlives the vehicle.
            bytes_written=self._written_bytes or None,
        )

    def metered(self, action: Callable[[], T]) -> T:
        """Do something, and count what it writes."""
        if (meter := self.fleet.write_meter) is None:
            return action()
        offset = self._written_bytes - meter.read()
        try:
            return action()
        finally:
            self._written_bytes = offset + meter.read()

    def learner(self) -> Learner | Callable[[], Learner]:
        """Return what trains in this life, or what builds it."""
        return self.fleet.lesson.learner(self._index, self.num_starts)

    def build(self) -> None:
        """Recover the vehicle from its directory."""
        fleet, plan = self.fleet, self._plan
        outbox = WatchedOutbox(
            Store(self.directory / FILE, page_bytes=PAGE_BYTES, log_bytes=LOG_BYTES), fleet
        )
        learner = self.learner()
        worker = Worker(
            node=self.name,
            policy=fleet.policy,
            tier=self._tier,
            examples=fleet.lesson.examples(self._index),
            layout=fleet.layout.digest,
            next_seq=outbox.next_seq,
        )
        uplink = new_uplink(self, self._tier, "vehicle", self.cell, fleet.layout.digest)
        link = self.link(self.name, uplink.subscriptions, self.shape, uplink.will)
        self.links = [link]
        self.trainer = SimulatedTrainer(
            fleet.clock,
            learner,
            plan.step_seconds,
            plan.step_jitter,
            fleet.rng,
            self._trained,
            lambda steps: fleet.stepped(self.name, steps),
            fleet.scenario.learning.names.get(self.name, self.name),
        )
        self.driver = VehicleDriver(worker, uplink, outbox, link, self.trainer, fleet.log)
        self.driver.recover(fleet.clock.now, self.writer)
        if self.num_starts == 1 and fleet.scenario.installed:
            self.driver.hold(fleet.installed, fleet.clock.now)

    def take(self, _client_id: str, event: mqtt.Event) -> None:
        """Hand on what happened on the only link."""
        self.driver.take(event, self.fleet.clock.now)

    def begin_troubles(self) -> None:
        """Plan the first change of cell, too."""
        super().begin_troubles()
        self._roam_later()

    def _roam_later(self) -> None:
        mean = self._plan.roam_seconds
        if mean is not None:
            self.after_running(2 * mean * self.fleet.rng.random(), self._roam)

    def _roam(self) -> None:
        """Go over to another gateway, whatever is under way."""
        fleet = self.fleet
        if fleet.is_calm:
            return
        others = [cell for cell in fleet.cells if cell != self.cell]
        self.cell = fleet.rng.choice(others)
        self.cells.add(self.cell)
        self.act(lambda: self.driver.move(self.cell, fleet.clock.now))
        self._roam_later()

    def _trained(self, report: Trained) -> None:
        self.act(lambda: self.driver.trained(report, self.fleet.clock.now))

    def dismantle(self) -> None:
        """Stop the trainer and close the store. Every other life ends as one that was asked to."""
        self.trainer.stop()
        if self.num_starts % 2:
            self.driver.keep_progress(self.fleet.clock.now)
            self.driver.close(self.fleet.clock.now)
        else:
            super().dismantle()


def new_uplink(
    process: Process, tier: Tier, role: str, cell: str, layout: str | None = None
) -> Uplink:
    """Return a node's end of the conversation with its aggregator."""
    fleet, is_training = process.fleet, int(role != GATEWAY_ROLE)
    state = NodeState(
        node=process.name,
        job=JOB,
        cell=cell,
        tier=tier.name,
        role=role,
        is_online=True,
        active=is_training,
        need=Need.NOTHING if is_training else None,
    )
    return Uplink(
        state,
        tier,
        layout,
        heartbeat_seconds=fleet.scenario.heartbeat_seconds,
        tiers=fleet.tiers,
        follows_link=fleet.scenario.follow_link,
    )


def first_tier(fleet: SimulatedFleet, plan: NodePlan) -> Tier:
    """Return the tier that a node begins in."""
    if fleet.scenario.follow_link:
        return min(fleet.tiers.values(), key=lambda tier: tier.rate_bits_per_second)
    return fleet.tiers[plan.tier]
