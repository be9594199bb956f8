"""A simulated fleet follows the recipe that it is given, in all of its processes."""

from __future__ import annotations

import pytest

from hetertrain_core.learning.recipe import RECIPE
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, simulate

FLEET = {
    "name": "recipes",
    "seconds": 20,
    "vehicles": [{"count": 3, "step_seconds": (0.1, 0.5)}],
    "learning": {"parameters": 200},
}
VARIED = RECIPE.vary(
    schedule={"turn_steps": 3},
    weighing={"lag_exponent": 1.0, "norm_limit_medians": 1.1, "examples_cap_medians": 2},
    server_step={"decay": 0.2},
)


@pytest.mark.slow
def test_another_recipe_reaches_every_machine_and_outlives_crashes(tmp_path):
    troubles = {"crash_seconds": 10, "restart_seconds": (0.5, 1)}
    scenario = parse_scenario(FLEET | {"cloud": troubles, "gateways": {"count": 1} | troubles})
    fleet = SimulatedFleet(scenario, 1, tmp_path, recipe=VARIED)

    result = fleet.run()  # The ledger repeats each version with the same recipe.

    assert min(result.versions, result.crashes) > 0
    assert {car.driver.worker.recipe for car in fleet.vehicles} == {VARIED}
    for driver in (each.driver for each in (fleet.cloud, *fleet.gateways)):
        parts = driver.machine, driver.turns, driver.cell.downlink.broadcaster
        assert [each.recipe for each in parts] == [VARIED] * 3
        assert (driver.turns.steps, driver.machine.weights.lag_exponent) == (3, 1.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [{"weighing": {"norm_limit_medians": 0.5}}, {"compression": {"version_tolerance_max": 0.01}}],
)
def test_another_recipe_gives_another_model(change):
    scenario = parse_scenario(FLEET | {"seconds": 8, "learning": {"parameters": 50_000}})

    usual, varied = (
        simulate(scenario, 1, is_checked=False, recipe=each)
        for each in (RECIPE, RECIPE.vary(**change))
    )

    assert usual.model_digest != varied.model_digest
