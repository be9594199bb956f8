"""A fleet whose steps take a second."""

import pytest

from hetertrain_core.storage.vector_file import VectorFile
from hetertrain_lab.sim.deferred_file import DeferredFile
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory, simulate


def scenario(cars=None, **more):
    vehicles = [{"count": 3, "step_seconds": (1, 1)} | (cars or {})]
    return parse_scenario(
        {
            "name": "slow",
            "installed": True,
            "learning": {"parameters": 30_000},
            "seconds": 400,
            "vehicles": vehicles,
        }
        | more
    )


@pytest.mark.slow
@pytest.mark.parametrize("gateways", [0, pytest.param(1, marks=pytest.mark.soak)])
def test_it_sends_a_quarter_of_the_bytes_of_an_update_each_second(gateways):
    cars, more = {"count": 2}, {"seconds": 300, "gateways": {"count": gateways}}
    ours, fixed = (
        simulate(scenario(cars, pace_seconds=pace, **more), 0, is_checked=not pace)
        for pace in (None, 1)
    )
    assert ours.steps >= fixed.steps
    assert ours.bytes_up + ours.bytes_down < (fixed.bytes_up + fixed.bytes_down) / 4


@pytest.mark.slow
def test_a_crash_costs_about_one_step_however_long_the_period():
    with memory_directory() as directory:
        plan = scenario({"crash_seconds": 30, "restart_seconds": (1, 2)}, learning={})
        fleet = SimulatedFleet(plan, 0, directory)
        result = fleet.run()
    workers = [vehicle.driver.worker for vehicle in fleet.vehicles]
    lost = fleet.ledger.steps_unsent.total() - sum(each.work.steps for each in workers)

    assert workers[0].policy.pace_seconds > 8
    assert result.crashes > 20
    assert lost <= result.crashes


def test_drafts_that_are_written_only_at_a_restart_give_the_same_model(monkeypatch):
    troubles = {"crash_seconds": 10, "restart_seconds": (1, 2), "disk_loss": 0.3}
    plan = scenario({"count": 2} | troubles, seconds=60, learning={})

    deferred = simulate(plan, 1, is_checked=False).model_digest
    monkeypatch.setattr(DeferredFile, "flush", lambda _: None)
    lost = simulate(plan, 1, is_checked=False).model_digest
    monkeypatch.setattr(DeferredFile, "save", VectorFile.save)
    at_once = simulate(plan, 1, is_checked=False).model_digest

    assert deferred == at_once != lost
