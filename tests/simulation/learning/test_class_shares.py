"""Class shares on their way between trainers and cloud, in virtual time."""

import sqlite3
from collections import defaultdict
from contextlib import closing
from dataclasses import replace

import pytest

from hetertrain_cloud.aggregator.kept_off import KEPT_OFF_NOTE
from hetertrain_cloud.aggregator.merge.aggregator import Aggregator
from hetertrain_cloud.control.jobs.models import order_rollback
from hetertrain_core.aggregation import fleet_step
from hetertrain_core.learning.batch_norm.layers import is_fixed
from hetertrain_core.learning.classes.shares import decode_shares
from hetertrain_core.link.uplink.evaluation_client import EvaluationClient
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import Bundle, Content, FleetClasses, PartialSums, Update
from hetertrain_lab.sim.learning.trainers import SimulatedTrainer
from hetertrain_lab.sim.network import VirtualLink
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory, simulate
from hetertrain_vehicle.driver.participation import Participation
from tests.support.simulation.figures import TURNS, generated
from tests.support.simulation.trips import run, trip
from tests.support.tasks.faulty.skewed_cars import HEAD

pytestmark = pytest.mark.slow
CARS = {"count": 5, "step_seconds": (0.1, 0.1), "restart_seconds": (1e9, 1e9)}
CELL = {"count": 1, "restart_seconds": (1, 1)}
QUORUM, TRIP_SECONDS, PAUSE_SECONDS = 4, 15, 6 * 3600


def scenario(parameters=None, **more):
    task = {
        "task": "tests.support.tasks.faulty.skewed_cars:SkewedCars",
        "task_parameters": parameters or {},
    }
    plain = {"name": "classes", "vehicles": [CARS], "learning": task}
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
def sent(monkeypatch):
    """All frames on all links."""
    found = []
    spy(monkeypatch, VirtualLink, "publish", lambda _link, outgoing: found.extend(outgoing))
    return found


@pytest.fixture
def make():
    """A fleet of five cars, of which the first ones have taken a turn."""

    def fleet(turns=QUORUM, **more):
        made = SimulatedFleet(scenario(**more), 1, directory, is_checked=False)
        made.enrolled += [car.name for car in made.vehicles]
        for process in (made.cloud, *made.gateways):
            process.start()
        run(made, 5)
        take_turns(made, made.vehicles[:turns])
        return made

    with memory_directory() as directory:
        yield fleet


def take_turns(fleet, cars):
    for car in cars:
        trip(fleet, car, TRIP_SECONDS)
    run(fleet, 12)


def published(fleet):
    return fleet.cloud.driver.machine.model().classes


def main_classes(shares):
    """Return the classes that have well over an equal share."""
    return (decode_shares(shares[HEAD]) > 0.15).nonzero()[0].tolist()


def assert_none_travelled(orders, contents, sent):
    assert orders
    assert not any(each.offsets_classes for own in orders.values() for each in own)
    assert not any(HEAD.encode() in bytes(each.frame) for each in contents)
    assert not any(isinstance(unpack(each.frame), FleetClasses) for each in sent)


@pytest.mark.parametrize("form", ["direct", "exact", "encoded", "bundle"])
def test_the_cars_shares_go_up_and_the_fleets_come_down_before_a_first_step(
    make, orders, contents, form
):
    cell = CELL | {"forward": form, "local_after_seconds": None}
    fleet = make(0) if form == "direct" else make(0, gateways=cell)
    for gateway in fleet.gateways:  # A single update would travel as a bundle.
        gateway.lose_uplink(400)
    take_turns(fleet, fleet.vehicles[:QUORUM])
    run(fleet, 400)
    kinds = set(map(type, contents))
    before, car = published(fleet), fleet.vehicles[4]
    take_turns(fleet, [car])

    assert main_classes(before.shares) == [0, 1, 2, 3]
    assert orders[car.name][0].classes == before.shares
    assert {"direct": Update, "bundle": Bundle}.get(form, PartialSums) in kinds


def test_a_depot_that_restarts_while_offline_delivers_its_cars_shares_later(make, contents):
    fleet = make(1, gateways=CELL)
    (gateway,) = fleet.gateways
    gateway.lose_uplink(1500)
    run(fleet, 700)
    take_turns(fleet, fleet.vehicles[1:3])
    gateway.crash()
    take_turns(fleet, fleet.vehicles[3:])
    assert published(fleet) is None

    run(fleet, 1500)
    assert any(getattr(each, "is_chain", False) for each in contents)
    assert main_classes(published(fleet).shares) == [0, 1, 2, 3, 4]
    assert gateway.driver.cell.downlink.classes.message == published(fleet)


def test_a_depot_that_restarts_without_its_cloud_still_serves_the_shares(make, orders):
    fleet = make(gateways=CELL)
    (gateway,), car = fleet.gateways, fleet.vehicles[4]
    gateway.lose_uplink(1e6)
    run(fleet, 1)
    gateway.crash()
    take_turns(fleet, [car])
    assert orders[car.name][0].classes == published(fleet).shares


def test_a_killed_cloud_finds_the_reports_in_its_journal(make):
    (fleet := make()).cloud.crash()
    run(fleet, 20)
    take_turns(fleet, fleet.vehicles[4:])
    assert main_classes(published(fleet).shares) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("job", [{}, {"shared_moment": "off"}], ids=["plain", "described"])
def test_a_turn_without_a_link_has_the_shares_of_the_last_trip_and_reports_later(
    make, orders, contents, job
):
    before, car = published(fleet := make(job=job)), fleet.vehicles[4]
    take_turns(fleet, [car])
    orders.clear(), contents.clear()
    reachable, car.reachable = car.reachable, list
    trip(fleet, car, 400)
    assert orders[car.name][0].classes == before.shares
    assert orders[car.name][0].reports_losses

    car.reachable = reachable
    take_turns(fleet, [car])
    assert main_classes(contents[0].classes) == [4]


@pytest.mark.parametrize("change", ["rollback", "parameters"])
def test_a_change_of_the_job_leaves_no_stale_shares(make, orders, change):
    before, car = published(fleet := make(gateways=CELL)), fleet.vehicles[3]
    fleet.cloud.crash()
    if change == "rollback":
        order_rollback(fleet.cloud.directory, 0)
    else:
        fleet.policy = replace(fleet.policy, parameters='{"mix": "own"}')
    run(fleet, PAUSE_SECONDS)
    take_turns(fleet, [fleet.vehicles[4]])
    orders.clear()
    take_turns(fleet, [car])
    assert published(fleet) is None
    assert not orders[car.name][0].classes

    take_turns(fleet, fleet.vehicles[:3])
    assert published(fleet).terms != before.terms
    assert fleet.gateways[0].driver.cell.downlink.classes.message == published(fleet)


def test_a_car_whose_owner_refuses_sends_no_shares_and_still_gets_the_offset(
    make, orders, contents
):
    before, car = published(fleet := make()), fleet.vehicles[4]
    contents.clear()
    car.start()
    car.driver.worker.classes.is_allowed = False
    run(fleet, TRIP_SECONDS)
    assert [each.classes for each in contents] == [{}]
    assert orders[car.name][0].classes == before.shares


@pytest.mark.parametrize("gateways", [{"count": 0}, CELL], ids=["direct", "cell"])
def test_no_shares_travel_with_the_offset_off(make, orders, contents, sent, gateways):
    make(5, job={"class_offset": "off"}, gateways=gateways)
    assert_none_travelled(orders, contents, sent)


@pytest.mark.parametrize("gateways", [{"count": 0}, CELL], ids=["direct", "cell"])
def test_turning_the_offset_off_takes_effect_in_a_running_job(
    make, orders, contents, sent, gateways
):
    (fleet := make(gateways=gateways)).cloud.crash()
    fleet.options = fleet.options.model_copy(update={"class_offset": "off"})
    run(fleet, 120)
    orders.clear(), contents.clear(), sent.clear()
    take_turns(fleet, fleet.vehicles[4:])
    assert_none_travelled(orders, contents, sent)


@pytest.fixture
def forged(monkeypatch):
    """Every invitation asks for shares by the time that a vehicle reads it."""
    real = Participation._begin_turn
    monkeypatch.setattr(
        Participation,
        "_begin_turn",
        lambda own, steps, most, rules, now: real(own, steps, most, [rules[0], True], now),
    )


@pytest.mark.usefixtures("forged")
@pytest.mark.parametrize("route", ["direct", "cell", "offline depot", "no link", "baseline"])
def test_an_invitation_gets_no_shares_against_the_job(make, contents, route):
    job = {"policy": "fedbuff"} if route == "baseline" else {"job": {"class_offset": "off"}}
    fleet = make(1, gateways=CELL if route in ("cell", "offline depot") else {"count": 0}, **job)
    car = fleet.vehicles[0]
    if route == "offline depot":
        fleet.gateways[0].lose_uplink(800)
        run(fleet, 700)
        fleet.gateways[0].crash()
    if route == "no link":
        reachable, car.reachable = car.reachable, list
        trip(fleet, car, 400)
        car.reachable = reachable
    take_turns(fleet, fleet.vehicles[:2])
    run(fleet, 200)

    assert len(contents) > 1
    assert not any(HEAD.encode() in bytes(each.frame) for each in contents)


@pytest.mark.usefixtures("forged")
@pytest.mark.parametrize("is_withheld", [True, False])
def test_no_summary_leaves_while_the_description_is_withheld(
    make, contents, monkeypatch, is_withheld
):
    if is_withheld:
        monkeypatch.setattr(EvaluationClient, "_handle_plan", lambda *_: None)
    job = {"evaluate_on_nodes": True}
    make(2, parameters={"has_batch_norm": True}, job=job)

    assert contents
    assert any(each.classes for each in contents) != is_withheld
    assert any(len(each.batch_norm) > 1 for each in contents) != is_withheld
    assert not is_withheld or not any(each.moments for each in contents)


@pytest.mark.soak
@pytest.mark.parametrize("policy", ["fedavg", "fedbuff", "fedasync"])
def test_no_shares_travel_in_the_turns_of_a_baseline_policy(make, orders, contents, sent, policy):
    make(5, policy=policy)
    assert_none_travelled(orders, contents, sent)


@pytest.mark.parametrize(
    "job",
    [
        {},
        {"pacing": "fixed"},
        {"privacy": {"epsilon": 4, "reports": 2, "versions": 2, "batch_min": 2}, "seconds": 600},
    ],
    ids=["together", "fixed", "private"],
)
def test_no_shares_travel_in_continuous_training_or_a_private_job(orders, contents, sent, job):
    assert simulate(scenario(**{"seconds": 10} | job), 1, is_checked=False).versions
    assert_none_travelled(orders, contents, sent)


def test_a_job_that_began_before_0_9_has_no_shares_but_follows_the_loss(
    make, orders, contents, sent
):
    (fleet := make(1)).cloud.crash()
    with closing(sqlite3.connect(next(fleet.cloud.directory.glob("*.db")))) as store, store:
        assert store.execute("DELETE FROM notes WHERE name = ?", [KEPT_OFF_NOTE.name]).rowcount
    run(fleet, 20)
    orders.clear(), contents.clear(), sent.clear()
    take_turns(fleet, fleet.vehicles[1:])

    assert_none_travelled(orders, contents, sent)
    assert any(each.reports_losses for own in orders.values() for each in own)


@pytest.mark.parametrize("place", ["cloud", "chain"])
def test_turns_with_unfixed_batch_norm_get_momentum(make, monkeypatch, place):
    cell = {"gateways": CELL} if place == "chain" else {}
    fleet = make(1, parameters={"has_batch_norm": True}, job={"fix_batch_norm": "off"}, **cell)
    for gateway in fleet.gateways:
        gateway.lose_uplink(1e6)
    run(fleet, 700)
    pushes = []
    spy(monkeypatch, fleet_step, "push_turns", lambda *given: pushes.append(given))
    take_turns(fleet, fleet.vehicles[1:4])
    assert pushes


@pytest.mark.parametrize("mix", ["own", "alike"])
def test_statistics_are_fixed_for_cars_with_main_classes_of_their_own(make, mix):
    fleet = make(5, parameters={"has_batch_norm": True, "mix": mix})
    for _ in range(2):
        run(fleet, PAUSE_SECONDS)
        take_turns(fleet, fleet.vehicles)
    assert is_fixed(fleet.cloud.driver.machine.checkpoint.integers) == (mix == "own")
    assert ("main classes" in fleet.cloud.driver.batch_norm.text) == (mix == "own")


def test_a_large_fleet_with_main_classes_fixes_its_statistics_before_most_cars_have_trained():
    task = generated("faulty.skewed_cars:SkewedCars")
    task["learning"]["task_parameters"] = {"has_batch_norm": True}
    morning = replace(TURNS, nodes=60, seconds=TURNS.seconds / 2).scenario("", 1, task)
    with memory_directory() as directory:
        fleet = SimulatedFleet(morning, 1, directory, is_checked=False)
        fleet.run()
        assert 20 <= fleet.cloud.driver.batch_norm.fixed_at < 30
