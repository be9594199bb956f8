"""Names, in whose name a node may speak and count, and the numbers of what it sends."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest

from hetertrain_core.aggregation.gate import Seen
from hetertrain_core.base.errors import FrameError, SettingsError
from hetertrain_core.identity.signing import RESERVED_NAMES, signed
from hetertrain_core.link.downlink.downlink import Downlink, DownlinkEvent
from hetertrain_core.link.service import first_number, first_state
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.events import NodeGone
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import FrameRefused
from hetertrain_core.protocol.messages import CELL_NODES_MAX, Begin, Flushed, Missing, NodeState
from hetertrain_core.protocol.model import Checkpoint, Model
from tests.support.builders import make_state
from tests.support.nodes.conversation import CONFIG
from tests.support.nodes.signatures import by, check

BAD_NAMES = ("", ".", "..", "../x", "a/b", "a+", "#", "$SYS", "a b", "ü", "\udcff", "x" * 65)
STATE_TOPIC = topics.state("car-1", "fleet", "cloud")


class Aggregator:
    """An aggregator that gives out a version, and what it makes of frames."""

    def __init__(self, **options: Any) -> None:
        self.downlink = Downlink("fleet", "cloud", **options)
        checkpoint = Checkpoint(0, np.zeros(9, np.float32), np.empty(0, np.int64))
        self.downlink.announce(Model(checkpoint, CONFIG), 0.0)

    def hear(self, topic: str, message: Any) -> tuple[DownlinkEvent, ...]:
        return self.downlink.received(topic, pack(message), 1.0).events

    def count(self, node: str, **said: Any) -> int:
        """Return for how many training nodes a heartbeat counts."""
        events = self.hear(topics.state(node, "fleet", "cloud"), make_state(node, **said))
        (seen,) = (event for event in events if isinstance(event, NodeState))
        assert self.downlink.nodes[node].active == seen.active
        return seen.active

    def announce(self, node: str, role: str) -> None:
        """Have a node announce other nodes' work, as a gateway does."""
        begin = Begin(
            node=node, seq=1, size_bytes=3, chunk_bytes=512, digest="x", relays=role == "edge"
        )
        begin = signed(begin, "fleet", "cloud", by(node, role))
        self.hear(topics.up("fleet", "cloud", "t4", node), begin)


@pytest.mark.parametrize("name", ["state", "up", "node", "hostile"])
def test_a_node_speaks_in_its_own_name_whatever_that_is(name: str) -> None:
    """It may publish on the topics that end with its name, whatever it puts before that."""
    aggregator = Aggregator()
    aggregator.count("car-1")
    for tier in ("t2", "car-1"):
        topic = topics.up("fleet", "cloud", tier, name)
        for message in (make_state("car-1", is_online=False), Flushed(node="car-1", sync=1)):
            (refused,) = aggregator.hear(topic, message)
            assert isinstance(refused, FrameRefused)
            assert (refused.reason, refused.node) == ("frame_identity", name)
        assert aggregator.hear(topic, Missing(seq=1)) == ()
    assert aggregator.hear(topics.up("fleet", "cloud", "t2", name), Flushed(node=name, sync=1))
    assert aggregator.count(name) == 1
    assert "car-1" in aggregator.downlink.nodes


@pytest.mark.parametrize(
    ("topic", "message"),
    [
        (topics.up("fleet", "cloud", "t2", "car-1"), make_state("car-1")),
        (STATE_TOPIC, Flushed(node="car-1", sync=1)),
        (topics.log("car-1"), make_state("car-1")),
        ("state", make_state("car-1")),
    ],
)
def test_a_heartbeat_counts_on_its_own_topic_only_and_nothing_else_does_there(
    topic: str, message: Any
) -> None:
    (refused,) = Aggregator().hear(topic, message)
    assert isinstance(refused, FrameRefused)


def test_a_node_counts_for_one_however_many_it_claims_to_be() -> None:
    aggregator = Aggregator()
    topic = topics.state("car-1", "fleet", "cloud")
    refused, seen = aggregator.hear(topic, make_state("car-1", active=1 << 40))
    assert isinstance(refused, FrameRefused)
    assert "1099511627776" in refused.detail
    assert isinstance(seen, NodeState)
    assert seen.active == 1
    assert aggregator.count("car-1", active=0) == 0


def test_a_gateway_counts_for_its_cell_within_a_bound() -> None:
    aggregator = Aggregator()
    assert aggregator.count("edge-1", role="edge", active=50) == 50
    assert aggregator.count("edge-1", role="edge", active=1 << 40) == CELL_NODES_MAX


def test_where_signatures_are_asked_for_a_certificate_makes_a_gateway() -> None:
    """Else any vehicle could say that it is one. It shows the certificate with its first work, and
    counts for its cell before that is merged.
    """
    aggregator = Aggregator(check=check)
    for node in ("edge-1", "car-1"):
        assert aggregator.count(node, role="edge", active=50) == 1
    aggregator.announce("edge-1", "edge")
    aggregator.announce("car-1", "vehicle")
    assert aggregator.downlink.nodes["edge-1"].active == 50
    assert aggregator.count("edge-1", role="edge", active=60) == 60
    assert aggregator.count("car-1", role="edge", active=60) == 1

    gone = aggregator.hear(
        topics.state("edge-1", "fleet", "cloud"), make_state("edge-1", is_online=False)
    )
    assert gone == (NodeGone("edge-1"),)
    assert aggregator.count("edge-1", role="edge", active=40) == 40


@pytest.mark.parametrize("name", BAD_NAMES)
def test_a_name_that_is_no_level_of_a_topic_or_folder_is_refused_everywhere(name: str) -> None:
    usual = {"node": "car-1", "job": "fleet", "cell": "cloud"}
    for kind in usual:
        with pytest.raises(SettingsError, match=kind):
            first_state(**usual | {kind: name}, tier="t2", role="vehicle")
    if name != "\udcff":  # No text on the wire can hold it.
        with pytest.raises(FrameError, match="header"):
            unpack(pack(Flushed(node=name, sync=1)))


@pytest.mark.parametrize("name", sorted(RESERVED_NAMES))
@pytest.mark.parametrize("role", ["vehicle", "edge"])
def test_no_node_has_a_name_of_the_clouds_own_parts(name: str, role: str) -> None:
    with pytest.raises(SettingsError, match="reserved"):
        first_state(node=name, job="fleet", cell="cloud", tier="t2", role=role)


def test_names_of_all_kinds_that_are_good_pass() -> None:
    state = first_state(node="car-1.own_2", job="state", cell="rsu.7", tier="t2", role="vehicle")
    read = unpack(pack(state))
    assert isinstance(read, NodeState)
    assert read == state


def test_a_node_that_loses_its_disk_uses_no_number_twice_though_its_clock_begins_alike(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its aggregator takes a number that it knows for work that came again, and drops it."""
    monkeypatch.setattr("time.time", lambda: 1.8e9)
    monkeypatch.setattr("secrets.randbits", random.Random(1).getrandbits)
    seen = Seen()
    for _ in range(20):
        first = first_number()
        keys = [("car-1", number) for number in range(first, first + 1000)]
        assert not any(key in seen for key in keys)
        for key in keys:
            seen.add(key)
    assert seen.num_gaps == 19
    assert max(number for _, number in keys) < 1 << 53

    monkeypatch.setattr("time.time", lambda: 1.8e9 + 3600)
    assert first_number() > max(number for _, number in keys)
