"""A gateway writes only to the vehicles that have joined its cell."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from paho.mqtt.client import topic_matches_sub

from hetertrain_cloud.control.broker.acl import cloud_acl
from hetertrain_core.aggregation.pacing.turns import NUMBER_MAX, Turns
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.learning.tiers import TIERS
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.uplink.uplink import Uplink
from hetertrain_core.link.upstream import Upstream
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.files import FileRequest
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.protocol.messages import Invitation, Mode, Need, UpdateOutcome, Verdict
from hetertrain_core.transport import mqtt
from hetertrain_edge.relay.cell_inboxes import CellInboxes
from tests.support.builders import make_state
from tests.support.cloud.control import enrol, say
from tests.support.cloud.depot import Depot

GENERAL, OF_DEPOT = topics.inbox("car"), topics.inbox("car", "depot")


def vehicle(cell):
    sent, uplink = [], Uplink(make_state("car", cell=cell), TIERS["t2"])
    link = SimpleNamespace(publish=sent.extend, resubscribe=lambda _: None, sent=sent)
    upstream = Upstream(uplink, link, lambda *_: None, silent_logger())
    uplink.connected(0.0)
    uplink.offer(7, b"an update", 0.0)
    return upstream


@pytest.mark.parametrize(
    ("cell", "topic", "is_retained", "obeys"),
    [
        ("depot", OF_DEPOT, False, True),
        ("cloud", OF_DEPOT, False, False),
        ("other", OF_DEPOT, False, False),
        ("cloud", GENERAL, True, False),
    ],
)
def test_a_vehicle_obeys_only_its_present_gateway(cell, topic, is_retained, obeys):
    car = vehicle(cell)
    verdict = Verdict(node="car", seq=7, outcome=UpdateOutcome.MERGED)
    for message in (Invitation(number=1000, mode=Mode.REST), verdict):
        car.take(mqtt.Received(topic, pack(message), is_retained=is_retained), 1.0)
    assert (OF_DEPOT in car.uplink.subscriptions) is (cell == "depot")
    assert (car.uplink.invitation is not None, not car.uplink.offered_bytes) == (obeys, obeys)


@pytest.mark.parametrize("number", [1000, NUMBER_MAX - 1, NUMBER_MAX])
def test_the_cloud_corrects_a_forged_invitation_whatever_its_number(number):
    car = Uplink(make_state("car", need=Need.LEARNING), TIERS["t2"], is_connected=True)
    cloud, modes = Downlink("fleet", "cloud", turns=Turns(8)), []
    for now in range(6):
        if now == 3:
            car.received(GENERAL, pack(Invitation(number=number, mode=Mode.REST)), now)
        modes.append(car.state.mode)
        for up in car.beat(now).send:
            for down in cloud.received(up.topic, up.frame, now).send:
                car.received(down.topic, down.frame, now)
    assert modes[2] == modes[5] != modes[3]


def test_a_vehicle_falls_back_if_the_brokers_rights_lack_its_cells_inbox():
    car = vehicle("depot")
    assert car.uplink.state.cell_inbox
    car.take(mqtt.Denied(OF_DEPOT, "Not authorized"), 1.0)
    assert OF_DEPOT not in car.uplink.subscriptions
    assert not unpack(car.uplink.beat(1.0).send[0].frame).cell_inbox


def test_a_vehicle_keeps_its_cells_inbox_at_a_broker_that_has_no_rights_for_it_yet():
    car = vehicle("depot")
    for _ in range(2):
        for topic in car.uplink.subscriptions:
            car.take(mqtt.Denied(topic, "Not authorized"), 1.0)
        assert OF_DEPOT in car.uplink.subscriptions
    assert unpack(car.uplink.beat(1.0).send[0].frame).cell_inbox
    car.take(mqtt.Denied(OF_DEPOT, "Not authorized"), 2.0)
    assert OF_DEPOT not in car.uplink.subscriptions


def test_a_gateway_uses_the_general_inbox_only_where_the_broker_refuses_the_cells():
    sent, nodes = [], {}
    inboxes = CellInboxes(SimpleNamespace(publish=sent.extend), "depot", nodes)

    def topic():
        inboxes.publish((Outgoing(GENERAL, b""),))
        return sent.pop().topic

    asked = FileRequest(node="car", file="a" * 64, start=0, num_bytes=1, chunk_bytes=256)
    for hears, expected in ((False, GENERAL), (True, OF_DEPOT)):
        frame = pack(replace(asked, cell_inbox=hears))
        inboxes.handle_south(mqtt.Received(topics.files("car", "depot"), frame), 0.0)
        assert topic() == expected
    for hears, expected in ((False, GENERAL), (True, OF_DEPOT)):
        nodes["car"] = make_state("car", cell_inbox=hears)
        assert topic() == expected
    for refused, expected in ((OF_DEPOT, GENERAL), (GENERAL, OF_DEPOT)):
        inboxes.handle_south(mqtt.Denied(f"publish on {refused}", "Not authorized"), 0.0)
        assert topic() == expected


@pytest.fixture
def writers(bench):
    """Return a function that names the gateways which may publish to the car's general inbox."""
    enrol(bench, client := bench.client(), ["car"])
    enrol(bench, client, ["depot", "other"], role="edge")

    def find():
        plane = bench.plane
        rights = plane.rights()
        found = [
            name
            for name in ("depot", "other")
            if any(topic_matches_sub(each, GENERAL) for each in rights[name].publish)
        ]
        assert cloud_acl(plane.acl.rights(is_exact=True)).count(f"write {GENERAL}\n") == len(found)
        return found

    return find


def test_no_gateway_gets_the_general_inbox_by_its_own_word_or_by_its_vehicles(bench, writers):
    say(bench, "depot", role="edge", cell_inbox=True)
    (other := Depot("other")).hear(make_state("car"), bench.plane.live.clock())
    other.deliver(bench.plane.live)
    assert not writers()
    for hears in (True, False):
        say(bench, "car", cell="depot", cell_inbox=hears)
        assert not writers()
