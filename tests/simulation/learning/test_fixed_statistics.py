"""Fleets with BatchNorm in virtual time. The ledger repeats each version from its updates."""

import re
import sqlite3
import tomllib
from contextlib import closing
from functools import partial

import pytest
import torch
from torch import nn

from hetertrain_cloud.aggregator.kept_off import KEPT_OFF_NOTE
from hetertrain_cloud.control.alerts import jobs as job_alerts
from hetertrain_cloud.control.jobs.models import order_rollback
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.learning.batch_norm.layers import is_fixed, layers_of
from hetertrain_core.protocol.exclusions import Exclusions
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from tests.support.simulation.trips import run
from tests.support.tasks.faulty import faulty_sensors
from tests.support.tasks.ordinary_models import Loads

pytestmark = pytest.mark.slow
RESTARTS = {"restart_seconds": (1, 1)}


class Constant(Loads):
    """BatchNorm scales raw inputs, of which one is constant in each car."""

    spread, scale, offset = 0.0, 300.0, 5.0

    def model(self, node):
        return nn.Sequential(self.norm(4), *super().model(node))


class Tiny(Constant):
    """The running variances are still far too large when the fleet's replace them."""

    scale, norm = 0.02, staticmethod(partial(nn.BatchNorm1d, momentum=0.01))


class Wide(Loads):
    def model(self, _node):
        layers = nn.Linear(4, 1024), nn.BatchNorm1d(1024, momentum=0.001), nn.Linear(1024, 1)
        return nn.Sequential(*layers)


class Sgd(Loads):
    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)


@pytest.fixture
def make():
    def fleet(task="Loads", seconds=18, cars=4, unlike_from=0, **more):
        labels = {"unlike_from": str(unlike_from)}
        plain = {
            "name": "loads",
            "pacing": "fixed",
            "cloud": RESTARTS,
            "vehicles": [{"count": cars, "step_seconds": (0.1, 0.1)}],
            "learning": {"task": f"{__name__}:{task}", "labels": labels, "averages": True},
        }
        (own := directory / str(len(list(directory.iterdir())))).mkdir()
        made = SimulatedFleet(parse_scenario(plain | more), 1, own)
        for process in (made.cloud, *made.gateways, *made.vehicles[:4]):
            process.start()
        run(made, seconds)
        return made

    with memory_directory() as directory:
        yield fleet


def newest(fleet):
    return fleet.cloud.driver.machine.checkpoint


def error(fleet):
    return fleet.lesson.measure(fleet._newest)["error"]


def held(fleet):
    """Return whether the cloud, its status and all cars have fixed statistics; they must agree."""
    cars = (car.trainer.learner.batch_norms.are_fixed for car in fleet.vehicles if car.is_up)
    is_said = fleet.cloud.driver.batch_norm.fixed_at is not None
    [found] = {is_fixed(newest(fleet).integers), is_said, *cars}
    return found


def restart(fleet, seconds=13, **options):
    fleet.cloud.crash()
    fleet.options = fleet.options.model_copy(update=options)
    run(fleet, seconds)


def alerts(fleet):
    return list(job_alerts.misfit_alerts("loads", JobHistory(fleet.cloud.directory)))


def run_until(fleet, condition, seconds_max=60):
    give_up_at = fleet.clock.now + seconds_max
    while not condition():
        assert fleet.clock.now < give_up_at
        run(fleet, 0.5)


@pytest.mark.soak
@pytest.mark.parametrize("task", ["Loads", "Constant", "Tiny", "Sgd"])
def test_unlike_cars_learn_what_distinguishes_them(make, task):
    fleet, off = make(task, 30), make(task, 30, job={"fix_batch_norm": "off"})
    assert (held(fleet), held(off)) == (True, False)
    assert error(fleet) < min(0.16, 0.7 * error(off))
    assert not fleet.cloud.driver.cell.refused
    assert fleet.cloud.driver.machine.batch_norm.fit.num_nodes
    assert not alerts(fleet)


@pytest.mark.soak
def test_equal_cars_keep_batch_statistics_until_unlike_ones_join(make):
    fleet = make(cars=8, unlike_from=4, seconds=25)
    assert not held(fleet)
    for car in fleet.vehicles[4:]:
        car.start()
    run(fleet, 12)
    assert held(fleet)


@pytest.mark.soak
@pytest.mark.parametrize("form", ["exact", "encoded", "bundle"])
def test_reports_and_the_decision_pass_a_gateway(make, form):
    assert held(make(gateways={"count": 1, "forward": form}))


def test_the_fixed_statistics_arrive_with_their_mark_beyond_a_versions_usual_budget(make):
    fleet = make("Wide", 1)
    worker, spans = fleet.vehicles[0].driver.worker, fleet.layout.buffers() > 0
    while not is_fixed(worker.work.integers) and fleet.clock.now < 60:
        run(fleet, 0.2)
    assert is_fixed(worker.work.integers)
    assert worker.local.vector[:][spans] == pytest.approx(newest(fleet).vector[spans], abs=0.01)


def test_a_restart_replays_the_decision_and_a_rollback_has_that_of_its_version(make):
    fleet = make(seconds=0)
    while fleet.cloud.driver.batch_norm.fixed_at is None and fleet.clock.now < 60:
        run(fleet, 0.5)
    run(fleet, 0.5)
    status, run_id = fleet.cloud.driver.batch_norm, fleet.cloud.driver.machine.gate.run_id
    assert fleet.cloud.driver._saved_version < status.fixed_at

    restart(fleet)
    assert held(fleet)
    assert (fleet.cloud.driver.batch_norm, fleet.cloud.driver.newest[0]) == (status, run_id)

    order_rollback(fleet.cloud.directory, 0)
    restart(fleet, 5)
    assert not held(fleet)


def test_turning_both_rules_off_takes_effect_in_a_running_job(make):
    restart(fleet := make(), fix_batch_norm="off", shared_moment="off")

    assert not held(fleet)
    for car in fleet.vehicles:
        trainer = car.trainer.learner
        assert (trainer.batch_norms.report, trainer.moment._gain) == (b"", 0)
        assert car.driver.uplink.moments.summary == b""


@pytest.mark.soak
def test_a_job_from_an_earlier_release_stays_as_it_is_until_it_is_told_otherwise(make):
    (fleet := make(seconds=4)).cloud.crash()
    with closing(sqlite3.connect(next(fleet.cloud.directory.glob("*.db")))) as store, store:
        assert store.execute("DELETE FROM notes WHERE name = ?", [KEPT_OFF_NOTE.name]).rowcount
    run(fleet, 18)
    assert not held(fleet)
    assert "began before 0.8.0" in fleet.cloud.driver.batch_norm.text

    restart(fleet, 35, fix_batch_norm="on")
    assert held(fleet)


def test_a_baseline_policy_neither_reports_nor_fixes(make):
    fleet = make(policy="fedavg")
    assert fleet.cloud.driver.batch_norm is None
    assert not is_fixed(newest(fleet).integers)
    assert not any(car.trainer.learner.batch_norms.report for car in fleet.vehicles)


def with_faults(make, task, cars, faulty, fault, *, mode="auto", started=None):
    """Start a fleet whose first cars read an input with a ``fault``: a gain and a bias."""
    labels = {"faulty": str(faulty), "gain": str(fault[0]), "bias": str(fault[1])}
    learning = {"task": f"{faulty_sensors.__name__}:{task}", "labels": labels, "averages": True}
    # Evaluation carries the job's description, which tells simulated cars of a changed option.
    job = {"fix_batch_norm": mode, "evaluate_on_nodes": True}
    fleet = make(seconds=0, cars=cars, learning=learning, job=job)
    for car in fleet.vehicles[4:started]:
        car.start()
    return fleet


def widest_variance(fleet):
    return newest(fleet).vector[layers_of(fleet.layout.places)[0].variance].max()


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("task", "faulty", "cars", "fault", "mode"),
    [
        ("Sensors", 2, 10, (0, 1000), "auto"),
        ("Sensors", 1, 4, (30, 0), "on"),
        soak("Sensors", 2, 12, (0, 4e9), "auto"),
        soak("Sensors", 1, 3, (1000, 0), "on"),
        soak("Mixed", 2, 10, (0, 1000), "auto"),
        soak("Mixed", 2, 10, (30, 0), "on"),
    ],
)
def test_a_faulty_minority_does_not_set_the_statistics(make, task, faulty, cars, fault, mode):
    run(fleet := with_faults(make, task, cars, faulty, fault, mode=mode), 25)
    assert held(fleet)
    assert widest_variance(fleet) < 2
    assert error(fleet) < 0.4  # An untrained model has 1.
    assert not alerts(fleet)


@pytest.mark.soak
@pytest.mark.parametrize("is_expected", [True, False])
def test_faulty_cars_that_train_first_wait_for_the_fleet_or_cause_an_alert(make, is_expected):
    fleet = with_faults(make, "Sensors", 10, 3, (0, 1000), mode="on", started=4)
    if is_expected:
        fleet.cloud.driver.turns.expect([car.name for car in fleet.vehicles], fleet.clock.now)
    run(fleet, 12)
    for car in fleet.vehicles[4:]:
        car.start()
    run(fleet, 8)
    assert held(fleet)
    assert (widest_variance(fleet) < 2, not alerts(fleet)) == (is_expected, is_expected)


def follow(alert, fleet, faulty):
    """Take the steps of an alert's advice, in the order in which it names them."""
    file, steps = "", re.findall("`(.+?)`", alert.advice)
    excluded = Exclusions(excluded=frozenset(car.name for car in fleet.vehicles[:faulty]))
    for step in steps:
        if step == "hetertrain job change loads FILE":
            restart(fleet, 1.5, **tomllib.loads(file))
            fleet.cloud.driver.leave_out(excluded, fleet.clock.now)
        elif step == "hetertrain job exclude loads NODE":
            fleet.cloud.driver.leave_out(excluded, fleet.clock.now)
        elif step == "hetertrain job status loads":
            run_until(fleet, lambda: "not fixed" in fleet.cloud.driver.batch_norm.text)
        else:
            file = step


@pytest.mark.soak
@pytest.mark.parametrize(
    ("task", "excluded"), [("Inherited", 1), soak("Inherited", 0), soak("InheritedMixed", 1)]
)
def test_a_poisoned_job_recovers_by_the_steps_of_its_alert(make, task, excluded):
    run(fleet := with_faults(make, task, 5, 1, (0, 1000)), 15)
    assert error(fleet) > 0.8
    [alert] = alerts(fleet)
    restart(fleet, 1.5)
    assert len(alerts(fleet)) == 1

    follow(alert, fleet, excluded)
    run(fleet, 30)

    assert fleet.cloud.driver.batch_norm.fixed_at > 0
    assert error(fleet) < 0.2
    assert not alerts(fleet)

    order_rollback(fleet.cloud.directory, 0)
    restart(fleet, 1.5)
    run_until(fleet, lambda: alerts(fleet))
