"""A depot at the control plane: never listed or lost, called on news, and sent what it lacks."""

from types import SimpleNamespace

import pytest

from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.server.leader.listener import Listener
from hetertrain_cloud.server.leader.orders import Orders
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.exchanges.cell_status import HeldAssignments, ReportWanted, in_parts
from hetertrain_core.protocol.frames import pack, unpack
from hetertrain_core.protocol.messages import Assignment
from hetertrain_core.transport import mqtt
from tests.support.builders import make_state
from tests.support.cloud.centre import API, Centre
from tests.support.cloud.control import JOB, enrol
from tests.support.cloud.depot import Depot


class Leader(Centre):
    """Has a depot and two vehicles."""

    def __init__(self, bench):
        super().__init__(bench)
        self.live, self.sent = bench.plane.live, []
        self.live.broker_error = ""
        enrol(bench, self.admin, ["car-1", "car-2"])
        self.enrol("depot")
        self.told = self.check_in("depot", is_depot=True).json()
        self.restart()

    def restart(self):
        link, signer = SimpleNamespace(publish=self.sent.extend), SimpleNamespace(sign=None)
        self.orders = Orders(self.bench.plane, link, signer, Rollouts(self.bench.plane))
        self.tick()

    def tick(self, held=None):
        """Return what the depot is sent, after it has listed the assignments that it holds."""
        self.sent.clear()
        self.bench.plane.acl.rights(is_exact=True)
        if held is not None:
            self.orders.depots.on_list(HeldAssignments(cell="depot", numbers=held))
        self.orders.announce()
        self.orders.assign()
        return [unpack(each.frame) for each in self.sent if each.topic == topics.inbox("depot")]


@pytest.fixture
def leader(bench):
    return Leader(bench)


def numbers(sent):
    return {each.node: each.number for each in sent if isinstance(each, Assignment)}


def test_a_depot_is_neither_listed_nor_lost_and_is_missed_only_after_a_week(leader):
    def alerts():
        found = leader.bench.client().get(f"{API}/alerts").json()["items"]
        return [each["code"] for each in found if "depot" in each["text"]]

    leader.start_job()
    assert leader.check_in("depot", is_depot=True).json()["is_depot"]
    leader.bench.clock.move(days=3)
    shown = leader.bench.client().get(f"{API}/cells/depot").json()
    assert (leader.listed(), shown["state"], shown["is_up"], alerts()) == ({}, "serving", False, [])
    leader.bench.clock.move(days=5)
    assert alerts() == ["gateways_unseen"]
    leader.live.see(make_state("depot", role="edge", job="none", backlog_updates=3))
    shown = leader.bench.client().get(f"{API}/cells/depot").json()
    assert (shown["is_up"], shown["backlog_updates"]) == (True, 3)


def test_an_offline_depot_gives_prometheus_no_shard_that_is_down(leader):
    metrics = leader.admin.get("/metrics").text

    assert 'hetertrain_cell_sessions{cell="depot"}' in metrics
    assert 'hetertrain_cell_up{cell="depot"}' not in metrics


def test_a_depot_has_fresh_certificates_even_for_a_job_that_never_ran(leader):
    def certificates():
        jobs = leader.check_in("depot", is_depot=True).json()["jobs"]
        return {job["certificate"] for job in jobs}

    leader.admin.post(f"{API}/jobs", json=JOB)
    first = certificates()
    assert len(first - {None}) == 2
    assert certificates() == first
    leader.bench.clock.move(days=16)
    assert not certificates() & first


def test_a_depot_is_called_for_a_job_a_revocation_and_a_drain_and_not_otherwise(leader):
    for news in (
        leader.start_job,
        lambda: leader.admin.post(f"{API}/jobs/fleet/stop"),
        lambda: leader.admin.post(f"{API}/nodes/car-2/revoke"),
        lambda: leader.admin.post(f"{API}/cells/depot/drain"),
    ):
        assert leader.tick() == []
        news()
        assert leader.tick() == [ReportWanted()]


def test_a_depot_gets_only_the_assignments_that_it_lacks_also_after_a_restart(leader):
    leader.live.see(make_state("depot", role="edge", job="none"))
    gateway = Depot(job="none")
    gateway.hear(make_state("car-1"), leader.live.clock())
    gateway.deliver(leader.live)
    held = numbers(leader.tick())
    assert list(held) == ["car-1"]
    leader.orders.forget_cells({"depot"})
    assert numbers(leader.tick(held)) == {}
    assert numbers(leader.tick({})) == held

    leader.restart()  # Only the list names car-2.
    held = numbers(leader.tick({"car-1": 1, "car-2": 1}))
    assert set(held) == {"car-1", "car-2"}
    leader.start_job()
    assert numbers(leader.tick()).keys() == held.keys()


def test_a_depot_is_told_which_of_its_vehicles_have_left_the_fleet(leader):
    leader.admin.post(f"{API}/nodes/car-2/revoke")
    sent = leader.tick({"car-1": 1, "car-2": 1})
    assert (ReportWanted(gone=("car-2",)) in sent, list(numbers(sent))) == (True, ["car-1"])


def test_each_part_of_a_long_list_reaches_the_leader(bench):
    listener = Listener(bench.plane, None, None, None, None)
    numbers = {f"car-{index}": index for index in range(2500)}
    for part in in_parts("depot", numbers):
        listener.put(mqtt.Received(topics.members(topics.NO_JOB, "depot"), pack(part)))
    listener.stop()
    listener.run()

    parts = listener.take_held()
    assert [(each.part, each.parts) for each in parts] == [(0, 3), (1, 3), (2, 3)]
    assert {node: number for each in parts for node, number in each.numbers.items()} == numbers


def test_a_new_connection_asks_each_reporting_gateway_once(bench):
    sent = []
    listener = Listener(bench.plane, SimpleNamespace(publish=sent.extend), None, None, None)
    states = make_state("new", role="edge", reports_cell=True), make_state("old", role="edge")
    heard = [mqtt.Received(topics.state(s.node, s.job, s.cell), pack(s)) for s in states]
    for event in (mqtt.Connected(), *heard, *heard, mqtt.Connected(), *heard):
        listener.put(event)
    listener.stop()
    listener.run()
    assert [each.topic for each in sent] == [topics.inbox("new")] * 2
