"""What keeps a cell of thousands from stalling: at its cold start, and after an outage."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from hetertrain_core.aggregation.pacing.turns import Turns
from hetertrain_core.learning.policy import RETURNS_PER_SECOND
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.learning.tiers import SMALL_BYTES, TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.heartbeat import UNANSWERED_SECONDS_MAX
from hetertrain_core.link.uplink.uplink import HEARTBEAT_SECONDS, Uplink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import STANDBY, Invitation, Mode, Need
from hetertrain_core.protocol.model import Checkpoint, Model
from tests.support.nodes.conversation import CONFIG, STATE, Conversation


class Crowd:
    """Nodes that obey invitations, and their aggregator, in virtual time."""

    def __init__(self, num_nodes: int, model_bytes: int) -> None:
        self.now = 0.0
        self.aggregator = Downlink("job", "cloud", turns=Turns(RECIPE.schedule.turn_steps))
        checkpoint = Checkpoint(0, np.zeros(model_bytes // 4, np.float32), np.empty(0, np.int64))
        self.aggregator.announce(Model(checkpoint, CONFIG, None), 0.0)
        states = (replace(STATE, node=f"n{i}", need=Need.LEARNING) for i in range(num_nodes))
        self.nodes = {state.node: Uplink(state, TIERS["t1"]) for state in states}
        for node in self.nodes.values():
            self.up(node, node.connected(0.0))
        for _ in range(40):
            self.now += 0.25
            self.down(self.aggregator.tick(self.now))
            for node in self.nodes.values():
                self.up(node, node.tick(self.now))

    def up(self, node: Uplink, ready) -> None:
        for item in ready.send:
            self.down(self.aggregator.received(item.topic, item.frame, self.now))
        for event in ready.events:
            if isinstance(event, Invitation):
                follows = event.mode != Mode.REST
                node.report(replace(node.state, doing="training" if follows else STANDBY))
                self.up(node, node.follow(follows, self.now))

    def down(self, ready) -> None:
        for item in ready.send:
            name = item.topic.split("/")[3]
            is_one = item.topic == topics.inbox(name)
            for node in [self.nodes[name]] if is_one else self.nodes.values():
                if item.topic in node.subscriptions:
                    self.up(node, node.received(item.topic, item.frame, self.now))


@pytest.mark.parametrize(
    ("model_bytes", "num_holding"),
    [(4000, RECIPE.schedule.cohort_nodes + 40), (SMALL_BYTES + 4, RECIPE.schedule.cohort_nodes)],
)
def test_nodes_that_wait_for_room_get_the_model_if_it_is_small(
    model_bytes: int, num_holding: int
) -> None:
    nodes = Crowd(RECIPE.schedule.cohort_nodes + 40, model_bytes).nodes.values()
    assert sum(node.state.follows for node in nodes) == RECIPE.schedule.cohort_nodes
    assert sum(node.model is not None for node in nodes) == num_holding


def test_after_an_outage_resting_nodes_come_back_spread_out_and_after_those_that_train() -> None:
    first, *_, last = Crowd(200, 400).nodes.values()
    assert first.return_seconds < 1 < 199 / RETURNS_PER_SECOND <= last.return_seconds


def test_a_node_whose_aggregator_is_behind_repeats_its_heartbeat_ever_less_often() -> None:
    talk = Conversation(0, 1.0)
    talk.run(300)
    assert talk.node.state.heartbeat_seconds == UNANSWERED_SECONDS_MAX
    talk.loss = 0.0
    talk.run(UNANSWERED_SECONDS_MAX + 2 * HEARTBEAT_SECONDS)
    assert talk.node.model is not None
    assert talk.node.state.heartbeat_seconds == HEARTBEAT_SECONDS
