"""A whole agent asks a broker for admission to its job, in virtual time."""

import pytest

from hetertrain_core.protocol import topics
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.transport import mqtt
from hetertrain_vehicle.settings import VehicleSettings
from tests.support.nodes.virtual_agent import JOB, NODE, Data, Run


class Unlisted(Run):
    """An agent at a depot whose broker refuses its job until ``admitted_at``."""

    def __init__(self, directory, admitted_at):
        super().__init__(directory, Data())
        self.choice, self.admitted_at, self.connections = None, admitted_at, []
        self.settings = VehicleSettings(
            node=NODE, job=JOB, task="task:A", state_directory=directory / "plain", depot="d=h:1"
        )

    def start(self):
        self.connections.append(self.now)
        super().start()

    def publish(self, outgoing):
        for each in outgoing:
            if f"/{JOB}/" in each.topic and self.now < self.admitted_at:
                self._deliver(mqtt.Denied(f"publish on {each.topic}", "no", each.token))
                continue
            super().publish((each,))
            if each.token is not None:
                self._deliver(mqtt.Delivered(each.token))

    def requests(self):
        topic = topics.state(NODE, topics.NO_JOB, "d")
        return [at for at, where, _ in self.transcript if where == topic]


def test_a_refused_vehicle_asks_without_a_job_and_connects_again_once_it_is_admitted(tmp_path):
    car = Unlisted(tmp_path, admitted_at=60).live(200)
    assert 5 < car.requests()[0] < car.requests()[-1] < 60
    assert JOB in car.sent(NodeState)[0].waiting_for
    assert len(car.connections) == 2
    assert 60 < car.connections[1] < 80


@pytest.mark.slow
def test_a_vehicle_that_is_never_admitted_asks_ever_more_rarely(tmp_path):
    car = Unlisted(tmp_path, admitted_at=1e9).live(1000)
    assert len([at for at in car.requests() if at > 500]) <= 4
    assert len(car.connections) == 1
