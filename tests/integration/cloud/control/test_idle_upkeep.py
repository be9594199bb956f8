"""The upkeep of the control plane grows with what is heard, and not with the fleet."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

import hetertrain_cloud
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.upkeep.ledger import ParticipationLedger
from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.server.leader.inventories import REPEAT_SECONDS, Inventories
from hetertrain_cloud.server.leader.orders import Orders
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import Assignment
from tests.support.builders import make_state
from tests.support.cloud.control import JOB, Bench, enrol, say
from tests.support.cloud.depot import relay

SOURCE = str(Path(hetertrain_cloud.__file__).parent)


def count_lines(work: Callable[[], object]) -> int:
    """Return how many of the cloud's lines a call runs. Each pass of a loop counts."""
    num_lines, before = 0, sys.gettrace()

    def trace(frame, event, _argument):
        nonlocal num_lines
        num_lines += event == "line"
        return trace if frame.f_code.co_filename.startswith(SOURCE) else None

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
    return num_lines


class Leader:
    """Keeps a fleet up in virtual time."""

    def __init__(self, bench: Bench) -> None:
        self.bench, self.live, self.now = bench, bench.plane.live, 0.0
        self.live.clock, self.live.broker_error = lambda: self.now, ""
        link, signer = SimpleNamespace(publish=len), SimpleNamespace(sign=None)
        self.orders = Orders(bench.plane, link, signer, Rollouts(bench.plane))
        self.inventories, self.ledger = Inventories(bench.plane), ParticipationLedger(bench.plane)

    def add(self, cars: list[str], gateway: str = "") -> None:
        """Let vehicles connect, and send them assignments that they do not confirm."""
        if gateway:
            say(self.bench, gateway, role="edge", heartbeat_seconds=240)
            relay(self.live, gateway, *map(make_state, cars))
        for car in cars:
            if not gateway:
                say(self.bench, car, heartbeat_seconds=240)
            self.orders.repeats.add_assignment(Assignment(node=car, number=1, jobs=()))
        assert all(map(self.live.is_online, cars))

    def tick(self) -> None:
        self.now += 5
        say(self.bench, "talker")
        self.orders.assign()
        self.inventories.review([])

    def tally(self, *kinds: str) -> list[int]:
        self.ledger.review()
        with self.bench.plane.database.read() as transaction:
            return [transaction.get_one(Job, "fleet").tally[kind] for kind in kinds]

    def ask(self, after: float = 5) -> list[str]:
        self.now += after
        return [each.topic for each in self.inventories.review([])]


@pytest.mark.parametrize("is_direct", [True, False], ids=["direct", "behind gateways"])
def test_a_quiet_vehicle_costs_no_work(bench, is_direct):
    leader, counts = Leader(bench), []
    for size in (2, 60):
        leader.add([f"car-{size}-{n}" for n in range(size)], "" if is_direct else f"edge-{size}")
        leader.tick()
        counts.append(count_lines(leader.tick))
    assert counts[0] == counts[1] > 0


def start_job(bench: Bench, name: str) -> None:
    client = bench.client()
    client.post("/api/v1/jobs", json=JOB | {"name": name})
    assert client.post(f"/api/v1/jobs/{name}/start").is_success


def test_an_idle_vehicle_costs_its_jobs_tally_no_work_until_it_trains(bench):
    leader, counts = Leader(bench), []
    start_job(bench, "fleet")
    for cars in (["a"], ["b", "c", "d"]):
        enrol(bench, bench.client(), cars)
        for car in cars:
            say(bench, car, doing="standby")
        leader.ledger.review()
        counts.append(count_lines(leader.ledger.review))
    assert counts[0] == counts[1]
    assert leader.tally("ready", "starting") == [4, 0]
    say(bench, "a", doing="training")
    assert leader.tally("ready", "starting") == [3, 1]


def test_the_tally_follows_a_split_that_is_not_audited(bench):
    leader = Leader(bench)
    start_job(bench, "fleet")
    start_job(bench, "other")
    enrol(bench, bench.client(), ["a", "b", "c", "d"])
    assert leader.tally("eligible", "elsewhere") == [4, 0]
    leader.orders.assign()
    assert leader.tally("eligible", "elsewhere") == [4, 2]


def test_a_missing_inventory_is_asked_for_again_while_its_vehicle_is_online(bench):
    leader, asked = Leader(bench), [topics.inbox("car")]
    enrol(bench, bench.client(), ["car"])
    say(bench, "car", heartbeat_seconds=240)
    assert leader.ask() == []
    say(bench, "car", heartbeat_seconds=240, inventory=7)
    assert [leader.ask(), leader.ask(), leader.ask(REPEAT_SECONDS)] == [asked, [], asked]
    say(bench, "car", is_online=False)
    assert leader.ask() == []
    say(bench, "car", inventory=7)
    assert [leader.ask(), leader.ask(86_400)] == [asked, []]


def test_the_members_follow_a_move_and_an_erasure(bench):
    leader = Leader(bench)
    leader.add(["moved", "erased", "kept"], "edge")
    assert leader.live.members().keys() == {"moved", "erased", "kept"}
    say(bench, "moved")
    assert leader.live.members().keys() == {"erased", "kept"}
    leader.live.forget(frozenset({"erased"}))
    assert leader.live.members() == {"kept": "edge"}
    assert [state.node for state in leader.live.since(0)[1]] == ["edge", "kept", "moved"]
