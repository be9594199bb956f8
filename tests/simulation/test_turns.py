"""Cars that drive in turns, with the drivers of production in virtual time."""

from dataclasses import replace
from functools import partial

import pytest

from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.messages import Need
from hetertrain_lab.sim.learning.trainers import SimulatedTrainer
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory, simulate
from hetertrain_vehicle.worker.ballot import Ballot
from tests.support.simulation.trips import run, trip

SIZE = 50_000


@pytest.fixture
def make():
    """Four cars, each of which has made one short trip."""

    def fleet(**more):
        cars = {"count": 4, "step_seconds": (0.2, 0.2), "restart_seconds": (1e9, 1e9)}
        plain = {"name": "turns", "vehicles": [cars], "learning": {"parameters": SIZE}}
        made = SimulatedFleet(parse_scenario(plain | more), 1, directory)
        for process in (made.cloud, *made.gateways):
            process.start()
        for car in made.vehicles:
            trip(made, car, 15)
        return made

    with memory_directory() as directory:
        yield fleet


@pytest.mark.slow
def test_a_trip_is_one_turn_and_downloads_only_what_has_changed(make):
    fleet = make()
    for car in fleet.vehicles:
        steps, num_bytes = trip(fleet, car, 1200)
        assert steps == RECIPE.schedule.turn_steps
        assert num_bytes < 4 * SIZE / 2 or car is fleet.vehicles[0], "the first never rested"
    steps, num_bytes = trip(fleet, car, 1200)
    assert steps == 0
    assert num_bytes < 2000


def test_a_decay_resumes_a_resting_car_once_although_its_power_is_cut(make, monkeypatch):
    fleet, orders = make(), []
    car, order = fleet.vehicles[0], SimulatedTrainer.command
    monkeypatch.setattr(
        SimulatedTrainer, "command", lambda *given: (orders.append(given[1]), order(*given))
    )
    assert trip(fleet, car, 60)[0] == RECIPE.schedule.turn_steps
    assert trip(fleet, car, 60)[0] == 0
    assert not any(each.is_resumed for each in orders)
    fleet.cloud.act(lambda: fleet.cloud.driver.cell.on_degradation(7, fleet.clock.now))
    assert trip(fleet, car, 60)[0] == RECIPE.schedule.turn_steps
    assert orders[-1].is_resumed
    car.start()
    assert car.driver.participation.plateau.decayed_at == 7


@pytest.mark.parametrize("gateways", [0, 1])
def test_the_cloud_settles_a_job_by_its_cars_losses_and_remembers_that(make, gateways, monkeypatch):
    on_report = Ballot.on_report
    monkeypatch.setattr(
        Ballot, "on_report", lambda own, said, **kind: on_report(own, replace(said, loss=2), **kind)
    )
    monkeypatch.setattr(algorithm, "window_updates", lambda *_: 8)
    fleet = make(gateways={"count": gateways}, learning={"parameters": 8})
    for car in fleet.vehicles:
        car.start()
    run(fleet, 40)
    assert fleet.cloud.driver.turns.plateau_seconds(fleet.clock.now) > 0
    assert {car.driver.participation.plateau.need for car in fleet.vehicles} == {Need.SETTLED}
    fleet.cloud.crash()
    fleet.cloud.start()
    assert fleet.cloud.driver.turns.is_settled


def test_a_car_without_a_turn_on_a_plateau_remembers_the_verdict_and_its_new_data(make):
    fleet = make(learning={"parameters": 8})
    car, progress = fleet.vehicles[3], fleet.cloud.driver.turns.progress
    progress.num_flat = RECIPE.stopping.patience_windows
    assert trip(fleet, car, 20)[0] == 0
    for stamp in "abc":
        car.start()
        assert car.driver.participation.plateau.is_settled
        run(fleet, 5)
        car.act(
            partial(car.driver.data_changed, car.driver.worker.examples, stamp, fleet.clock.now)
        )
        run(fleet, 15)
        car.crash()
    progress.num_flat = 0
    car.start()
    run(fleet, 20)
    assert car.driver.participation.plateau.arrived >= 3
    assert car.driver.participation.plateau.is_resumed


def test_a_restarted_cloud_remembers_the_parked_cars(make):
    fleet = make()
    fleet.cloud.crash()
    run(fleet, 20)
    assert trip(fleet, fleet.vehicles[0], 120)[0] == RECIPE.schedule.turn_steps


@pytest.mark.slow
def test_a_car_alone_in_its_cell_takes_turns_with_the_whole_fleet(make):
    fleet = make(gateways={"count": 4})
    assert trip(fleet, fleet.vehicles[3], 60)[0] == 0
    assert fleet.vehicles[3].usage().steps == RECIPE.schedule.turn_steps


def test_a_car_without_a_link_takes_one_turn_which_keeps_its_base_version(make, monkeypatch):
    fleet = make()
    car = fleet.vehicles[1]
    base = car.driver.worker.version
    with monkeypatch.context() as offline:
        offline.setattr(car, "reachable", list)
        assert [trip(fleet, car, 1200)[0] for _ in range(2)] == [RECIPE.schedule.turn_steps, 0]
    version = fleet.cloud.driver.machine.checkpoint.version
    trip(fleet, car, 60)
    (made,) = JobHistory(fleet.directory / "cloud").row(version + 1)["contributions"]
    assert (made[0], made[2]) == (car.name, base)


@pytest.mark.soak
def test_cars_that_never_meet_learn_together():
    schedule = {"minutes_a_day": 10, "trips_a_day": 16, "never_together": True}
    learning = {"task": "hetertrain_lab.driving:DrivingTask", "averages": True}
    cars = {"count": 5, "step_seconds": (0.2, 0.2), "schedule": schedule}
    plan = parse_scenario({"name": "turns", "days": 2, "vehicles": [cars], "learning": learning})
    result = simulate(plan, 1, is_checked=False)
    assert result.final(1) > 0.9
    assert result.steps < 80 * result.updates, "short turns suffice, and the cars vote so"
