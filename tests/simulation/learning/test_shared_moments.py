"""The fleet's second moment on its way between trainers and cloud, in virtual time."""

from collections import defaultdict
from dataclasses import replace

import pytest
import torch

from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_cloud.control.jobs.models import order_rollback
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import Bundle, Content, FleetMoments, PartialSums
from hetertrain_lab.sim.learning.trainers import SimulatedTrainer
from hetertrain_lab.sim.network import VirtualLink
from hetertrain_lab.sim.processes import cloud
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory, simulate
from tests.support.simulation.trips import run, trip
from tests.support.tasks.line import INPUTS, Line

CARS = {"count": 3, "step_seconds": (0.2, 0.2), "restart_seconds": (1e9, 1e9)}
CELL = {"count": 1, "restart_seconds": (1, 1)}


class Steep(Line):
    def train_batches(self, _node):
        return [(INPUTS, 50 * INPUTS + 50)]


class SteepSgd(Steep):
    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.01)


def scenario(task="Steep", **more):
    plain = {"name": "moments", "vehicles": [CARS], "learning": {"task": f"{__name__}:{task}"}}
    return parse_scenario(plain | {"cloud": {"restart_seconds": (1, 1)}} | more)


def spy(monkeypatch, kind, method, note):
    real = getattr(kind, method)
    monkeypatch.setattr(kind, method, lambda *given: (note(*given), real(*given))[1])


@pytest.fixture
def orders(monkeypatch):
    """Each car's orders to train."""
    found = defaultdict(list)

    def note(trainer, order, _vector):
        if order.steps:
            found[trainer.name].append(order)

    spy(monkeypatch, SimulatedTrainer, "command", note)
    return found


@pytest.fixture
def contents(monkeypatch):
    """What has reached the cloud's aggregator."""
    found = []

    def note(_machine, event, _now, _view):
        if isinstance(event, Content):
            found.append(event)

    spy(monkeypatch, Aggregator, "handle", note)
    return found


@pytest.fixture
def make():
    """A fleet whose first three cars have trained, together or in turns."""

    def fleet(*, in_turns=False, **more):
        more |= {"vehicles": [CARS | {"count": 5}]} if in_turns else {"pacing": "fixed"}
        made = SimulatedFleet(scenario(**more), 1, directory, is_checked=False)
        for process in (made.cloud, *made.gateways):
            process.start()
        for car in made.vehicles[:3]:
            trip(made, car, 15) if in_turns else car.start()
        run(made, 12)
        assert published(made) is not None
        return made

    with memory_directory() as directory:
        yield fleet


def published(fleet):
    return fleet.cloud.driver.machine.model().moments


@pytest.mark.variations
@pytest.mark.parametrize("form", ["exact", "encoded", "bundle"])
def test_summaries_go_up_and_moments_come_down_through_a_gateway(make, orders, contents, form):
    fleet = make(gateways=CELL | {"forward": form})
    assert set(map(type, contents)) == {Bundle if form == "bundle" else PartialSums}
    assert [own[-1].moments for own in orders.values()] == [published(fleet).summary] * 3


@pytest.mark.parametrize("gateways", [{"count": 0}, CELL], ids=["direct", "cell"])
def test_a_restarted_cloud_gives_a_new_car_the_moments_before_its_first_step(
    make, orders, gateways
):
    fleet = make(in_turns=True, gateways=gateways)
    before, car = published(fleet), fleet.vehicles[3]
    fleet.cloud.crash()
    run(fleet, 20)
    assert published(fleet) == before
    trip(fleet, car, 15)
    assert orders[car.name][0].moments == before.summary


def test_an_idle_car_gets_the_moments_with_its_next_invitation(make, orders):
    fleet = make(in_turns=True)
    car = fleet.vehicles[2]
    car.start()
    run(fleet, 30)
    assert car.driver.participation.is_idle
    newer = replace(published(fleet), version=99, summary=b"newer")
    fleet.cloud.driver.cell.downlink.moments.offer(newer)
    orders.clear()
    fleet.cloud.act(lambda: fleet.cloud.driver.cell.on_degradation(7, fleet.clock.now))
    run(fleet, 30)
    assert orders[car.name][0].moments == b"newer"


def test_a_gateway_that_restarts_without_its_cloud_still_serves_the_moments(make, orders):
    fleet = make(in_turns=True, gateways=CELL)
    (gateway,), car = fleet.gateways, fleet.vehicles[3]
    gateway.lose_uplink(1e6)
    run(fleet, 1)
    gateway.crash()
    trip(fleet, car, 15)
    assert orders[car.name][0].moments == published(fleet).summary


def test_a_turn_without_a_link_has_the_moments_of_the_last_trip(make, orders):
    fleet = make(in_turns=True)
    before, car = published(fleet), fleet.vehicles[3]
    trip(fleet, car, 15)
    orders.clear()
    car.reachable = list
    trip(fleet, car, 400)
    assert orders[car.name][0].moments == before.summary


def test_a_car_that_changes_its_cell_gets_the_moments_there(make):
    fleet = make(gateways={"count": 2})
    car = fleet.vehicles[0]
    car.act(lambda: car.driver.move("edge-1", fleet.clock.now))
    run(fleet, 1)
    assert car.driver.uplink.moments == published(fleet)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["rollback", "code", "parameters"])
def test_a_change_of_the_job_leaves_no_stale_scale(make, orders, monkeypatch, change):
    fleet, assemble = make(gateways=CELL), cloud.assemble
    before, (*cars, third) = published(fleet), fleet.vehicles
    third.crash()  # Two cars cannot set a new scale.
    fleet.cloud.crash()
    if change == "rollback":
        order_rollback(fleet.cloud.directory, 0)
    elif change == "code":
        monkeypatch.setattr(
            cloud, "assemble", lambda *a, **k: replace(assemble(*a, **k), code_number=1)
        )
    else:
        fleet.policy = replace(fleet.policy, parameters='{"scale": 2}')
    run(fleet, 15)

    for server in (fleet.cloud, *fleet.gateways):
        assert server.driver.cell.downlink.moments.message is None
    for car in cars:
        assert not orders[car.name][-1].moments
        for state in car.trainer.learner._optimizer.state.values():
            assert state["step"] < fleet.recipe.second_moment.prior_steps
    assert not any(node.driver.uplink.moments for node in (*cars, *fleet.gateways))

    third.start()
    run(fleet, 12)
    assert published(fleet).terms != before.terms
    assert all(own[-1].moments for own in orders.values())


@pytest.mark.variations
@pytest.mark.parametrize(
    "job",
    [
        {"task": "SteepSgd"},
        *({"policy": name} for name in ("fedavg", "fedbuff", "fedasync", "ssgd", "asgd", "ssp")),
        {"privacy": {"epsilon": 4, "reports": 2, "versions": 2, "batch_min": 2}, "seconds": 600},
    ],
    ids=lambda job: job.get("policy") or min(job),
)
def test_sgd_the_baselines_and_private_jobs_share_no_moments(orders, contents, monkeypatch, job):
    sent = []
    spy(monkeypatch, VirtualLink, "publish", lambda _link, outgoing: sent.extend(outgoing))
    assert simulate(scenario(**{"seconds": 7} | job), 1, is_checked=False).versions

    assert not any(isinstance(unpack(each.frame), FleetMoments) for each in sent)
    assert not any(b"moments" in bytes(each.frame) for each in contents)
    assert "task" in job or not any(each.moment_gain for own in orders.values() for each in own)
