"""A job's ``megabytes_per_month`` bounds the bytes on simulated links, through power cuts."""

import pytest

from hetertrain_core.base.reasons import Code
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from tests.support.simulation.trips import run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("megabytes", "more"), [(1, {}), (1, {"gateways": {"count": 1}})], ids=["cloud", "gateway"]
)
def test_cars_that_charge_together_spend_one_share_and_a_restart_gives_no_more(megabytes, more):
    cars = {"count": 2, "step_seconds": (0.2, 0.2), "restart_seconds": (1e9, 1e9)}
    plain = {"name": "depot", "vehicles": [cars], "learning": {"parameters": 2000}} | more
    scenario = parse_scenario(
        plain | {"job": {"megabytes_per_month": megabytes, "evaluate_on_nodes": True}}
    )
    with memory_directory() as directory:
        fleet = SimulatedFleet(scenario, 1, directory)
        servers, car = (fleet.cloud, *fleet.gateways), fleet.vehicles[0]
        for process in (*servers, *fleet.vehicles):
            process.start()
        run(fleet, 120)
        used = car.usage()
        assert 1 < (used.bytes_up + used.bytes_down) / (megabytes * 1e6 / 33) < 2

        for process in (*servers, car):
            process.crash()
        run(fleet, 70)
        car.start()
        run(fleet, 60)
        assert car.usage().steps == used.steps
        assert fleet.gateways or not fleet.cloud.driver.cell.evaluation.may_ask(car.name, True)
        assert "megabytes_per_month" in car.driver.uplink.state.waiting_for
        assert fleet.cloud.driver.status(fleet.clock.now, {}).waiting_code == "budget"


@pytest.mark.slow
def test_evaluation_leaves_half_of_a_tight_budget_to_training():
    cars = {"count": 2, "step_seconds": (0.2, 0.2), "restart_seconds": (1e9, 1e9)}
    job = {"megabytes_per_month": 24, "evaluate_on_nodes": True, "evaluation_seconds": 1}
    plain = {"name": "depot", "vehicles": [cars], "learning": {"parameters": 5000}, "job": job}
    with memory_directory() as directory:
        fleet = SimulatedFleet(parse_scenario(plain), 1, directory)
        for process in (fleet.cloud, *fleet.vehicles):
            process.start()
        run(fleet, 400)
        said = fleet.vehicles[0].driver.uplink.state
        assert fleet.cloud.driver.turns.spending.num_held
        assert said.spent_evaluating / said.spent[1] == pytest.approx(0.5, abs=0.07)


def roaming_fleet(directory, roam_seconds):
    cars = {"count": 1, "step_seconds": (0.2, 0.2), "restart_seconds": (1e9, 1e9)}
    plain = {"name": "road", "vehicles": [cars | {"roam_seconds": roam_seconds}]}
    plain |= {"gateways": {"count": 2}, "learning": {"parameters": 6000}}
    fleet = SimulatedFleet(
        parse_scenario(plain | {"job": {"megabytes_per_month": 1}}), 1, directory
    )
    for process in (fleet.cloud, *fleet.gateways, *fleet.vehicles):
        process.start()
    return fleet, fleet.vehicles[0]


@pytest.mark.slow
def test_an_idle_car_does_not_spend_the_next_days_share_on_changes_of_cell():
    with memory_directory() as directory:
        fleet, car = roaming_fleet(directory, roam_seconds=15)
        run(fleet, 60)
        car.begin_troubles()
        before = car.usage()
        run(fleet, 400)
        after = car.usage()
        assert after.steps == before.steps > 0
        assert after.bytes_up + after.bytes_down - before.bytes_up - before.bytes_down < 10_000
        assert Code.OVERHEAD not in car.driver.uplink.state.reasons
        assert car.driver.may_move(fleet.clock.now + 3600)


@pytest.mark.slow
def test_a_car_says_so_if_its_share_went_to_something_else_than_training():
    with memory_directory() as directory:
        fleet, car = roaming_fleet(directory, roam_seconds=None)
        for turn in range(30):
            run(fleet, 5)
            car.act(lambda turn=turn: car.driver.move(f"edge-{turn % 2}", fleet.clock.now))
        run(fleet, 20)
        assert Code.OVERHEAD in car.driver.uplink.state.reasons
        assert "mostly for heartbeats, changes of cell" in car.driver.uplink.state.waiting_for
