"""Many turns at once, with the drivers of production in virtual time."""

import pytest

from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from tests.support.simulation.trips import run, trip


@pytest.fixture
def make():
    """Some cars of a fleet of 2,000, by their step times."""

    def fleet(*seconds, **more):
        cars = [
            {"count": 1, "step_seconds": (s, s), "restart_seconds": (1e9, 1e9)} for s in seconds
        ]
        plain = {"name": "crowd", "vehicles": cars, "learning": {"parameters": 20}}
        made = SimulatedFleet(parse_scenario(plain | more), 1, directory)
        for process in (made.cloud, *made.gateways):
            process.start()
        made.cloud.driver.turns.expect(map(str, range(2000)), 0.0)
        run(made, 5)
        return made

    with memory_directory() as directory:
        yield fleet


@pytest.mark.slow
def test_a_slow_turn_is_not_stale_after_seventy_quick_ones(make):
    fleet = make(200.0, *[0.05] * 70)
    for car in fleet.vehicles:
        car.start()
        run(fleet, 2.5)
    run(fleet, 120)
    driver = fleet.cloud.driver
    assert (driver.updates_by_lag.total(), dict(driver.cell.refused)) == (71, {})
    assert driver.machine.checkpoint.version < 15


def test_a_restarted_cloud_knows_the_size_of_a_fleet_that_has_hardly_contributed(make):
    fleet = make(0.2)
    assert trip(fleet, fleet.vehicles[0], 60)[0]
    fleet.cloud.crash()
    run(fleet, 20)
    assert not trip(fleet, fleet.vehicles[0], 60)[0]
    assert fleet.cloud.driver.turns.fleet_size == 2001


def test_a_restarted_gateway_gives_no_second_turn(make):
    fleet = make(0.2, gateways={"count": 1})
    assert trip(fleet, fleet.vehicles[0], 60)[0]
    fleet.gateways[0].crash()
    run(fleet, 30)
    assert not trip(fleet, fleet.vehicles[0], 60)[0]
