"""An outdated vehicle gets no assignment, and its operator is told what to do, wherever it is."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from hetertrain._cli import main
from hetertrain_cloud.console.screens import node, overview
from hetertrain_cloud.control.nodes.live import LiveFleet
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.operator import calls
from hetertrain_cloud.server.leader.orders import Orders
from hetertrain_core.protocol.frames import unpack
from tests.support.builders import make_state
from tests.support.cloud.clients import api_client
from tests.support.cloud.console import visit
from tests.support.cloud.control import JOB, enrol, say
from tests.support.cloud.depot import relay

OLD, SUPPORTED = "0.9.0.dev0", "0.10.0.dev0"
REMEDY = "before 0.10.0 are refused: upgrade them"


@pytest.fixture
def client(bench):
    enrol(bench, made := bench.client(), ["old", "new"])
    bench.plane.live.broker_error = ""
    say(bench, "new", agent=SUPPORTED)
    return made


@pytest.fixture
def node_list(client, monkeypatch, capsys):
    monkeypatch.setattr(calls, "connect", lambda _: nullcontext(api_client(client)))

    def run():
        assert main(["node", "list"]) == 0
        return capsys.readouterr().out

    return run


def alerts_about(client, name):
    items = client.get("/api/v1/alerts").json()["items"]
    return [each for each in items if name in each["text"].replace(".", " ").split()]


@pytest.mark.variations
@pytest.mark.parametrize("upgraded", [SUPPORTED, "own/0.1.0", ""])
def test_an_outdated_vehicle_gets_its_assignment_only_after_its_upgrade(bench, client, upgraded):
    sent, plane = [], bench.plane
    link, signer = SimpleNamespace(publish=sent.extend), SimpleNamespace(sign=None)
    orders = Orders(plane, link, signer, Rollouts(plane))

    def assigned(agent):
        say(bench, "old", agent=agent)
        plane.save_seen()
        plane.wait_for_change(0)
        orders.assign()
        return {each.node for each in (unpack(each.frame) for each in sent) if each.jobs}

    assert client.post("/api/v1/jobs", json=JOB).is_success
    assert client.post(f"/api/v1/jobs/{JOB['name']}/start").is_success
    assert assigned(OLD) == {"new"}
    assert {unpack(each.frame).node for each in sent} == {"new"}

    assert assigned(upgraded) == {"new", "old"}
    assert not alerts_about(client, "old")


@pytest.mark.slow
@pytest.mark.parametrize("place", ["online", "parked", "unheard since a restart", "in a depot"])
def test_list_console_and_one_alert_name_it_with_the_remedy(bench, client, node_list, place):
    assert REMEDY not in node_list()
    if place == "in a depot":
        say(bench, "depot", role="edge", agent=SUPPORTED)
        relay(bench.plane.live, "depot", make_state("old", agent=OLD, doing="training"))
    else:
        say(bench, "old", agent=OLD, doing="train_failed", failure="no model")
    if place == "parked":
        say(bench, "old", agent=OLD, is_online=False)
    bench.plane.save_seen()
    if place == "unheard since a restart":
        bench.plane.live = bench.plane.fleet._live = LiveFleet()
    bench.clock.move(minutes=1)

    (alert,) = alerts_about(client, "old")
    assert alert["code"] == "nodes_outdated"
    assert "Upgrade it to 0.10.0 or later" in alert["advice"]
    assert not alerts_about(client, "new")
    assert node_list().count(REMEDY) == 1
    assert ("needs upgrade" in node_list()) == (place in ("online", "in a depot"))
    assert "upgrade it to 0.10.0 or later" in visit(bench, node.SCREEN, name="old").lower()
    assert alert["text"] in visit(bench, overview.SCREEN)


def test_the_remedy_is_printed_once_and_not_for_a_revoked_node(bench, client, node_list):
    for name in ("old", "new"):
        say(bench, name, agent=OLD)
    bench.plane.save_seen()
    assert node_list().count(REMEDY) == 1

    for name in ("old", "new"):
        assert client.post(f"/api/v1/nodes/{name}/revoke").is_success

    assert REMEDY not in node_list()
    assert not alerts_about(client, "old")
