"""Orders reach parked vehicles although the broker has failed to retain them."""

from types import SimpleNamespace

import pytest

from hetertrain_cloud.control.upkeep.rollouts import Rollouts
from hetertrain_cloud.server.leader import repeats
from hetertrain_cloud.server.leader.listener import Listener
from hetertrain_cloud.server.leader.orders import Orders
from hetertrain_core.protocol import topics
from hetertrain_core.transport import mqtt
from tests.support.builders import make_state
from tests.support.cloud.control import JOB, enrol

CARS = ["car-1", "car-2", "car-3"]


class Leader:
    """Has announced a job in virtual time, while only car-3 was online."""

    def __init__(self, bench):
        self.live, self.client, self.now, self.sent = bench.plane.live, bench.client(), 0.0, []
        self.live.clock = lambda: self.now
        self.live.broker_error = ""
        enrol(bench, self.client, CARS)
        self.client.post("/api/v1/jobs", json=JOB)
        link, signer = SimpleNamespace(publish=self.sent.extend), SimpleNamespace(sign=None)
        self.orders = Orders(bench.plane, link, signer, Rollouts(bench.plane))
        self.first = dict(zip(CARS, self.hear("car-3", bytes_up=9), strict=True))

    def hear(self, *cars, after=5, **said):
        """Return what is published after these vehicles' heartbeats."""
        self.now += after
        self.sent.clear()
        for car in cars:
            self.live.see(make_state(car, **said))
        self.orders.assign()
        return list(self.sent)


@pytest.fixture
def leader(bench):
    return Leader(bench)


def test_an_assignment_is_repeated_on_each_trip_until_one_has_lasted(leader):
    assert leader.hear(after=86400) == []
    for trip_seconds in (5, 70):
        assert leader.hear("car-1") == [leader.first["car-1"]]
        assert leader.hear("car-1", after=trip_seconds) == []
        assert leader.hear("car-1", is_online=False) == []
    assert leader.hear("car-1") == []


def test_a_vehicle_that_seemed_online_gets_one_repeat(leader):
    assert [len(leader.hear("car-3", after=40, bytes_up=9)) for _ in range(6)] == [0, 1, 0, 0, 0, 0]


def test_a_restart_without_a_last_will_is_a_new_connection(leader):
    assert leader.hear("car-3", bytes_up=0) == [leader.first["car-3"]]


def test_a_repeat_that_the_broker_refuses_does_not_count(bench, leader):
    assert leader.hear("car-1")
    listener = Listener(bench.plane, SimpleNamespace(publish=len), None, None, None)
    listener.put(mqtt.Denied(f"publish on {topics.jobs('car-1')}", "Quota exceeded"))
    listener.stop()
    listener.run()
    leader.orders.repeats.note_refused(listener.take_refused())
    assert [len(leader.hear("car-1", after=seconds)) for seconds in (5, 70, 70)] == [0, 1, 0]


def test_repeats_are_paced(leader, monkeypatch):
    monkeypatch.setattr(repeats, "REPEATS_PER_SCAN", 1)
    assert leader.hear("car-1", "car-2") == [leader.first["car-1"]]
    assert leader.hear(after=70) == [leader.first["car-2"]]


def test_a_revoked_vehicle_gets_no_repeat(leader):
    assert leader.client.post("/api/v1/nodes/car-1/revoke").is_success
    assert leader.hear("car-1") == []


def test_a_jobs_order_is_repeated_three_times(leader):
    leader.sent.clear()
    for _ in range(30):
        leader.orders.announce()
        leader.now += 600
    assert [(each.topic, each.retain) for each in leader.sent] == [
        (topics.order("fleet"), True)
    ] * 4
