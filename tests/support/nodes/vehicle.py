"""A vehicle's driver in virtual time, with a real outbox."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.codec.payload import Memory
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import NodeState, TrainCommand
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.storage.outbox import Outbox
from hetertrain_core.storage.store import FILE, Store
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.driver.driver import VehicleDriver
from hetertrain_vehicle.worker.worker import Worker
from tests.support.builders import LAYOUT, make_config

SIZE = 20_000
NONE = np.empty(0, np.int64)
CONFIG = make_config(statistics={}, run_id="run")


class Wire:
    """A link that remembers what was published, and a trainer that is told what to do."""

    bytes_up = bytes_down = 0

    def __init__(self) -> None:
        self.sent: list[Outgoing] = []
        self.orders: list[TrainCommand] = []
        self.start: Memory | None = None
        self.interrupts = 0
        self.rests = 0

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        self.sent.extend(outgoing)

    def resubscribe(self, subscriptions: tuple[str, ...]) -> None:
        del subscriptions

    def command(self, command: TrainCommand, vector: Memory) -> None:
        self.orders.append(command)
        self.start = vector if command.has_start else None

    def interrupt(self) -> None:
        self.interrupts += 1

    def rest(self) -> None:
        self.rests += 1

    def resume(self) -> None:
        self.rests -= 1


def heartbeats(wire: Wire) -> list[NodeState]:
    """Return what a vehicle has said of itself."""
    topic = topics.state("n0", "job", "cloud")
    sent = [unpack(each.frame) for each in wire.sent if each.topic == topic]
    return [each for each in sent if isinstance(each, NodeState)]


def at_work(
    directory: Path, wire: Wire, *, has_trainer: bool = True, has_model: bool = True
) -> tuple[VehicleDriver, Outbox]:
    """Return a vehicle that holds the first version and trains."""
    outbox, tier = Outbox(Store(directory / FILE), first_seq=1), TIERS["t3"]
    state = NodeState(node="n0", job="job", cell="cloud", tier="t3", role="vehicle", is_online=True)
    worker = Worker("n0", CONFIG.policy, tier, 100, layout=LAYOUT, next_seq=outbox.next_seq)
    driver = VehicleDriver(worker, Uplink(state, tier), outbox, wire, wire, silent_logger())
    if not has_trainer:
        driver.await_trainer()
        driver.report()
    driver.handle(mqtt.Connected(), 0.0)
    if has_model:
        driver.hold(Model(Checkpoint(0, np.zeros(SIZE, np.float32), NONE), CONFIG), 0.0)
    return driver, outbox
