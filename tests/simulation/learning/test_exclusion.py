"""Faulty, excluded and departed cars, with the drivers of production in virtual time."""

import numpy as np
import pytest
from safetensors.numpy import load_file

from hetertrain import metrics
from hetertrain_cloud.control.jobs.models import best, kept, model_file, order_rollback
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.learning.metrics import check_metrics, statistics_of
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_core.protocol.messages import Mode, Trained
from hetertrain_edge.driver import GatewayDriver
from hetertrain_lab.sim.learning.trainers import SyntheticLearner
from hetertrain_lab.sim.scenario import Scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from tests.support.simulation.evaluation import NEVER, run
from tests.support.simulation.private_world import World

SIZE = 600


def error_of(vector):
    return float(np.mean((vector - 0.5) ** 2))


class Car(SyntheticLearner):
    """With ``logs_grams``, its error is huge, and grows as the model learns."""

    def __init__(self, index, logs_grams):
        super().__init__(SIZE, index)
        self.index, self.logs_grams = index, logs_grams

    def evaluate(self, _command, vector):
        mse = 300 + 1000 * float(np.mean(vector**2)) if self.logs_grams else error_of(vector)
        return Trained(steps=0, seconds=0, metrics={"mse": mse}, evaluated_examples=40)


@pytest.fixture
def make():
    def fleet(options=None, grams=(), **more):
        plain = {
            "name": "faulty",
            "job": {"evaluation_seconds": 10} | (options or {}),
            "sync": {"evaluate_on_nodes": True},
            "vehicles": [{"count": 4, "step_seconds": (0.3, 0.5), "restart_seconds": NEVER}],
            "learning": {"parameters": SIZE},
        }
        made = SimulatedFleet(Scenario.model_validate(plain | more), 1, directory, is_checked=False)
        made.lesson.learner = lambda index, _life: Car(index, index in grams)
        made.folder = directory / "cloud"
        made.history = JobHistory(made.folder)
        return made

    with memory_directory() as directory:
        yield fleet


def leave_out(fleet, **cars):
    names = {why: frozenset(car.name for car in each) for why, each in cars.items()}
    fleet.cloud.driver.leave_out(Exclusions(**names), fleet.clock.now)


def contributors(fleet, seconds):
    """Run on, and name those whose work goes into versions meanwhile."""
    before = fleet.history.newest()
    run(fleet, seconds)
    return {item[0] for row in fleet.history.after(before) for item in row["contributions"]}


def newest_complete(fleet):
    return next(each for each in fleet.history.newest_evaluations("nodes", 3) if each.is_complete)


@pytest.mark.slow
def test_a_car_that_logs_grams_neither_picks_the_best_version_nor_blocks_the_end(make):
    fleet = make({"stop_when": "mse <= 0.4 for 2"}, grams={3}, outliers="alert")
    run(fleet, 45, *fleet.processes)

    first, top = (load_file(model_file(fleet.folder, v))["x"] for v in (0, best(fleet.folder)))
    assert error_of(top) < error_of(first)
    figure = newest_complete(fleet).summary.figures["mse"]
    assert (figure.dominant, figure.mean > 75) == (fleet.vehicles[3].name, True)
    outcome = fleet.cloud.driver.evaluation.standing.outcome
    assert outcome.endswith(f"without {fleet.vehicles[3].name}, which dominates the mean")


def test_a_sound_car_that_is_learned_late_is_not_left_out_of_the_stop_rule(make):
    late = {3}

    class Late(Car):
        def evaluate(self, command, vector):
            self.logs_grams = self.index in late
            return super().evaluate(command, vector)

    fleet = make({"stop_when": "mse <= 1"})
    fleet.lesson.learner = lambda index, _life: Late(index, False)
    run(fleet, 18, *fleet.processes)
    standing, first = fleet.cloud.driver.evaluation.standing, newest_complete(fleet)
    assert first.version > 0
    assert first.summary.figures["mse"].mean_without <= 1
    assert standing.outcome == ""

    late.clear()
    run(fleet, 12)
    assert standing.outcome == f"the target mse <= 1 was met: mse is {standing.metrics['mse']:g}"


@pytest.mark.parametrize("pacing", ["auto", pytest.param("fixed", marks=pytest.mark.slow)])
@pytest.mark.parametrize("gateways", [0, 1])
@pytest.mark.soak
def test_an_excluded_car_rests_and_counts_nowhere_until_it_is_included(make, gateways, pacing):
    fleet = make(grams={3}, gateways={"count": gateways}, pacing=pacing)
    *sound, faulty = fleet.vehicles
    run(fleet, 15, *fleet.processes)

    leave_out(fleet, excluded=[faulty])
    run(fleet, 3)

    assert contributors(fleet, 25) == {car.name for car in sound}
    assert faulty.driver.uplink.invitation.mode == Mode.REST
    assert fleet.cloud.driver.machine.members.num_active == 3
    record = newest_complete(fleet)
    assert (record.summary.answered, record.needed, record.left_out) == (3, 2, (faulty.name,))
    assert record.summary.metrics["mse"] < 1

    leave_out(fleet, included=[faulty])
    assert faulty.name in contributors(fleet, 20)
    assert newest_complete(fleet).summary.answered == 4


@pytest.mark.parametrize("forward", ["exact", "encoded"])
@pytest.mark.slow
def test_a_gateway_that_knows_no_exclusion_brings_only_the_others_work(make, monkeypatch, forward):
    monkeypatch.setattr(GatewayDriver, "_follow", lambda self, *told: self.turns.follow(*told))
    fleet = make(gateways={"count": 1, "forward": forward})
    *sound, faulty = fleet.vehicles
    run(fleet, 10, *fleet.processes)

    leave_out(fleet, excluded=[faulty])
    run(fleet, 3)

    assert contributors(fleet, 20) == {car.name for car in sound}
    assert "left_out" in fleet.history.refused_by_reason(None, None)


@pytest.mark.slow
def test_cars_that_have_left_hold_up_neither_turns_nor_the_evaluation(make):
    fleet = make(pacing="auto")
    last, *sold = fleet.vehicles
    run(fleet, 15, *fleet.processes)
    for car in sold:
        car.crash()
    run(fleet, 150)
    assert contributors(fleet, 20) == set()
    (waiting,) = fleet.history.newest_evaluations("nodes", 1)
    assert not waiting.is_complete

    leave_out(fleet, departed=sold)

    assert contributors(fleet, 25) == {last.name}
    assert fleet.cloud.driver.turns.fleet_size == 1
    assert newest_complete(fleet).version > waiting.version


@pytest.mark.slow
def test_the_best_version_stands_when_the_whole_fleet_has_left(make):
    fleet = make()
    run(fleet, 35, *fleet.processes)
    top = best(fleet.folder)
    metrics = fleet.history.measured(top)

    leave_out(fleet, departed=fleet.vehicles)
    run(fleet, 30)

    assert (best(fleet.folder), fleet.history.measured(top)) == (top, metrics)


@pytest.mark.slow
def test_after_exclusion_and_rollback_the_figures_are_of_the_sound_cars(make):
    fleet = make(grams={3})
    *sound, faulty = fleet.vehicles
    run(fleet, 12, fleet.cloud, *sound)
    before = max(kept(fleet.folder))
    model_file(fleet.folder, before, is_promoted=True)
    run(fleet, 40, faulty)
    harmed = fleet.history.newest()

    order_rollback(fleet.folder, before)
    fleet.cloud.crash()
    while not fleet.cloud.is_up:
        assert fleet.clock.step(fleet.clock.now + 600)
    leave_out(fleet, excluded=[faulty])

    assert contributors(fleet, 40) == {car.name for car in sound}
    for version in (best(fleet.folder), newest_complete(fleet).version):
        truth = error_of(load_file(model_file(fleet.folder, version))["x"])
        assert fleet.history.measured(version) == {"mse": pytest.approx(truth)}
    assert newest_complete(fleet).version > harmed


@pytest.mark.slow
@pytest.mark.parametrize("has_gateway", [False, True])
def test_no_batch_of_a_private_job_has_a_report_of_an_excluded_car(tmp_path, has_gateway):
    world = World(tmp_path, vehicles=6, reports=4, versions=8).start()
    cell = world.gateway().name if has_gateway else "cloud"
    (faulty,) = world.online(1, cell)
    world.until(lambda: world.cloud.batches and world.cloud.batches.waiting)

    world.cloud.leave_out(Exclusions(excluded=frozenset({faulty.name})), world.now)
    world.online(6, cell)
    world.finish()

    assert world.version == 8
    assert faulty.name not in dict(world.trustee.reports)
    assert has_gateway or faulty.spent == 1


def test_the_best_versions_pooled_figures_are_computed_again_without_an_excluded_car(
    make, monkeypatch
):
    def errors_of(vector, index):
        return np.linspace(0, error_of(vector), 10 + 10 * index) * (1000 if index == 3 else 1)

    def evaluate(self, _command, vector):
        errors = errors_of(vector, self.index)
        rmse, top = metrics.rmse(errors, 0 * errors), metrics.quantile(errors, 0.9)
        found = check_metrics({"rmse": rmse, "top": top})
        sent = {"statistics": statistics_of(found), "evaluated_examples": len(errors)}
        return Trained(steps=0, seconds=0, metrics={n: float(v) for n, v in found.items()}, **sent)

    def truth(num_cars):
        vector = load_file(model_file(fleet.folder, version))["x"]
        errors = np.concatenate([errors_of(vector, index) for index in range(num_cars)])
        return {"rmse": np.mean(errors**2) ** 0.5, "top": np.quantile(errors, 0.9)}

    monkeypatch.setattr(Car, "evaluate", evaluate)
    fleet = make()
    run(fleet, 25, *fleet.processes)
    for car in fleet.vehicles:  # So that no new answer can correct the figures.
        car.crash()
    run(fleet, 2)
    version = best(fleet.folder)
    assert fleet.history.measured(version) == pytest.approx(truth(4))

    leave_out(fleet, excluded=fleet.vehicles[3:])
    run(fleet, 2)

    assert fleet.history.measured(version) == pytest.approx(truth(3))
    summary = fleet.history.evaluations([version])[version].summary
    assert summary.basis("top") == "pooled over 3 nodes, 60 examples"
