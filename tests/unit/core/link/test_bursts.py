"""Long broadcasts to nodes that read slower than their tier."""

from __future__ import annotations

from collections import deque
from dataclasses import replace

import numpy as np
import pytest

from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.protocol.events import NodeGone
from hetertrain_core.protocol.model import Checkpoint, Model
from tests.support.nodes.conversation import CONFIG, STATE, OlderUplink, heard

TICK_SECONDS = 0.05
QUEUE_BYTES = 24 << 20
"""What the broker keeps for a node; it drops the rest without a word."""


class SlowNodes:
    """Older nodes of one tier behind such a broker; each reads some bytes per tick."""

    def __init__(self, num_values: int, bytes_per_tick: dict[str, int], tier: str = "t4") -> None:
        self.now = 0.0
        self.bytes_per_tick = bytes_per_tick
        self.aggregator = Downlink("job", "cloud")
        self.queues: dict[str, deque] = {name: deque() for name in bytes_per_tick}
        self.nodes: dict[str, Uplink] = {}
        self.num_sent = self.num_dropped = 0
        self.vector = np.random.default_rng(0).normal(0, 1, num_values).astype(np.float32)
        for name in bytes_per_tick:
            state = replace(STATE, node=name, tier=tier)
            self.nodes[name] = OlderUplink(state, TIERS[tier])
            self.up(self.nodes[name].connected(self.now))
        self.announce(0)

    def announce(self, version: int, sync: int | None = None) -> None:
        checkpoint = Checkpoint(version, self.vector, np.empty(0, np.int64))
        self.down(self.aggregator.announce(Model(checkpoint, CONFIG, sync), self.now))

    def up(self, ready) -> None:
        for item in ready.send:
            self.down(self.aggregator.received(item.topic, item.frame, self.now))

    def down(self, ready) -> None:
        for item in ready.send:
            self.num_sent += len(item.frame)
            for name, queue in self.queues.items():
                if item.topic not in self.nodes[name].subscriptions:
                    continue
                if sum(len(each.frame) for each in queue) > QUEUE_BYTES:
                    self.num_dropped += 1
                else:
                    queue.append(item)

    def run_until(self, is_done, seconds: float) -> None:
        deadline = self.now + seconds
        while not is_done():
            assert self.now < deadline
            self.now += TICK_SECONDS
            self.down(self.aggregator.tick(self.now))
            for name, queue in self.queues.items():
                node, room = self.nodes[name], self.bytes_per_tick[name]
                while queue and room > 0:
                    item = queue.popleft()
                    room -= len(item.frame)
                    self.up(node.received(item.topic, item.frame, self.now))
                if self.bytes_per_tick[name]:
                    self.up(node.tick(self.now))

    def have(self, *names: str, version: int = 0) -> bool:
        return all(self.nodes[name].state.version == version for name in names)


@pytest.mark.slow
def test_a_large_model_goes_out_once_though_nodes_read_slower_than_their_tier() -> None:
    fleet = SlowNodes(12_000_000, {"n0": 1 << 19, "n1": 2 << 20})
    fleet.run_until(lambda: fleet.have("n0", "n1"), 20.0)

    assert not fleet.num_dropped
    assert fleet.num_sent < 1.02 * fleet.vector.nbytes


@pytest.mark.slow
def test_a_large_model_goes_as_fast_as_its_nodes_take_it() -> None:
    fleet = SlowNodes(12_000_000, {"n0": 8 << 20, "n1": 4 << 20}, tier="t2")
    fleet.run_until(lambda: fleet.have("n0", "n1"), 5.0)
    assert TIERS["t2"].seconds_for(fleet.vector.nbytes) > 60


@pytest.mark.slow
def test_a_node_that_reads_nothing_holds_a_broadcast_up_for_seconds_only() -> None:
    fleet = SlowNodes(12_000_000, {"n0": 4 << 20, "n1": 0})
    fleet.run_until(lambda: fleet.have("n0"), 15.0)


@pytest.mark.slow
def test_a_synchronisation_does_not_cut_off_the_model_that_is_under_way() -> None:
    """Where models take longer than the time between synchronisations, no node would get one."""
    fleet = SlowNodes(12_000_000, {"n0": 1 << 20})
    for sync in range(1, 20):
        fleet.run_until(lambda end=fleet.now + 1.0: fleet.now >= end, 2.0)
        fleet.announce(0, sync)
        if fleet.have("n0"):
            break
    assert fleet.have("n0")


def test_a_node_that_works_through_a_large_model_is_not_taken_for_gone() -> None:
    gone_at = []
    for num_values in (1000, 10_000_000):
        aggregator, now = Downlink("job", "cloud"), 0.0
        vector = np.zeros(num_values, np.float32)
        aggregator.announce(Model(Checkpoint(0, vector, np.empty(0, np.int64)), CONFIG), now)
        heard(aggregator, STATE, now)
        while not any(isinstance(each, NodeGone) for each in aggregator.tick(now).events):
            now += 0.5
        gone_at.append(now)
    assert gone_at[0] <= 10.0
    assert gone_at[1] >= gone_at[0] + 2.0
