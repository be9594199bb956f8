"""Long turns on real trips, with the drivers of production in virtual time."""

from dataclasses import replace
from itertools import count, islice
from math import sqrt

import numpy as np
import pytest

from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import Begin, NodeState, Sync, Update
from hetertrain_core.transport import mqtt
from hetertrain_lab.sim.learning.trainers import (
    SYNTHETIC_EXAMPLES,
    SimulatedTrainer,
    SyntheticLearner,
)
from hetertrain_lab.sim.network import WILL_SECONDS
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory, simulate
from hetertrain_vehicle.worker import worker
from tests.support.simulation.trips import run, trip

LONG = SYNTHETIC_EXAMPLES
A_STEP_AN_EXAMPLE = RECIPE.vary(schedule={"turn_step_examples": 1})
WHOLE_TURN = sqrt(8 * LONG)


@pytest.fixture
def make(monkeypatch):
    """Six parked cars, whose every step adds 1 to every weight, so the model counts their work."""

    def add_one(learner):
        learner._local[slice(*learner.covers)] += 1
        return 0.0

    def fleet(step_seconds=1.0, *, is_checked=True, recipe=A_STEP_AN_EXAMPLE, **more):
        cars = {"count": 6, "step_seconds": (step_seconds,) * 2, "step_jitter": 0}
        cars |= {"restart_seconds": (1e9, 1e9), "latency_seconds": 0.5}
        plan = parse_scenario({"name": "long", "vehicles": [cars]} | more)
        folder = directory / str(len(fleets))
        made = SimulatedFleet(plan, 1, folder, is_checked=is_checked, recipe=recipe)
        made.enrolled += [car.name for car in made.vehicles]
        for process in (made.cloud, *made.gateways):
            process.start()
        run(made, 10)
        fleets.append(made)
        return made

    fleets = []
    monkeypatch.setattr(SyntheticLearner, "step", add_one)
    with memory_directory() as directory:
        yield fleet


def merged(fleet):
    """Return the number of versions, and how far they have moved a weight that all cars train."""
    checkpoint = fleet.cloud.driver.machine.checkpoint
    return checkpoint.version, pytest.approx(checkpoint.vector[-500:].mean(), rel=0.12)


@pytest.mark.parametrize(
    ("options", "steps", "moved"),
    [
        ({}, LONG, WHOLE_TURN),
        ({"gateways": {"count": 1}}, LONG, WHOLE_TURN),
        ({"step_seconds": 4.0}, 30, sqrt(8 * 30)),
        ({"pace_steps": 20}, 20, 20),
        ({"server_rate": 0.5}, LONG, WHOLE_TURN / 2),
    ],
    ids=str,
)
def test_a_turn_is_one_update_of_which_a_share_counts(make, options, steps, moved):
    fleet = make(**options)
    assert trip(fleet, fleet.vehicles[0], 300)[0] == steps
    assert merged(fleet) == (1, moved)


@pytest.mark.parametrize(
    ("options", "falls_at", "steps"),
    [
        ({}, 1000, 60),
        ({}, 16, 24),
        ({"gateways": {"count": 1}}, 1000, 60),
        ({"step_seconds": 0.01}, 16, 24),
        ({"step_seconds": 4.0}, 1000, 30),
        ({"pace_steps": 20}, 1000, 20),
    ],
    ids=str,
)
def test_a_turn_on_few_examples_lasts_until_its_loss_falls(
    make, monkeypatch, options, falls_at, steps
):
    def with_losses(*arguments):
        report = train(*arguments)
        own = [(1 if n < falls_at else 0.2) + 0.1 * (n % 2) for n in islice(done, report.steps)]
        return replace(report, loss=sum(own) / max(len(own), 1), losses=tuple(own))

    fleet, train, done = make(recipe=RECIPE, **options), SyntheticLearner.train, count()
    monkeypatch.setattr(SyntheticLearner, "train", with_losses)
    assert trip(fleet, fleet.vehicles[0], 300)[0] == steps


def test_a_turn_whose_first_steps_do_all_the_work_counts_in_full(make, monkeypatch):
    def jump(learner):
        learner._local[:] = 5
        return 0.0

    fleet = make()
    monkeypatch.setattr(SyntheticLearner, "step", jump)
    assert (trip(fleet, fleet.vehicles[0], 300)[0], merged(fleet)) == (LONG, (1, 5))


def test_only_the_steps_beyond_a_short_turn_are_extra(make, monkeypatch):
    fleet, orders, order = make(step_seconds=0.01), [], SimulatedTrainer.command
    monkeypatch.setattr(
        SimulatedTrainer, "command", lambda *given: (orders.append(given[1]), order(*given))
    )
    trip(fleet, fleet.vehicles[0], 60)
    assert sum(each.steps for each in orders if not each.is_extra) == 8
    assert sum(each.steps for each in orders) == LONG


def test_a_car_in_a_turn_hears_and_says_nothing_while_another_makes_a_version(make, monkeypatch):
    fleet, frames = make(), []
    first, car = fleet.vehicles[0], fleet.vehicles[2]
    first.start()
    run(fleet, 40)
    car.start()
    run(fleet, 10)
    link = car.links[0]
    receive, publish = link.receive, link.publish

    def heard(event):
        frames.extend([unpack(event.frame)] if isinstance(event, mqtt.Received) else [])
        receive(event)

    def said(outgoing):
        frames.extend(unpack(each.frame) for each in outgoing)
        publish(outgoing)

    monkeypatch.setattr(link, "receive", heard)
    monkeypatch.setattr(link, "publish", said)
    run(fleet, 80)
    assert (merged(fleet), frames) == ((1, WHOLE_TURN), [])
    run(fleet, 60)
    kinds = [type(each) for each in frames]
    assert (kinds.count(Begin), kinds.count(Sync), kinds.count(NodeState)) == (1, 0, 2)
    assert merged(fleet) == (2, 1.85 * WHOLE_TURN), "the second is discounted for its lag of 1"
    assert not fleet.cloud.driver.machine.last_sync


def test_the_last_will_tells_of_a_car_that_dies_in_a_turn(make):
    fleet = make()
    car, cell = fleet.vehicles[0], fleet.cloud.driver.cell.downlink
    car.start()
    run(fleet, 90)
    assert cell.nodes[car.name].is_in_quiet_turn
    car.die(WILL_SECONDS)
    run(fleet, WILL_SECONDS + 1)
    assert car.name not in cell.nodes


@pytest.mark.parametrize("is_parked", [False, True])
@pytest.mark.parametrize("seconds", [12, 25, 42, 70, 100])
def test_a_trip_that_ends_within_a_turn_keeps_most_of_its_work(make, seconds, is_parked):
    fleet = make(server_rate=1.0)  # Without momentum.
    car = fleet.vehicles[0]
    car.start()
    run(fleet, seconds)
    trained = car.usage().steps
    car.die(WILL_SECONDS)
    car.dismantle() if is_parked else car.abandon()
    fleet.broker.end_session(car.name)
    run(fleet, 70)
    assert merged(fleet)[0] == 0

    assert trip(fleet, car, 30)[0] == 8
    kept = fleet.cloud.driver.machine.checkpoint.vector.mean() - 8
    whole = min(trained, sqrt(8 * trained))
    assert (0.9 if is_parked else 0.55) * whole < kept < 1.1 * whole


def test_a_turn_goes_on_through_a_tunnel(make):
    fleet = make()
    car = fleet.vehicles[0]
    car.start()
    run(fleet, 20)
    car.links[0].disconnect("a tunnel")
    run(fleet, 20)
    car.connect()
    run(fleet, 200)
    assert (car.usage().steps, merged(fleet)) == (LONG, (1, WHOLE_TURN))


def test_a_turn_without_a_link_is_long_too(make, monkeypatch):
    fleet = make()
    car = fleet.vehicles[0]
    trip(fleet, car, 300)
    with monkeypatch.context() as offline:
        offline.setattr(car, "reachable", list)
        assert trip(fleet, car, 600)[0] == LONG
    trip(fleet, car, 30)
    assert merged(fleet)[0] == 2


def test_a_turn_that_the_fleet_interrupts_by_meeting_is_scaled_too(make):
    fleet = make()
    car = fleet.vehicles[0]
    car.start()
    run(fleet, 80)
    for other in fleet.vehicles[1:]:
        other.start()
    run(fleet, 6)
    assert car.driver.uplink.state.follows
    sample = fleet.cloud.driver.machine.fleet.samples[car.name]
    assert sample.steps > 70
    assert sample.norm == pytest.approx(sqrt(8 * sample.steps * 1000), rel=0.12)


def test_an_owners_rule_stops_a_turn_and_its_work_is_sent_later(make):
    fleet = make()
    car = fleet.vehicles[0]
    car.start()
    run(fleet, 50)
    car.act(lambda: car.driver.permit("the battery is low", fleet.clock.now))
    run(fleet, 2)
    trained = car.usage().steps
    run(fleet, 300)
    assert 8 < car.usage().steps == trained < LONG
    car.act(lambda: car.driver.permit("", fleet.clock.now))
    run(fleet, 10)
    assert merged(fleet) == (1, sqrt(8 * trained))


def test_a_turn_leaves_half_of_the_owners_cpu_budget(make, monkeypatch):
    fleet = make()
    car = fleet.vehicles[0]
    car.start()
    trained = car.driver.trained

    def metered(report, now):
        left = 60 - car.usage().steps - report.steps
        car.driver.circumstances = replace(car.driver.circumstances, processor_seconds_left=left)
        trained(replace(report, cpu_seconds=report.steps), now)

    monkeypatch.setattr(car.driver, "trained", metered)
    run(fleet, 200)
    assert (car.usage().steps, merged(fleet)) == (30, (1, sqrt(8 * 30)))


@pytest.mark.parametrize("claimed", [1, 1 << 30])
def test_a_car_gains_no_weight_by_lying_about_its_steps(make, monkeypatch, claimed):
    def model():
        fleet = make(step_seconds=0.01, is_checked=False)
        for car in fleet.vehicles:
            trip(fleet, car, 20)
        return fleet.cloud.driver.machine.checkpoint.vector

    def lie(**fields):
        return Update(**fields | ({"steps": claimed} if fields["node"] == "vehicle-003" else {}))

    honest = model()
    monkeypatch.setattr(worker, "Update", lie)
    assert np.array_equal(model(), honest)


def test_the_first_trip_of_a_car_with_an_installed_model_is_one_long_turn():
    schedule = {"trips_a_day": 1, "never_together": True}
    cars = {"count": 3, "step_seconds": (1, 1), "latency_seconds": 1, "schedule": schedule}
    plan = parse_scenario({"name": "installed", "days": 1, "installed": True, "vehicles": [cars]})
    result = simulate(plan, 1, is_checked=False, recipe=A_STEP_AN_EXAMPLE)
    assert (result.updates, result.steps) == (3, 3 * LONG)


@pytest.mark.soak
def test_turns_become_short_when_long_ones_no_longer_lower_the_loss(monkeypatch):
    monkeypatch.setattr(algorithm, "window_updates", lambda *_: 9)
    schedule = {"minutes_a_day": 8, "trips_a_day": 8, "never_together": True}
    cars = {"count": 3, "step_seconds": (0.01, 0.01), "schedule": schedule}
    learning = {"task": "tests.support.tasks.exact:ExactTask"}
    plan = {"name": "flat", "vehicles": [cars], "learning": learning}
    with memory_directory() as directory:
        scenario = parse_scenario(plan | {"days": 3})
        SimulatedFleet(scenario, 1, directory, is_checked=False, recipe=A_STEP_AN_EXAMPLE).run()
        history = JobHistory(directory / "cloud")
        rows = [history.row(version) for version in (1, history.newest())]
    assert [row["contributions"][0][4] > 8 for row in rows] == [True, False]
