"""What the control plane makes of the reports of gateways with their own brokers."""

from __future__ import annotations

from typing import Any

import pytest

from hetertrain_cloud.control.nodes import reported_cell
from hetertrain_cloud.control.nodes.events import GATHER_SECONDS
from hetertrain_cloud.control.nodes.live import ONLINE_SECONDS, REPORT_SECONDS_MAX, LiveFleet
from hetertrain_core.base.errors import FrameError
from hetertrain_core.protocol.exchanges.cell_status import PART_ENTRIES_MAX, QUIET_SECONDS_MAX
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import NodeState
from hetertrain_edge.relay.cell_report import REPEAT_SECONDS
from tests.support.builders import make_state
from tests.support.cloud.depot import relay, report_of

USUAL: dict[str, Any] = {"job": "fleet", "cell": "rsu-1", "tier": "t2", "role": "vehicle"}
GATEWAY = NodeState(**USUAL | {"node": "rsu-1", "cell": "cloud", "role": "edge"}, is_online=True)


@pytest.mark.parametrize("change", [{"part": -1}, {"quiet_seconds": QUIET_SECONDS_MAX + 1}])
def test_a_report_out_of_bounds_is_refused(change: dict[str, Any]) -> None:
    with pytest.raises(FrameError, match="header"):
        unpack(pack(report_of("rsu-1", **change)))


class Fleet:
    """A control plane's picture of the fleet, and its clock."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.live = LiveFleet(lambda: self.now)
        self.live.broker_error = ""
        self.number = 0
        self.now += REPORT_SECONDS_MAX
        self.say(GATEWAY)

    def say(self, state: NodeState) -> None:
        self.live.see(state)

    def report(self, *members: NodeState, **more: Any) -> None:
        self.number += 0 if more.get("part") else 1
        relay(self.live, "rsu-1", *members, number=self.number, **more)

    def wait(self, seconds: float, *, gateway_speaks: bool = True) -> None:
        self.now += seconds
        if gateway_speaks:
            self.say(GATEWAY)


@pytest.fixture
def fleet() -> Fleet:
    return Fleet()


def member(node: str = "car-1", **said: Any) -> NodeState:
    return make_state(node, **{"doing": "training"} | said)


def direct(**said: Any) -> NodeState:
    return NodeState(**USUAL | {"node": "car-1", "cell": "cloud", "is_online": True} | said)


def test_a_member_is_a_node_that_is_there_and_was_seen_through_its_gateway(fleet: Fleet) -> None:
    fleet.report(member(version=4), seconds_ago=3.0)
    seen = fleet.live.node("car-1")
    assert seen is not None
    assert (seen.via, seen.at, seen.state.cell) == ("rsu-1", fleet.now - 3.0, "rsu-1")
    assert (seen.state.version, seen.state.job, seen.state.role) == (4, "fleet", "vehicle")
    assert fleet.live.is_online("car-1")
    assert fleet.live.has_own_broker("rsu-1")


def test_who_is_not_enrolled_is_not_taken_in(fleet: Fleet) -> None:
    fleet.report(member("car-1"), member("stranger"), known={"car-1"})
    assert fleet.live.node("stranger") is None


def test_a_member_stays_between_two_reports_and_is_away_when_its_gateway_is(fleet: Fleet) -> None:
    fleet.report(member())
    fleet.wait(REPEAT_SECONDS)
    assert fleet.live.is_online("car-1")
    fleet.wait(ONLINE_SECONDS - 0.1, gateway_speaks=False)
    assert fleet.live.is_online("car-1")
    fleet.wait(0.2, gateway_speaks=False)
    assert not fleet.live.is_online("car-1")


def test_a_gateway_that_reports_no_more_has_no_members_though_it_lives(fleet: Fleet) -> None:
    fleet.report(member())
    fleet.wait(REPORT_SECONDS_MAX + 0.1)
    assert not fleet.live.is_online("car-1")
    assert not fleet.live.has_own_broker("rsu-1")


def test_who_is_not_in_the_next_whole_report_has_gone(fleet: Fleet) -> None:
    fleet.report(member("car-1"), member("car-2"))
    fleet.wait(5)
    fleet.report(member("car-2"), part=0, parts=2)
    assert fleet.live.is_online("car-1"), "it may be in the next part"
    fleet.report(member("car-3"), part=1, parts=2)
    assert sorted(fleet.live.online()) == ["car-2", "car-3", "rsu-1"]


def test_a_gateways_word_never_counts_more_than_a_fresh_heartbeat_of_the_node(
    fleet: Fleet,
) -> None:
    fleet.say(direct(doing="holding"))
    fleet.wait(2)
    fleet.report(member(doing="training"))
    seen = fleet.live.node("car-1")
    assert seen is not None
    assert (seen.via, seen.state.doing) == ("", "holding")


@pytest.mark.parametrize("takes_leave", [True, False])
def test_who_goes_over_to_a_gateway_is_seen_there_and_back_again(
    fleet: Fleet, takes_leave: bool
) -> None:
    fleet.say(direct())
    if takes_leave:
        fleet.wait(1)
        fleet.say(direct(is_online=False))
    fleet.wait(10)
    fleet.report(member())
    fleet.wait(1)
    fleet.say(direct(is_online=False))  # The last will of the connection that it left.
    seen = fleet.live.node("car-1")
    assert seen is not None
    assert (seen.via, fleet.live.is_online("car-1")) == ("rsu-1", True)
    fleet.say(direct())
    seen = fleet.live.node("car-1")
    assert seen is not None
    assert seen.via == ""
    fleet.wait(5)
    fleet.report()
    assert fleet.live.is_online("car-1"), "that it left the cell says nothing of where it is now"


def test_a_flood_of_reports_costs_one_a_second_and_a_part_counts_once(fleet: Fleet) -> None:
    taken = 0
    for _ in range(100):
        fleet.now += 0.1
        fleet.number += 1
        for part in (0, 1, 1, 0):
            report = report_of("rsu-1", number=fleet.number, part=part, parts=2)
            taken += fleet.live.expects(report)
            fleet.live.on_relayed(report, ())
    assert taken <= 2 * 11


def test_a_hostile_gateway_cannot_have_more_kept_than_a_bound(fleet: Fleet, monkeypatch) -> None:
    monkeypatch.setattr(reported_cell, "VEHICLES_MAX", 600)
    for number in range(3):
        fleet.wait(2)
        members = [member(f"n-{number}-{each}") for each in range(PART_ENTRIES_MAX)]
        fleet.report(*members, part=0, parts=2)  # The last part never comes.
    assert len(fleet.live.online()) == 600 + 1


def test_what_members_do_is_told_as_of_others(fleet: Fleet) -> None:
    fleet.report(member(doing="training"))
    fleet.wait(GATHER_SECONDS)
    fleet.report(member(doing="resting", waiting_for="the job's start"))
    fleet.wait(GATHER_SECONDS)
    fleet.report()
    fleet.wait(GATHER_SECONDS)
    told = [(each.node, each.kind) for each in fleet.live.events.pop_due(fleet.now)]
    assert ("car-1", "online") in told
    assert ("car-1", "training_stopped") in told
    assert ("car-1", "offline") in told
