"""Nodes that differ, with the drivers of production in virtual time."""

from math import nan

import pytest

from hetertrain_bench.learning import faults, faults_run
from hetertrain_bench.learning.faults_run import CLEAN, LATE_BUS, Case, Outcome, run_one
from hetertrain_cloud.control.jobs.models import kept, order_rollback
from hetertrain_core.evaluation.outliers import AGREEMENT
from hetertrain_lab.sim.processes import CloudProcess
from hetertrain_lab.sim.simulator import memory_directory
from tests.support.simulation.outlier_fleet import FAULTY, OutlierFleet

STUCK = {"mse": 30.0, AGREEMENT: 0.0}


@pytest.fixture
def directory():
    with memory_directory() as made:
        yield made


def contributors(fleet, seconds):
    """Run, and name the nodes whose updates have had weight meanwhile."""
    since = fleet.history.newest()
    fleet.run_for(seconds)
    rows = fleet.history.after(since)
    return {item[0] for row in rows for item in row["contributions"] if item[-1]}


@pytest.mark.parametrize("gateways", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_a_suspended_car_is_left_out_through_a_restart_until_it_is_repaired(directory, gateways):
    fleet = OutlierFleet(directory, gateways={"count": gateways})
    fleet.begin()
    fleet.run_for(25)
    fleet.harm(STUCK, factor=1.5)
    fleet.run_for(30)
    sound = fleet.suspects[FAULTY].sound_version
    fleet.cloud.crash()

    assert contributors(fleet, 45) == {each.name for each in fleet.vehicles} - {FAULTY}
    record = next(r for r in fleet.history.newest_evaluations("nodes", 2) if r.is_complete)
    assert record.summary.figures["mse"].most < STUCK["mse"]
    assert sound > 0
    assert not fleet.rollbacks  # It has done little harm.
    assert sound in kept(fleet.cloud.directory)

    fleet.fault = None
    fleet.run_for(100)
    assert not fleet.suspects
    assert FAULTY in contributors(fleet, 10)


def harmed_fleet(directory, **more):
    fleet = OutlierFleet(directory, **more)
    fleet.begin()
    fleet.run_for(15)
    fleet.harm()
    return fleet


@pytest.mark.parametrize("gateways", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_a_suspension_undoes_harm_once_and_the_sound_cars_train_on(directory, gateways):
    fleet = harmed_fleet(directory, is_checked=True, gateways={"count": gateways})
    while not fleet.rollbacks and fleet.clock.now < 60:
        fleet.run_for(2)

    ((made, to),) = fleet.rollbacks.items()
    files = fleet.cloud.driver.versions.files
    assert 0 < to <= fleet.harmed_after
    assert files.best == to
    assert fleet.history.row(made)["digest"] == files.read(to).digest()
    assert contributors(fleet, 10) == {each.name for each in fleet.vehicles} - {FAULTY}

    fleet.fault = None
    fleet.run_for(35)
    assert not fleet.suspects
    assert files.best > made
    fleet.harm()
    fleet.run_for(90)
    assert fleet.suspects[FAULTY].is_suspended
    assert list(fleet.rollbacks) == [made]


@pytest.mark.slow
@pytest.mark.parametrize("is_superseded", [False, True])
def test_an_ordered_rollback_survives_a_crash_unless_an_operator_orders_another(
    directory, monkeypatch, is_superseded
):
    monkeypatch.setattr(CloudProcess, "_roll_back", CloudProcess.crash)
    fleet = harmed_fleet(directory)
    while fleet.cloud.is_up and fleet.clock.step(60):
        pass
    assert not fleet.rollbacks
    if is_superseded:
        order_rollback(fleet.cloud.directory, 0)
    fleet.run_for(40)

    ((made, to),) = fleet.rollbacks.items()
    (noted,) = fleet.cloud.driver.evaluation.on_nodes.rollbacks
    assert (to, noted.version) == ((0, None) if is_superseded else (noted.to, made))


@pytest.mark.parametrize(("outliers", "factor"), [("suspend", 1), ("alert", 3)])
def test_a_car_is_only_named_if_it_is_harmless_or_the_job_asks_so(directory, outliers, factor):
    fleet = OutlierFleet(directory, outliers=outliers)
    fleet.fault, fleet.harmed_after, fleet.harm_factor = STUCK, 2, factor
    fleet.begin()
    fleet.run_for(30)

    assert [node for node, each in fleet.suspects.items() if each.is_named] == [FAULTY]
    assert FAULTY in contributors(fleet, 10)
    assert list(fleet.history.metrics(1)[0]["metrics"]) == ["mse"]
    assert list(fleet.vehicles[0].driver.uplink.state.metrics) == ["mse"]


def test_an_agent_without_an_agreement_is_named_by_its_results_and_trains_on(directory):
    fleet = OutlierFleet(directory, outliers="suspend")
    fleet.fault = {"mse": 600.0}
    fleet.begin()
    fleet.run_for(30)

    suspect = fleet.suspects[FAULTY]
    assert (suspect.is_named, suspect.is_suspended) == (True, False)


def test_a_job_that_ignores_outliers_asks_for_no_agreement_and_names_nobody(directory):
    fleet = OutlierFleet(directory, outliers="ignore")
    fleet.fault = STUCK
    fleet.begin()
    fleet.run_for(30)

    assert not fleet.suspects
    assert not fleet.vehicles[0].driver.uplink.evaluation.description.asks_agreement


@pytest.mark.soak
@pytest.mark.parametrize("days", [5.0, pytest.param(faults_run.DAYS[10], marks=pytest.mark.soak)])
def test_cars_in_turns_with_a_stuck_sensor_are_suspended_and_the_job_learns(monkeypatch, days):
    monkeypatch.setitem(faults_run.DAYS, 10, days)
    case = Case(False, 10, "stuck")
    assert not list(faults.failures(faults.row(case, [run_one(case, 1)])))


def test_the_benchmark_lists_each_miss_and_takes_no_missing_figure_for_good():
    def missed(fault, outcome):
        found = faults.failures(faults.row(Case(False, 10, fault), [outcome]))
        return {each["figure"] for each in found}

    faulty = frozenset({"a"})
    assert missed("stuck", Outcome(faulty, 0.96, {"a": 60.0})) == set()
    late = Outcome(faulty, nan, {"a": 4 * 86_400.0}, kept_untrained=True)
    assert missed("stuck", late) == {"worst_r2", "named_share", "untrained_best"}
    assert missed(LATE_BUS, Outcome(frozenset(), suspended={"b"})) == set()
    assert missed(CLEAN, Outcome(frozenset(), suspended={"b"})) == {"sound_suspended"}
