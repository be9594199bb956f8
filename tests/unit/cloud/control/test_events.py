"""What is told of nodes: what their heartbeats say that is new, and no more often than useful."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from hetertrain_cloud.control.nodes import events
from hetertrain_cloud.control.nodes.events import GATHER_SECONDS, Event, EventLog
from hetertrain_cloud.control.nodes.fleet import NodeFilter, doing_now
from hetertrain_cloud.control.nodes.live import ONLINE_SECONDS
from hetertrain_cloud.control.nodes.node_reasons import held_by
from hetertrain_core.base.reasons import Code, Coded
from hetertrain_core.protocol.messages import NOT_ELIGIBLE
from tests.support.builders import unmet_rule
from tests.support.cloud.events import Fleet
from tests.support.nodes.conversation import STATE


@pytest.fixture
def fleet() -> Fleet:
    return Fleet()


def test_who_was_there_when_we_came_is_no_news_and_who_comes_later_is(fleet: Fleet) -> None:
    fleet.say("car-1", doing="training")
    fleet.settle()
    fleet.say("car-1", doing="training")
    fleet.say("car-2", doing="loading", waiting_for="the trainer")
    ((kind, text),) = fleet.told()
    assert kind == "online"
    assert all(value in text for value in ("fleet", "cloud", "t2", "the trainer"))


@pytest.mark.parametrize(
    ("said", "told"),
    [
        (
            {"is_online": False, "doing": "offline"},
            ("offline", "it exited, or lost its connection"),
        ),
        (
            {"is_online": False, "doing": "link_closed", "waiting_for": "network in wifi"},
            ("offline", "it closed its link: network in wifi"),
        ),
        (
            {"is_online": False, "doing": "train_failed", "waiting_for": "no task"},
            ("offline", "it cannot train, and exited: no task"),
        ),
        ({"doing": NOT_ELIGIBLE, "waiting_for": "a == 1: it is 2"}, (NOT_ELIGIBLE, "a == 1: it")),
        ({"doing": "train_failed", "waiting_for": "another trainer: x"}, ("train_failed", "x")),
        ({"doing": "resting", "waiting_for": "the job's start"}, ("training_stopped", "idle")),
        ({"doing": "training", "tier": "t0"}, ("tier_changed", "from t2 to t0")),
        ({"doing": "training", "cell": "rsu-1"}, ("cell_changed", "from cloud to rsu-1")),
        ({"doing": "training", "job": "next"}, ("job_changed", "from fleet to next")),
        ({"doing": "training", "label": "tram"}, ("agent_changed", "from bus to tram")),
    ],
)
def test_what_a_node_says_that_is_new_is_told_once(
    fleet: Fleet, said: dict[str, Any], told: tuple[str, str]
) -> None:
    fleet.say(doing="training", label="bus")
    fleet.say(**said)
    fleet.say(**said)
    ((kind, text),) = fleet.told()
    assert kind == told[0]
    assert text.startswith(told[1])


def test_a_sync_a_tunnel_and_a_loading_trainer_are_no_change_of_work(fleet: Fleet) -> None:
    fleet.say(doing="training", label="bus")
    for doing in ("flushing", "holding", "training"):
        fleet.say(doing=doing, label="bus")
    assert fleet.told() == []
    fleet.say(doing="offline", is_online=False, label="bus")
    fleet.say(doing="training", label="")
    fleet.say(doing="training", label="bus")
    assert [kind for kind, _ in fleet.told()] == ["offline", "online"]


def test_the_value_of_a_signal_that_holds_a_vehicle_is_no_news_and_another_rule_is(
    fleet: Fleet,
) -> None:
    fleet.say(doing=NOT_ELIGIBLE, waiting_for=unmet_rule("Vehicle.Speed < 1", "50"))
    fleet.say(doing=NOT_ELIGIBLE, waiting_for=unmet_rule("Vehicle.Speed < 1", "30"))
    assert fleet.told() == []
    fleet.say(doing=NOT_ELIGIBLE, waiting_for=unmet_rule("time in 22:00-06:00"))
    fleet.say(doing="training")
    assert [kind for kind, _ in fleet.told()] == [NOT_ELIGIBLE, "training_began"]


def test_who_falls_silent_is_told_of_and_not_while_we_hear_nobody(fleet: Fleet) -> None:
    fleet.say(doing="training")
    fleet.live.broker_error = "connection lost"
    fleet.now += 10 * ONLINE_SECONDS
    assert fleet.told() == []
    fleet.live.broker_error = ""
    fleet.now += ONLINE_SECONDS / 2
    assert fleet.take() == []
    fleet.settle()
    assert [kind for kind, _ in fleet.told()] == ["offline"]
    fleet.say(doing="training")
    assert [kind for kind, _ in fleet.told()] == ["online"]


def test_a_node_that_flaps_is_told_of_once_in_a_while_with_a_count(fleet: Fleet) -> None:
    for number in range(10):
        fleet.say(doing="training", tier=f"t{number % 2}")
        if number == 1:
            assert [event.count for event in fleet.take()] == [1]
    assert fleet.take() == []
    fleet.now += GATHER_SECONDS
    (rest,) = fleet.take()
    assert (rest.kind, rest.text, rest.count) == ("tier_changed", "from t0 to t1", 8)


def test_what_cannot_be_written_is_kept_and_what_is_too_much_is_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log = EventLog()
    log.add(Event("car-1", "renewed", "a\x00b", 0.0))
    taken = log.pop_due(0.0)
    log.put_back(taken)
    assert log.pop_due(0.0) == taken
    assert taken[0].text == "a b"
    monkeypatch.setattr(events, "PENDING_MAX", 2)
    for number in range(5):
        log.add(Event(f"car-{number}", "renewed", "", 0.0))
    assert log.num_lost == 3


def test_events_are_taken_oldest_first() -> None:
    log = EventLog()
    for at in (3.0, 1.0, 2.0):
        log.add(Event(f"car-{at}", "online", "", at))
    assert [event.at for event in log.pop_due(5.0)] == [1.0, 2.0, 3.0]


def test_who_never_arrives_in_another_cell_is_missing(fleet: Fleet) -> None:
    switches = Coded.of(Code.SWITCHING, "goes over to cell rsu-7")
    fleet.say(is_online=False, doing="link_closed", waiting_for=switches)
    assert doing_now(*fleet.live.presence(["car-1"])[0]) == "offline"


def test_a_budget_is_the_same_for_all_vehicles_that_it_holds() -> None:
    texts = [f"{mib} MiB of state are over the 10 that it may take" for mib in (11, 12)]
    said = {"doing": NOT_ELIGIBLE, "reasons": {Code.BUDGET: ("at most 10 MiB of state",)}}
    states = [replace(STATE, waiting_for=text, **said) for text in texts]
    assert {held_by(state) for state in states} == {"at most 10 MiB of state"}


@pytest.mark.parametrize(
    ("wanted", "online", "offline", "gone", "unheard"),
    [
        (NodeFilter(), True, True, True, True),
        (NodeFilter(doing="training"), True, False, False, False),
        (NodeFilter(doing="offline"), False, True, False, True),
        (NodeFilter(doing="link_closed"), False, False, True, False),
        (NodeFilter(is_online=False), False, True, True, True),
        (NodeFilter(is_online=True, tier="t2"), True, False, False, False),
        (NodeFilter(tier="t2"), True, True, True, False),
        (NodeFilter(cell="rsu-1"), False, False, False, False),
        (NodeFilter(job="fleet", doing="offline"), False, True, False, False),
    ],
)
def test_a_filter_means_what_a_node_does_now(
    fleet: Fleet,
    wanted: NodeFilter,
    online: bool,
    offline: bool,
    gone: bool,
    unheard: bool,
) -> None:
    fleet.say("offline", doing="training")
    fleet.say("gone", doing="link_closed", is_online=False)
    fleet.settle()
    fleet.say("online", doing="training; trains too")
    seen = fleet.live.presence(["online", "offline", "gone", "unheard"])
    found = [wanted.matches(*each, doing_now(*each)) for each in seen]
    assert found == [online, offline, gone, unheard]


def test_a_power_cut_keeps_a_nodes_last_figures(fleet: Fleet) -> None:
    def figures() -> tuple[int, int, int]:
        state = fleet.live.node("car-1").state
        return state.steps, state.bytes_down, state.month_bytes

    fleet.say(steps=800, bytes_down=5000, month_bytes=9000)
    fleet.say(is_online=False, doing="offline")
    assert figures() == (800, 5000, 9000)
    fleet.say(steps=1, bytes_down=10, month_bytes=9010)
    assert figures() == (1, 10, 9010), "a restart begins to count again"
    fleet.say(is_online=False, doing="offline", steps=2, bytes_down=20, month_bytes=9020)
    assert figures() == (2, 20, 9020), "a clean stop has newer figures"
