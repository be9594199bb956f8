"""Evaluation behind a gateway whose vehicles and uplink are never there together."""

import numpy as np
import pytest

from hetertrain import metrics
from hetertrain_cloud.control.jobs.models import best, model_file
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.learning.metrics import check_metrics, statistics_of
from hetertrain_core.learning.recipe import HOUR
from hetertrain_core.protocol.messages import Trained
from hetertrain_lab.sim.learning.trainers import SyntheticLearner
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from tests.support.simulation.evaluation import NEVER
from tests.support.simulation.trips import run, trip

SIZE, NUM_CARS = 600, 4


class Car(SyntheticLearner):
    def evaluate(self, _command, vector):
        found = check_metrics({"rmse": metrics.rmse(np.asarray(vector), np.full(SIZE, 0.5))})
        sent = {"statistics": statistics_of(found), "evaluated_examples": SIZE}
        return Trained(steps=0, seconds=0, metrics={"rmse": float(found["rmse"])}, **sent)


@pytest.fixture
def fleet():
    plain = {
        "name": "depot",
        "sync": {"evaluate_on_nodes": True},
        "vehicles": [{"count": NUM_CARS, "step_seconds": (0.2, 0.2), "restart_seconds": NEVER}],
        "gateways": {"count": 1, "restart_seconds": (1, 1)},
        "learning": {"parameters": SIZE},
    }
    with memory_directory() as directory:
        made = SimulatedFleet(parse_scenario(plain), 1, directory, is_checked=False)
        made.lesson.learner = lambda index, _life: Car(SIZE, index)
        made.folder = directory / "cloud"
        for process in (made.cloud, *made.gateways):
            process.start()
        run(made, HOUR)
        yield made


def offline_day(fleet, before=lambda _gateway: None, after=lambda _gateway: None):
    (gateway,) = fleet.gateways
    gateway.lose_uplink(23 * HOUR)
    run(fleet, HOUR)
    before(gateway)
    run(fleet, HOUR)
    for car in fleet.vehicles:
        trip(fleet, car, 30)
    after(gateway)
    run(fleet, 22 * HOUR - NUM_CARS * 100)


def kill(gateway):
    gateway.crash()


@pytest.mark.parametrize("when", [pytest.param("before", marks=pytest.mark.slow), "after"])
def test_each_offline_day_answers_a_round_although_the_gateway_is_killed(fleet, when):
    history, folder = JobHistory(fleet.folder), fleet.gateways[0].directory / "evaluation"
    offline_day(fleet)  # The first round opens with the job's first work.

    offline_day(fleet, **{when: kill})
    assert len(history.results(0)) == NUM_CARS
    offline_day(fleet, **{when: kill})

    assert best(fleet.folder) > 0
    results = history.results(best(fleet.folder))
    assert [set(statistics_of(each.metrics)) for each in results] == [{"rmse"}] * NUM_CARS
    plan = fleet.gateways[0].driver.cell.evaluation.plan
    offered = {plan.description, *(each.blob for each in plan.candidates)}
    assert {path.stem for path in folder.glob("*.blob")} == offered


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["round", "*.blob"])
def test_a_damaged_file_costs_only_that_days_answers(fleet, pattern):
    def damage(gateway):
        for path in (gateway.directory / "evaluation").glob(pattern):
            path.write_bytes(path.read_bytes()[:-5])
        kill(gateway)

    history = JobHistory(fleet.folder)
    offline_day(fleet)

    offline_day(fleet, before=damage)
    assert (history.results(0), history.newest()) == ([], 2)
    offline_day(fleet, before=kill)

    assert len(history.results(0)) == NUM_CARS


def test_a_depots_first_day_can_be_released_at_once(fleet):
    offline_day(fleet)
    assert model_file(fleet.folder, 1).exists()
