"""A private job in the simulator, under its invariants, with parts that a test starts and kills."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_cloud.schemas.options.privacy_options import DEFAULTS, PrivacyOptions
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.privacy_record import privacy_of
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import Trained
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.transport import mqtt
from hetertrain_lab.sim.network import KILL_SECONDS, LinkShape, VirtualLink
from hetertrain_lab.sim.private.fleet import SimulatedPrivateFleet
from hetertrain_lab.sim.private.key_holder import SimulatedKeyHolder
from hetertrain_lab.sim.private.vehicle import PrivateVehicle, WatchedBudget
from hetertrain_lab.sim.processes import JOB, GatewayProcess
from hetertrain_lab.sim.scenario import NodePlan, Troubles, VehicleGroup, parse_scenario
from hetertrain_vehicle.rules.privacy import PrivacyRules

__all__ = ["JOB", "LAYOUT", "SIZE", "Car", "World"]

SIZE, CLIP = 6, 1.0
TENSORS = {
    "w": np.zeros(4, np.float32),
    "mean": np.zeros(2, np.float32),
    "n": np.zeros(1, np.int64),
}
LAYOUT = ParameterLayout.of(TENSORS, parameters=["w"])
SHAPE = LinkShape(rate_bits_per_second=1e12, latency_seconds=0.02)


class Tap:
    """Records what a link has ``sent`` and ``heard``."""

    def __init__(self, link: VirtualLink) -> None:
        self.sent, self.heard, self.is_deaf, self.publish = [], [], False, link.publish
        on_publish, receive = link.on_publish, link.receive

        def hear(event: mqtt.Received) -> None:
            if not self.is_deaf:
                self.heard.append(event.frame)
                receive(event)

        link.on_publish, link.receive = (
            lambda each: (self.sent.append(each), on_publish(each)),
            hear,
        )

    def messages(self, kind: type) -> list:
        return [m for m in (unpack(each.frame) for each in self.sent) if isinstance(m, kind)]


def kill(process) -> None:
    process.die(KILL_SECONDS)
    process.dismantle()


class Car(PrivateVehicle):
    """A vehicle that is its own trainer, and moves towards ``target``."""

    def __init__(
        self, world: World, name: str, cell: str, target=0.25, hides_timing=False, **rules
    ) -> None:
        fleet = world.fleet
        super().__init__(fleet, NodePlan(name, SHAPE, "t3", VehicleGroup(count=1), cell=cell), 0)
        rules = {"fingerprint": world.trustee.fingerprint} | rules
        self.budget = WatchedBudget(fleet, name, PrivacyRules(**rules))
        self.world, self.target, self.orders, self.hides_timing = world, target, [], hides_timing
        self.layout, self.label, self.failure, self.is_slow = LAYOUT.digest, "", "", False

    def start(self) -> Car:
        super().start()
        self.link = Tap(self.links[0])
        return self

    kill, dismantle = kill, PrivateVehicle.abandon

    def new_trainer(self) -> Car:
        return self

    def load(self) -> None:
        self.driver.learn_layout(self.layout, SIZE)
        self.driver.data_changed(7 + len(self.label), self.label, self.world.now)
        self.driver.trainer_replaced(self.world.now)

    def command(self, command, vector) -> None:
        self.orders.append(command)
        self._finish_soon(vector, self.life)

    def _finish_soon(self, vector, life: int) -> None:
        self.after_running(
            0.5, lambda: life == self.life and self.act(lambda: self._finish(vector))
        )

    def _finish(self, vector) -> None:
        now, count = self.world.now, len(self.label)
        if self.is_slow:
            self._finish_soon(vector, self.life)
            return
        vector[:] = self.target - vector[:]
        if self.failure:
            self.driver.trainer_failed(self.failure, now)
            self.driver.trainer_replaced(now)
        else:
            said = {"seconds": float(count), "loss": float(count), "metrics": {"loss": count}}
            self.driver.trained(Trained(steps=count, examples=count, **said), now)

    def interrupt(self) -> None:
        """An order is done in one go."""

    rest = resume = stop = interrupt

    @property
    def spent(self) -> int:
        return sum(each["reports"] for each in self.budget.describe()["plans"])


class Trustee(SimulatedKeyHolder):
    """The key holder, with what the fleet's ledger has seen of its newest plan."""

    @property
    def answers(self) -> dict[int, tuple[bytes, list]]:
        """By batch: the answer, and each report's vehicle and number."""
        return [{}, *(each.batches for each in self._ledger.plans.values())][-1]

    @property
    def reports(self) -> list[tuple[str, int]]:
        return [key for _, keys in self.answers.values() for key in keys]


class World:
    """One job, with batches of 4 from 5 vehicles unless ``privacy`` says otherwise."""

    def __init__(self, directory: Path, options: dict | None = None, **privacy) -> None:
        privacy = {
            "vehicles": 5,
            "reports": 3,
            "versions": 3,
            "batch_min": 2,
            "clip": CLIP,
        } | privacy
        scenario = parse_scenario(
            {"name": "test", "vehicles": [], "privacy": {"evaluation_share": 0} | privacy}
        )
        self.fleet = fleet = SimulatedPrivateFleet(scenario, 1, directory)
        privacy = PrivacyOptions(**privacy).with_defaults(DEFAULTS)
        fleet.options = JobOptions(privacy=privacy, **{"server_rate": 1.0} | (options or {}))
        fleet.layout, fleet.initial = LAYOUT, Checkpoint(0, *LAYOUT.flatten(TENSORS))
        fleet.key_holder = Trustee(fleet, fleet.ledger)

    now = property(lambda self: self.fleet.clock.now)
    trustee = property(lambda self: self.fleet.key_holder)
    cloud = property(lambda self: self.fleet.cloud.driver)
    folder = property(lambda self: self.fleet.cloud.directory)
    history = property(lambda self: JobHistory(self.folder))
    version = property(lambda self: self.cloud.newest[1].version)

    def start(self, folder: Path | None = None) -> World:
        """Start the aggregator, from now on in ``folder`` if one is given."""
        self.fleet.cloud.directory = folder or self.folder
        self.fleet.cloud.start()
        self.link = Tap(self.fleet.cloud.links[0])
        return self

    def kill(self) -> None:
        kill(self.fleet.cloud)

    def stop(self) -> None:
        self.fleet.cloud.die(KILL_SECONDS)
        self.cloud.close(self.now)

    def cars(self, count: int, cell: str = "cloud", **more) -> list[Car]:
        first = len(self.fleet.vehicles)
        self.fleet.vehicles += [Car(self, f"car-{first + n}", cell, **more) for n in range(count)]
        return self.fleet.vehicles[first:]

    def online(self, count: int, cell: str = "cloud", **more) -> list[Car]:
        return [car.start() for car in self.cars(count, cell, **more)]

    def gateway(self, name: str = "stop") -> GatewayProcess:
        self.fleet.cells += (name,)
        gateway = GatewayProcess(self.fleet, NodePlan(name, SHAPE, "t4", Troubles()))
        gateway.start()
        return gateway

    def connect(self, name: str, subscriptions, take=lambda _event: None) -> Tap:
        """Connect a client of the test's own."""
        link = VirtualLink(self.fleet.broker, name, subscriptions, take, SHAPE)
        link.connect()
        return Tap(link)

    def run(self, seconds: float) -> None:
        until = self.now + seconds
        while self.fleet.clock.step(until):
            continue

    def skip(self, seconds: float) -> None:
        """Pass over days without their heartbeats."""
        self.fleet.clock.skip(seconds)
        self.run(0.5)

    def until(self, condition, seconds: float = 600.0) -> None:
        deadline = self.now + seconds
        while not condition():
            assert self.fleet.clock.step(deadline), self.waiting
            self.run(0.0001)  # For the commit of what the event has changed.

    def finish(self) -> None:
        self.until(lambda: self.cloud.outcome)
        self.run(1)

    @property
    def waiting(self) -> tuple[str, str]:
        status = self.cloud.status(self.now, {})
        return status.waiting_code, status.waiting_for

    @property
    def epsilons(self) -> list[float | None]:
        costs = privacy_of(self.history, range(100))
        return [costs[version].epsilon for version in sorted(costs)]

    def refusals(self) -> set[tuple[str, str]]:
        self.run(7)
        return {(row["node"], row["reason"]) for row in self.history.refusals(100)}
