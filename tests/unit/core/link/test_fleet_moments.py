"""Tests of how the fleet's second moment is delivered, verified and replaced."""

from dataclasses import replace

import pytest

from hetertrain_core.identity.signing import signed
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.downlink.moment_server import REPEAT_SECONDS
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import FrameRefused
from hetertrain_core.protocol.messages import FleetMoments
from hetertrain_core.protocol.model import Model
from tests.support.builders import make_model, make_moments, make_state
from tests.support.nodes.conversation import Conversation
from tests.support.nodes.files import uplink
from tests.support.nodes.signatures import by, check

MOMENTS = make_moments(5)


@pytest.fixture
def cloud():
    made = Downlink("fleet", "cloud")
    made.announce(replace(make_model(5), moments=MOMENTS), 0.0)
    return made


def is_told(cloud, now=0.0, **said):
    heartbeat = pack(make_state("car", **{"moments": 0} | said))
    ready = cloud.received(topics.state("car", "fleet", "cloud"), heartbeat, now)
    return any(isinstance(unpack(each.frame), FleetMoments) for each in ready.send)


def tell(node, moments):
    """Return the reasons for which a node refuses the message."""
    events = node.received(topics.inbox(node.state.node), pack(moments), 0.0).events
    return [event.reason for event in events if isinstance(event, FrameRefused)]


@pytest.mark.parametrize("said", [{"moments": None}, {"moments": 5}, {"follows": False}], ids=str)
def test_a_node_gets_no_moments_if_it_does_not_ask_has_them_or_rests(cloud, said):
    assert not is_told(cloud, **said)
    assert is_told(cloud, moments=4)


def test_lost_moments_are_repeated_after_a_while_or_when_their_node_returns(cloud):
    assert [is_told(cloud, now) for now in (0.0, 1.0, REPEAT_SECONDS)] == [True, False, True]
    assert not is_told(cloud, REPEAT_SECONDS, is_online=False)
    assert is_told(cloud, REPEAT_SECONDS)


def test_a_node_that_restarts_unnoticed_gets_its_moments_again_at_once(cloud):
    assert [is_told(cloud, moments=held) for held in (0, 5, 0)] == [True, False, True]


def test_moments_that_exceed_the_brokers_limit_are_not_sent(cloud):
    cloud.connected(8192)
    cloud.moments.offer(replace(MOMENTS, summary=bytes(8192)))
    assert not is_told(cloud)


@pytest.mark.parametrize(("cell", "own"), [("cloud", by("aggregator")), ("e1", by("e1", "edge"))])
def test_a_node_takes_only_moments_that_its_own_aggregator_has_signed_for_its_job(cell, own):
    node, good = uplink(cell=cell), signed(MOMENTS, "job", cell, own)
    node.check = check
    others = (None, by("control"), by("e1", "vehicle"), by("e2", "edge"))
    forged = [signed(MOMENTS, "job", cell, sign) for sign in others]
    for moments in (*forged, signed(MOMENTS, "other", cell, own), replace(good, summary=b"huge")):
        assert (tell(node, moments), node.moments) == (["frame_signature"], None)
    assert (tell(node, good), node.moments) == ([], MOMENTS)


def test_older_moments_do_not_replace_newer_ones():
    node, held = uplink(), []
    for run_id, version in (("2", 5), ("2", 4), ("1", 9), ("2", 6), ("3", 1)):
        tell(node, make_moments(version, run_id=run_id))
        held.append(node.moments.version)
    assert held == [5, 5, 5, 6, 1]


def test_late_moments_of_a_nodes_last_job_do_not_block_those_of_its_present_one():
    """The inbox is the same for all jobs, and an open fleet has no signature that names one."""
    talk = Conversation(1, 0.0)
    tell(talk.node, make_moments(900, run_id="zz"))
    talk.run(5.0)
    tell(talk.node, own := make_moments(1, run_id=talk.of(Model)[-1].config.run_id))
    assert talk.node.moments == own
