"""What gateways send and fetch while their vehicles rest or are away, in virtual time."""

from collections import Counter
from dataclasses import replace

import pytest

from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.aggregation.pacing.turns import QUIET_SECONDS
from hetertrain_core.learning.recipe import DAY, HOUR, RECIPE
from hetertrain_core.protocol.exchanges.reports import AggregatorStatus
from hetertrain_core.protocol.frames import unpack
from hetertrain_core.protocol.messages import NodeState
from hetertrain_edge.updates import following
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from tests.support.simulation.trips import run, trip

TURN = RECIPE.schedule.turn_steps
HOURLY = RECIPE.vary(schedule={"turn_interval_seconds": HOUR})


@pytest.fixture
def make():
    """Four cars in cells of their own. Each has made a trip, and is due for another turn."""

    def fleet(**more):
        cars = {"count": 4, "step_seconds": (0.2, 0.2), "restart_seconds": (1e9, 1e9)}
        plain = {"name": "idle", "vehicles": [cars], "gateways": {"count": 4}}
        made = SimulatedFleet(parse_scenario(plain | more), 1, directory, recipe=HOURLY)
        for process in (made.cloud, *made.gateways):
            process.start()
        for car in made.vehicles:
            trip(made, car, 15)
        run(made, HOUR)
        return made

    with memory_directory() as directory:
        yield fleet


def newest(fleet):
    return fleet.cloud.driver.machine.checkpoint.version


def held(gateway):
    return gateway.driver.uplink.model.version


def others_work(fleet):
    for car in fleet.vehicles[1:]:
        assert trip(fleet, car, 30)[0] == TURN


def base_of(fleet, version):
    (made,) = JobHistory(fleet.directory / "cloud").row(version)["contributions"]
    return made[2]


def listen(gateway, monkeypatch):
    """Return a count of the kinds of messages that a gateway sends to the cloud from now on."""
    said, north = Counter(), gateway.links[0]
    publish = north.publish

    def note(outgoing):
        said.update(type(unpack(each.frame)) for each in outgoing)
        publish(outgoing)

    monkeypatch.setattr(north, "publish", note)
    return said


def test_an_idle_gateway_sends_and_wakes_rarely_and_still_counts_as_online(make, monkeypatch):
    fleet, ticks = make(), []
    gateway, driver = fleet.gateways[0], fleet.gateways[0].driver
    said, tick = listen(gateway, monkeypatch), driver.tick
    monkeypatch.setattr(driver, "tick", lambda now: (ticks.append(now), tick(now)))
    run(fleet, 10 * QUIET_SECONDS)
    assert said[NodeState] == 10
    assert said[AggregatorStatus] in (2, 3)
    assert len(ticks) < 50
    assert gateway.name in fleet.cloud.driver.cell.downlink.nodes


def test_the_cloud_hears_of_a_car_at_once_and_of_a_dead_link_within_minutes(make):
    fleet = make()
    fleet.vehicles[0].start()
    run(fleet, 8)
    assert fleet.cloud.driver.turns.present.able == 1
    fleet.gateways[1].lose_uplink(HOUR)
    run(fleet, 190)
    assert fleet.gateways[1].name not in fleet.cloud.driver.cell.downlink.nodes


@pytest.mark.slow
def test_a_gateway_skips_versions_and_its_next_turn_begins_on_the_newest(make):
    fleet = make()
    gateway, before = fleet.gateways[0], newest(fleet)
    others_work(fleet)
    assert held(gateway) == before < newest(fleet)
    expected = newest(fleet)
    assert trip(fleet, fleet.vehicles[0], 30)[0] == TURN
    assert base_of(fleet, expected + 1) == expected
    assert not gateway.driver.uplink.state.follows


@pytest.mark.slow
def test_a_turn_begins_on_the_held_version_if_the_aggregator_does_not_answer(make):
    fleet = make(cloud={"restart_seconds": (1e9, 1e9)})
    fleet.cloud.crash()
    assert trip(fleet, fleet.vehicles[0], following.ANSWER_SECONDS + 15)[0] == TURN


def test_a_car_that_moves_in_delivers_work_on_a_version_that_the_gateway_has_skipped(make):
    fleet = make()
    car, gateway = fleet.vehicles[1], fleet.gateways[0]
    trip(fleet, fleet.vehicles[2], 30)
    base = newest(fleet)
    fleet.gateways[1].driver.drain(True, fleet.clock.now)
    car.start()
    run(fleet, 20)
    assert car.driver.uplink.offered_bytes
    assert held(gateway) < base == newest(fleet)
    car.act(lambda: car.driver.move(gateway.name, fleet.clock.now))
    run(fleet, 10)
    assert not gateway.driver.cell.refused
    assert base_of(fleet, base + 1) == base


@pytest.mark.slow
def test_a_resting_car_does_not_make_its_gateway_follow(make):
    fleet = make()
    car, gateway = fleet.vehicles[0], fleet.gateways[0]
    car.start()
    run(fleet, 90)
    before = held(gateway)
    assert trip(fleet, fleet.vehicles[1], 30)[0] == TURN
    assert car.driver.participation.is_idle
    assert held(gateway) == before < newest(fleet)


def test_other_terms_reach_a_gateway_that_does_not_follow(make):
    fleet = make()
    cell, gateway = fleet.cloud.driver.cell, fleet.gateways[0]
    model = cell.downlink.broadcaster.model
    config = replace(model.config, run_id=f"{model.config.run_id}0")
    fleet.cloud.act(lambda: cell.announce(replace(model, config=config), fleet.clock.now))
    run(fleet, 20)
    assert gateway.driver.uplink.model.config.run_id == config.run_id


@pytest.mark.slow
def test_after_an_outage_a_gateway_has_its_own_work_and_what_others_bring_within_the_hour(make):
    fleet = make()
    gateway, before = fleet.gateways[0], newest(fleet)
    back_at = fleet.clock.now + 5 * HOUR
    gateway.lose_uplink(5 * HOUR)
    assert trip(fleet, fleet.vehicles[0], 30)[0] == TURN
    run(fleet, back_at + 0.8 * HOUR - fleet.clock.now)
    assert held(gateway) == newest(fleet) == before + 1
    others_work(fleet)
    assert held(gateway) == newest(fleet) == before + 4


@pytest.mark.slow
def test_a_gateway_is_an_hour_behind_at_most_and_a_day_without_vehicles(make):
    fleet = make()
    gateway = fleet.gateways[0]
    others_work(fleet)
    run(fleet, HOUR)
    assert held(gateway) == newest(fleet)
    run(fleet, DAY)
    others_work(fleet)
    run(fleet, 2 * HOUR)
    assert held(gateway) < newest(fleet)
    run(fleet, DAY - 2 * HOUR)
    assert held(gateway) == newest(fleet)


@pytest.mark.slow
def test_cars_that_come_and_go_in_a_small_fleet_bring_other_gateways_few_invitations(make):
    fleet = make()
    turns, uplink = fleet.cloud.driver.turns, fleet.gateways[0].driver.uplink
    turns.expect((f"parked-{index}" for index in range(20)), fleet.clock.now)
    trip(fleet, fleet.vehicles[1], 30)
    before = uplink.invitation
    for _ in range(4):
        trip(fleet, fleet.vehicles[1], 10)
    assert uplink.invitation.number <= before.number + 1
    for car in fleet.vehicles[1:]:
        car.start()
    run(fleet, 700)
    assert uplink.invitation.able == 3
