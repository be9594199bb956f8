"""A private job's production drivers on one broker in memory, in virtual time."""

from __future__ import annotations

import hashlib
from collections import deque
from dataclasses import replace
from pathlib import Path

import numpy as np

from hetertrain.core.aggregation.update import Checkpoint
from hetertrain.core.frames import unpack
from hetertrain.core.layout import ParameterLayout
from hetertrain.core.messages import GATEWAY_ROLE, Trained
from hetertrain.core.private import restate
from hetertrain.core.tiers import TIERS
from hetertrain.errors import KeyHolderError
from hetertrain.key_holder.holder import KeyHolder, Limits
from hetertrain.key_holder.noise import simulated_noise
from hetertrain.logging import silent_logger
from hetertrain.service import first_state
from hetertrain.storage.ledger import MemoryLedger
from hetertrain.storage.store import FILE, Store
from hetertrain.transport import mqtt
from hetertrain.transport.pipe import TrainerReady
from hetertrain.wire.downlink import Downlink
from hetertrain.wire.uplink import Uplink
from hetertrain_cloud.aggregator.private.driver import PrivateJobDriver
from hetertrain_cloud.aggregator.run_id import run_id_at
from hetertrain_cloud.evaluation.job import EvaluationSetup
from hetertrain_cloud.key_holders import NamedKeyHolder
from hetertrain_cloud.options import JobOptions
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.privacy_record import privacy_of
from hetertrain_edge.driver import GatewayDriver
from hetertrain_vehicle.private.driver import PrivateDriver
from hetertrain_vehicle.private.uplink import PrivateUplink
from hetertrain_vehicle.rules.privacy import PrivacyBudget, PrivacyRules

JOB, SIZE, CLIP = "fleet", 6, 1.0
TENSORS = {
    "w": np.zeros(4, np.float32),
    "mean": np.zeros(2, np.float32),
    "n": np.zeros(1, np.int64),
}
LAYOUT = ParameterLayout.of(TENSORS, parameters=["w"])
LOG = silent_logger()
PINNED = "its owner has pinned a key holder"


def sign_as(name: str):
    return lambda data: (hashlib.sha256(name.encode() + data).digest(), name.encode())


def check(
    signer: str, _role: str | None, data: bytes, signature: bytes, certificate: bytes
) -> bool:
    return (signature, certificate) == sign_as(signer)(data)


class Link:
    """One connection; ``sent`` has all that it has published."""

    bytes_up = bytes_down = 0

    def __init__(self, world: World, subscriptions, take) -> None:
        self.world, self.subscriptions, self.take = world, subscriptions, take
        self.sent: list = []
        self.heard: list[bytes] = []
        self.is_deaf = False

    def open(self) -> None:
        self.world.links.append(self)
        self.take(mqtt.Connected(), self.world.now)

    def close(self, will=None) -> None:
        if will is not None:
            self.publish((will,))
        self.world.links.remove(self)

    def publish(self, outgoing) -> None:
        if self in self.world.links:
            self.sent += outgoing
            self.world.queue += [(self, each) for each in outgoing]

    def resubscribe(self, subscriptions) -> None:
        self.subscriptions = subscriptions

    def listens_to(self, topic: str) -> bool:
        levels = topic.split("/")
        return not self.is_deaf and any(
            len(own) == len(levels) and all(a in ("+", b) for a, b in zip(own, levels, strict=True))
            for own in (each.split("/") for each in self.subscriptions)
        )

    def messages(self, kind: type) -> list:
        return [m for m in (unpack(each.frame) for each in self.sent) if isinstance(m, kind)]


class Trustee:
    """A key holder that can be down, or lose its answers on their way."""

    def __init__(self) -> None:
        self.holder = KeyHolder(MemoryLedger(), Limits(batch_min=2), noise=simulated_noise(1))
        self.is_down = self.loses_answers = False
        self.answers: dict[int, tuple[bytes, list]] = {}
        """By batch: the answer, and each report's vehicle and number."""

    def __getattr__(self, name: str):
        if self.is_down:
            raise KeyHolderError("key_holder_unreachable", "connection refused")
        return getattr(self.holder, name)

    def open(self, plan, envelopes, **more):
        answer = self.__getattr__("open")(plan, envelopes, **more)
        opened = answer.encoded, sorted((each.node, each.number) for each in envelopes)
        assert self.answers.setdefault(answer.number, opened) == opened
        if self.loses_answers:
            raise KeyHolderError("key_holder_unreachable", "connection reset")
        return answer

    @property
    def reports(self) -> list[tuple[str, int]]:
        return [key for _, keys in self.answers.values() for key in keys]


class Car:
    """A vehicle whose trainer moves towards ``target``. Its ledger outlives ignition."""

    def __init__(self, world: World, name: str, cell: str, target=0.25, **rules) -> None:
        self.world, self.name, self.cell, self.target = world, name, cell, target
        rules = {"fingerprint": world.trustee.holder.fingerprint} | rules
        self.budget = PrivacyBudget(MemoryLedger(), name, PrivacyRules(**rules))
        self.layout, self.label, self.failure = LAYOUT.digest, "", ""
        self.orders: list = []
        self.is_slow = False
        self.driver: PrivateDriver | None = None

    def start(self) -> Car:
        state = first_state(node=self.name, job=JOB, cell=self.cell, tier="t3", role="vehicle")
        state = restate(replace(state, follows=False), is_private=True)
        uplink = PrivateUplink(state, TIERS["t3"], sign=sign_as(self.name), check=check)
        self.link = Link(self.world, uplink.subscriptions, self.take)
        store = Store(self.world.directory / self.name / FILE)
        first_seq = int(1000 * self.world.now)
        self.driver = PrivateDriver(
            uplink,
            store,
            self.budget,
            self.link,
            self,
            LOG,
            first_seq=first_seq,
            plain_refusal=PINNED,
        )
        self.driver.recover(self.world.now)
        self.is_loaded, self._order = False, None
        self.link.open()
        return self

    def kill(self) -> None:
        self.link.close(self.driver.uplink.will)
        self.driver.store.abandon()
        self.driver = None

    def take(self, event: mqtt.Event, now: float) -> None:
        self.driver.take(event, now)

    def order(self, command, vector) -> None:
        self._order = vector
        self.orders.append(command)

    def interrupt(self) -> None:
        """An order is done in one go."""

    rest = resume = interrupt

    def tick(self, now: float) -> None:
        driver = self.driver
        if not self.is_loaded and not driver.rests:
            self.is_loaded, examples = True, 7 + len(self.label)
            ready = TrainerReady(examples=examples, layout=self.layout, size=SIZE, label=self.label)
            driver.introduce(ready)
            driver.data_changed(examples, self.label, now)
            driver.trainer_replaced(now)
        if self._order is not None and not self.is_slow:
            vector, self._order = self._order, None
            vector[:] = self.target - vector[:]
            if self.failure:
                driver.trainer_failed(self.failure, now)
                driver.trainer_replaced(now)
            else:
                figure = float(len(self.label))
                said = {"seconds": figure, "loss": figure, "metrics": {"loss": figure}}
                driver.trained(
                    Trained(steps=len(self.label), examples=len(self.label), **said), now
                )
        driver.tick(now)

    @property
    def spent(self) -> int:
        return sum(each["reports"] for each in self.budget.describe()["plans"])


class Gateway:
    def __init__(self, world: World, name: str) -> None:
        self.world, self.name = world, name

    def start(self, *, has_cloud: bool = True) -> Gateway:
        world, keys = self.world, {"sign": sign_as(self.name), "check": check}
        state = first_state(node=self.name, job=JOB, cell="cloud", tier="t4", role=GATEWAY_ROLE)
        uplink, downlink = Uplink(state, TIERS["t4"], **keys), Downlink(JOB, self.name, **keys)
        self.north = Link(world, uplink.subscriptions, lambda *e: self.driver.take("north", *e))
        self.south = Link(world, downlink.subscriptions, lambda *e: self.driver.take("south", *e))
        self.driver = GatewayDriver(
            uplink=uplink,
            downlink=downlink,
            directory=world.directory / self.name,
            first_seq=int(1000 * world.now),
            north=self.north,
            south=self.south,
            log=LOG,
            local_after_seconds=0.0,
        )
        self.driver.recover(world.now)
        self.south.open()
        if has_cloud:
            self.north.open()
        return self

    def cut_off(self) -> None:
        self.north.close(self.driver.uplink.will)
        self.driver.take("north", mqtt.Disconnected("no uplink"), self.world.now)

    def kill(self) -> None:
        for link in {self.north, self.south} & set(self.world.links):
            link.close()
        self.driver.store.abandon()
        self.driver = None

    def tick(self, now: float) -> None:
        self.driver.tick(now)


class World:
    """One job, with batches of 4 from 5 vehicles unless ``privacy`` says otherwise."""

    def __init__(self, directory: Path, options: dict | None = None, **privacy) -> None:
        self.directory, self.folder, self.now = directory, directory / "job", 1.0
        usual = {"vehicles": 5, "reports": 3, "versions": 3, "batch_min": 2, "clip": CLIP}
        self.options = JobOptions(privacy=usual | privacy, **{"server_rate": 1.0} | (options or {}))
        self.links: list[Link] = []
        self.queue: deque = deque()
        self.parts: list[Car | Gateway] = []
        self.trustee, self.instance = Trustee(), "first"
        self.history = JobHistory(self.folder)
        self.cloud: PrivateJobDriver | None = None

    def start(self) -> World:
        downlink = Downlink(JOB, "cloud", sign=sign_as("aggregator"), check=check)
        self.link = Link(self, downlink.subscriptions, self.take)
        self.cloud = PrivateJobDriver(
            downlink=downlink,
            layout=LAYOUT,
            initial=Checkpoint(0, *LAYOUT.flatten(TENSORS)),
            evaluation=EvaluationSetup(self.options),
            key_holder=NamedKeyHolder(name="trustee", port=self.trustee, is_independent=True),
            instance=self.instance,
            seed=1,
            run_id=run_id_at(self.now, 0),
            directory=self.folder,
            link=self.link,
            wall_seconds=lambda: self.now,
            log=LOG,
        )
        self.link.open()
        self.cloud.start(self.now)
        return self

    def kill(self) -> None:
        self.link.close()
        self.cloud.store.abandon()
        self.cloud = None

    def take(self, event: mqtt.Event, now: float) -> None:
        self.cloud.take(event, now)

    def stop(self) -> None:
        self.link.close()
        self.cloud.close(self.now)
        self.cloud = None

    def cars(self, count: int, cell: str = "cloud", **more) -> list[Car]:
        made = [Car(self, f"car-{len(self.parts) + n}", cell, **more) for n in range(count)]
        self.parts += made
        return made

    def online(self, count: int, cell: str = "cloud", **more) -> list[Car]:
        return [car.start() for car in self.cars(count, cell, **more)]

    def gateway(self, name: str = "stop") -> Gateway:
        self.parts.append(made := Gateway(self, name))
        return made.start()

    def deliver(self) -> None:
        while self.queue:
            sender, outgoing = self.queue.popleft()
            for link in [each for each in self.links if each.listens_to(outgoing.topic)]:
                link.heard.append(outgoing.frame)
                link.take(mqtt.Received(outgoing.topic, outgoing.frame), self.now)
            if outgoing.token is not None and sender in self.links:
                sender.take(mqtt.Delivered(outgoing.token), self.now)

    def step(self, seconds: float = 0.5) -> None:
        self.now += seconds
        self.deliver()
        for part in self.parts:
            if part.driver is not None:
                part.tick(self.now)
        self.deliver()
        if self.cloud is not None:
            self.cloud.tick(self.now)

    def run(self, seconds: float, step: float = 0.5) -> None:
        for _ in range(round(seconds / step)):
            self.step(step)

    def until(self, condition, seconds: float = 600.0) -> None:
        deadline = self.now + seconds
        while not condition():
            assert self.now < deadline, self.waiting
            self.step()

    def finish(self) -> None:
        self.until(lambda: self.cloud.outcome)

    @property
    def version(self) -> int:
        return self.cloud.newest[1].version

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
