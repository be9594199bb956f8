"""Tests of how the fleet's class shares are delivered, verified and replaced."""

from dataclasses import replace

import pytest

from hetertrain_core.identity.signing import signed
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import FrameRefused
from hetertrain_core.protocol.messages import FleetClasses
from tests.support.builders import make_config, make_model, make_state
from tests.support.nodes.files import uplink
from tests.support.nodes.signatures import by, check

SHARES = {"head": b"\xf0\x56"}
CLASSES = FleetClasses(run_id="", version=5, terms=make_config().terms_digest, shares=SHARES)


def tell(node, classes):
    """Return the reasons for which a node refuses the message."""
    events = node.received(topics.inbox(node.state.node), pack(classes), 0.0).events
    return [event.reason for event in events if isinstance(event, FrameRefused)]


@pytest.mark.parametrize(("held", "is_told"), [(None, False), (0, True), (4, True), (5, False)])
def test_only_a_node_that_asks_and_lacks_the_shares_gets_them(held, is_told):
    (cloud := Downlink("fleet", "cloud")).announce(replace(make_model(5), classes=CLASSES), 0.0)
    heartbeat = pack(make_state("car", classes=held, moments=0))
    ready = cloud.received(topics.state("car", "fleet", "cloud"), heartbeat, 0.0)
    assert (CLASSES in [unpack(each.frame) for each in ready.send]) == is_told


@pytest.mark.parametrize(("cell", "own"), [("cloud", by("aggregator")), ("e1", by("e1", "edge"))])
def test_a_node_takes_only_shares_that_its_own_aggregator_has_signed_for_its_job(cell, own):
    node, good = uplink(cell=cell), signed(CLASSES, "job", cell, own)
    node.check = check
    others = (None, by("control"), by("e1", "vehicle"), by("e2", "edge"))
    forged = [signed(CLASSES, "job", cell, sign) for sign in others]
    changed = replace(good, shares={"head": b"\x56\xf0"})
    for classes in (*forged, signed(CLASSES, "other", cell, own), changed):
        assert (tell(node, classes), node.classes) == (["frame_signature"], None)
    assert (tell(node, good), node.classes) == ([], CLASSES)


def test_older_shares_do_not_replace_newer_ones():
    node, held = uplink(), []
    for run_id, version in (("2", 5), ("2", 4), ("1", 9), ("2", 6), ("3", 1)):
        tell(node, replace(CLASSES, run_id=run_id, version=version))
        held.append(node.classes.version)
    assert held == [5, 5, 5, 6, 1]
