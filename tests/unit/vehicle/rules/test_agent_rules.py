"""A whole agent keeps its owner's and its job's rules, and tells the fleet why, in virtual time."""

import pytest

from hetertrain._data.live.table import SignalsHeard
from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import JobOrder, NodeState
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.link.link import RETURN_SECONDS
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.virtual_agent import JOB, NODE, Data, Run


class Car(Run):
    """An agent whose owner has set a plain job. Its clock starts at noon."""

    def __init__(self, directory, **settings):
        super().__init__(directory, Data())
        self.choice, self.brokers = None, []
        self.settings = VehicleSettings(
            node=NODE, job=JOB, task="task:A", state_directory=directory / "plain", **settings
        )

    def new_connection(self, endpoint, *arguments, **options):
        self.brokers.append(endpoint.host)
        return super().new_connection(endpoint, *arguments, **options)

    def publish(self, outgoing):
        self.bytes_up += sum(len(each.frame) for each in outgoing)
        super().publish(outgoing)

    def signal(self, seconds, **values):
        self.put(SignalsHeard(values, is_whole=True), seconds)

    def state_at(self, seconds) -> NodeState:
        """Return the last state that the fleet has heard by then."""
        said = (each for at, _, each in reversed(self.transcript) if at <= seconds)
        return next(each for each in said if isinstance(each, NodeState))


def test_a_link_that_may_not_be_used_is_closed_with_the_reason_and_opened_again(tmp_path):
    rule = "network in wifi, ethernet"
    car = Car(tmp_path, send_when=(rule,), megabytes_per_month={"cellular": 500})
    for seconds, network in ((6, "wifi"), (20, "cellular"), (40, "wifi")):
        car.signal(seconds, network=network)
    car.live(50 + RETURN_SECONDS)
    before, closed, after = map(car.state_at, (20, 22, 45 + RETURN_SECONDS))
    assert (before.is_online, closed.is_online, after.is_online) == (True, False, True)
    assert "of 500 MB over cellular" in before.budgets
    assert (closed.doing, closed.waiting_for) == ("link_closed", f"{rule}: it is cellular")
    assert not [at for at, _, _ in car.transcript if 22 < at < 41]


@pytest.mark.parametrize(("follows", "doing"), [(True, "not_eligible"), (False, "joining")])
def test_the_jobs_rules_count_unless_the_owner_says_otherwise(tmp_path, follows, doing):
    car = Car(tmp_path, follow_job_rules=follows)
    order = JobOrder(number=1, state="running", train_when=("Vehicle.Speed < 1",))
    car.send(1, order, topics.order(JOB))
    assert car.live(60).state_at(60).doing == doing


def test_a_vehicle_trains_only_within_its_time_of_day(tmp_path):
    car = Car(tmp_path, train_when=("time in 12:01-12:02",)).live(180)
    doing = [car.state_at(seconds).doing for seconds in (59, 119, 179)]
    assert doing == ["not_eligible", "joining", "not_eligible"]


def test_a_vehicle_that_reaches_its_reserve_stays_online_and_says_why(tmp_path):
    car = Car(tmp_path, megabytes_per_month={"any": 100}, reserve_share=0.999999)
    state = car.live(60).state_at(60)
    assert (state.is_online, state.doing) == (True, "not_eligible")
    assert "reserved for" in state.waiting_for


def test_a_vehicle_goes_to_the_next_cell_without_a_link_and_to_the_one_that_signals_name(tmp_path):
    cells = {"rsu-1": "first.invalid:1883", "rsu-2": "second.invalid:1883"}
    car = Car(tmp_path, cell="rsu-1", cells=cells, cell_patience_seconds=10)
    car.signal(10, cell="nowhere, and no name")
    car.after(20, lambda: car._deliver(mqtt.Disconnected("the broker has stopped")))
    car.signal(50, cell="rsu-1")
    car.live(70)
    states = map(car.state_at, (30, 35, 51, 55))
    assert [(state.cell, state.is_online) for state in states] == [
        ("rsu-1", True),
        ("rsu-2", True),
        ("rsu-2", False),
        ("rsu-1", True),
    ]
    assert car.brokers == ["first.invalid", "second.invalid", "first.invalid"]
