"""A node and its aggregator in conversation, without a broker."""

from __future__ import annotations

import random
from dataclasses import replace

import numpy as np

from hetertrain_core.identity.signing import Check, Sign
from hetertrain_core.learning.policy import SYNC_PRESETS, WEIGHT_PRESETS, JobConfig, Statistics
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import Content, NodeState, Update
from hetertrain_core.protocol.model import Checkpoint, Model
from tests.support.builders import merged

PATIENT = replace(SYNC_PRESETS["sap"], sync_deadline_seconds=5.0)
CONFIG = JobConfig(
    layout="layout", policy=PATIENT, weights=WEIGHT_PRESETS["sap"], statistics={0: Statistics()}
)
STATE = NodeState(
    node="n0", job="job", cell="cloud", tier="t1", role="vehicle", is_online=True, label="bus"
)


class OlderUplink(Uplink):
    """Names no codec, like a node of 0.4.0, and so is sent whole models."""

    def report(self, state: NodeState) -> None:
        super().report(state)
        self.state = replace(self.state, codec=None)


class Conversation:
    """A node and an aggregator, a network that may lose frames, and a virtual clock."""

    def __init__(
        self,
        seed: int,
        loss: float,
        *,
        follows_link: bool = False,
        sign: Sign | None = None,
        check: Check | None = None,
    ) -> None:
        self.random = random.Random(seed)
        self.loss = loss
        self.now = 0.0
        self.node = Uplink(STATE, TIERS["t1"], follows_link=follows_link, check=check)
        self.bits_per_second = 1e6
        self.aggregator = Downlink("job", "cloud", sign=sign)
        self.node_events: list[object] = []
        self.aggregator_events: list[object] = []
        self.vector = np.zeros(60_000, np.float32)
        self.version = 0
        self.announce(None)
        self.up(self.node.connected(self.now))

    def announce(self, sync: int | None) -> None:
        checkpoint = Checkpoint(self.version, self.vector.copy(), np.empty(0, np.int64))
        self.down(self.aggregator.announce(Model(checkpoint, CONFIG, sync), self.now))

    def move(self) -> None:
        noise = np.random.default_rng(self.version).normal(0, 1, self.vector.size)
        self.vector += noise.astype(np.float32)
        self.version += 1
        self.announce(None)

    def up(self, ready) -> None:
        self.node_events += ready.events
        for item in ready.send:
            if item.token is not None:
                self.now += 8 * len(item.frame) / self.bits_per_second
            if self.random.random() >= self.loss:
                self.down(self.aggregator.received(item.topic, item.frame, self.now))
            if item.token is not None:
                self.up(self.node.delivered(item.token, self.now))

    def down(self, ready) -> None:
        self.aggregator_events += ready.events
        for item in ready.send:
            if item.topic in self.node.subscriptions and self.random.random() >= self.loss:
                self.up(self.node.received(item.topic, item.frame, self.now))
        for event in ready.events:
            if isinstance(event, Content):
                self.down(self.aggregator.answer(merged(event.node, event.seq), self.now))

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now += 0.25
            self.up(self.node.tick(self.now))
            self.down(self.aggregator.tick(self.now))

    def of(self, kind: type) -> list:
        return [e for e in (*self.node_events, *self.aggregator_events) if isinstance(e, kind)]


def heard(aggregator: Downlink, state: NodeState, now: float = 1.0) -> list[object]:
    return list(
        aggregator.received(
            topics.state(state.node, state.job, state.cell), pack(state), now
        ).events
    )


def content_of(seq: int, num_bytes: int, node: str = "n0") -> bytes:
    """Return an update as it goes into chunks: this many bytes in all."""
    update = Update(node=node, seq=seq, base_version=0, examples=1, steps=1, layout="")
    payload = random.Random(seq).randbytes(num_bytes - len(pack(update)))
    return pack(replace(update, payload=payload))
