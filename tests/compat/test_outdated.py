"""A node before 0.10.0 is refused and told so, its operator hears of it, and it loses nothing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from hetertrain_core.base.logging import get_logger
from hetertrain_core.link.cell import Cell
from hetertrain_core.link.downlink.downlink import Downlink
from hetertrain_core.link.outdated import NOTICE, REPEAT_SECONDS
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.messages import UpdateOutcome, Verdict
from hetertrain_core.transport import mqtt
from tests.support.builders import SilentLink
from tests.support.compat.old_fleet import NODES, OldFleet, queued
from tests.support.compat.releases import extract
from tests.support.compat.stored import REFUSED
from tests.support.nodes.conversation import STATE, Conversation, content_of
from tests.support.processes.terminal import ask_until
from tests.support.waiting import wait_until

OLD = replace(STATE, agent="0.9.0.dev0")
TOPIC = topics.state("n0", "job", "cloud")


@pytest.mark.parametrize("agent", ["0.1.0", "0.8.0.dev0", "0.9.0.dev0"])
def test_an_outdated_node_is_told_now_and_then_and_never_waited_for(agent):
    downlink, frame = Downlink("job", "cloud"), pack(replace(STATE, agent=agent))

    told = [pack(NOTICE)]

    steps = [downlink.received(TOPIC, frame, now) for now in (0, 2, REPEAT_SECONDS)]

    assert [[each.frame for each in step.send] for step in steps] == [told, [], told]
    assert [each.reason for each in steps[0].events] == ["frame_outdated"]
    assert not downlink.nodes


@pytest.mark.parametrize("agent", ["0.10.0.dev0", "0.11.0.dev0", "1.0", "", "0.4.2", "own/0.1.0"])
def test_a_supported_release_and_an_agent_of_another_make_take_part(agent):
    downlink = Downlink("job", "cloud")

    downlink.received(TOPIC, pack(replace(STATE, agent=agent)), 0.0)

    assert list(downlink.nodes) == ["n0"]


def test_a_node_that_is_downgraded_leaves_its_cell():
    downlink = Downlink("job", "cloud")

    for state in (STATE, OLD):
        downlink.received(TOPIC, pack(state), 0.0)

    assert not downlink.nodes


@pytest.mark.parametrize(
    "event",
    [
        mqtt.Received(TOPIC, pack(replace(OLD, job="other"))),
        mqtt.Received(TOPIC, pack(replace(OLD, is_online=False))),
        mqtt.Received(TOPIC, pack(replace(OLD, node="other"))),
    ],
)
def test_only_a_running_node_of_the_job_is_reported_as_outdated(event):
    cell = Cell(Downlink("job", "cloud"), SilentLink(), lambda *_: None, get_logger())

    cell.take(event, 0.0)

    assert "frame_outdated" not in cell.refused


def test_an_update_gets_no_verdict_until_its_node_is_upgraded():
    talk = Conversation(0, 0.0)
    talk.node.state = replace(talk.node.state, agent=OLD.agent)
    talk.up(talk.node.beat(0.0))
    talk.up(talk.node.offer(5, content_of(5, 999), 0.0))
    talk.run(100)
    assert not talk.of(Verdict)

    talk.node.state = replace(talk.node.state, agent="0.10.0.dev0")
    talk.run(400)

    assert [verdict.outcome for verdict in talk.of(Verdict)] == [UpdateOutcome.MERGED]


@pytest.mark.slow
@pytest.mark.broker
def test_outdated_nodes_are_refused_keep_their_models_and_deliver_after_their_upgrade(tmp_path):
    fleet = OldFleet(tmp_path)

    def merged():
        return {(node, seq) for row in fleet.versions() for node, seq, *_ in row["contributions"]}

    def alerts():
        return {each["code"]: each["text"] for each in fleet.json("alerts")["items"]}

    try:
        fleet.set_up(extract(REFUSED), pacing="fixed")
        fleet.train("exact")
        fleet.strand()
        installed, old_environment = fleet.installed(), dict(fleet.environment)
        keys = queued(fleet.folder("car-1"), "pending") | queued(fleet.folder("edge-1"), "records")
        fleet.upgrade()
        with fleet.running(old_environment):
            fleet.start_gateway("exact")
            fleet.start_vehicles()
        for node in ("car-1", "edge-1"):
            wait_until(lambda node=node: NOTICE.tier in fleet.logs(node), f"the log of {node}")
        ask_until(lambda: "car-1, car-2, edge-1" in alerts().get("nodes_outdated", ""), "the alert")
        assert "updates_refused" not in alerts()
        shown = {each["name"]: each["doing"] for each in fleet.json("node", "list")}
        assert [shown[node] for node in NODES] == ["needs_upgrade"] * 3
        assert "before 0.10.0 are refused: upgrade them" in fleet.run("node", "list")
        assert keys.isdisjoint(merged())

        for node in NODES:
            fleet.end(node)
        assert fleet.installed() == installed
        fleet.start_gateway("exact")
        fleet.start_vehicles()

        wait_until(lambda: keys <= merged(), "the queued updates")
        ask_until(lambda: "nodes_outdated" not in alerts(), "the end of the alert")
        fleet.run("release", "rollback", "fleet-1", "to see that assignments arrive again")
        wait_until(lambda: not fleet.installed(), "the rollback in both vehicles")
    finally:
        fleet.stop()
