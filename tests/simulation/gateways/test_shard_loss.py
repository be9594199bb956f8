"""A cell that is lost with a backlog while its vehicles move to one that drains, in virtual time.

The simulator's ledger refuses an update that is counted twice.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from hetertrain_core.learning.recipe import RECIPE
from hetertrain_edge.updates.forwarding import PartialForm
from hetertrain_lab.sim.scenario import parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet

CUT_OFF_AT, MUTED_AT = 2.0, 5.0
KILLED_AT = MUTED_AT + RECIPE.sending.patience_seconds
"""Without a version, a vehicle sends its next update only so much later."""
DRAINS_AT, DRAINED_AT, BACK_AT, ENDS_AT = (KILLED_AT + after for after in (4.0, 8.0, 8.5, 14.0))


@pytest.mark.parametrize(
    ("seed", "form"),
    [(0, PartialForm.EXACT), pytest.param(1, PartialForm.ENCODED, marks=pytest.mark.slow)],
)
def test_each_update_counts_once_when_a_lost_cell_returns_after_its_vehicles_moved(
    seed: int, form: PartialForm, tmp_path: Path
) -> None:
    plain = {
        "name": "cells",
        "seconds": ENDS_AT,
        "vehicles": [{"count": 4, "step_seconds": (0.2, 0.3)}],
        "gateways": {"count": 2, "forward": form.value},
        "learning": {"parameters": 50},
    }
    fleet = SimulatedFleet(parse_scenario(plain), seed, tmp_path)
    (lost, other), clock = fleet.gateways, fleet.clock
    found: dict[str, int] = {}

    def move(cell: str) -> None:
        for car in fleet.vehicles:
            if car.cell != cell:
                car.cell = cell
                car.cells.add(cell)
                car.act(lambda car=car: car.driver.move(cell, clock.now))

    def withhold_verdicts() -> None:
        """From now on it stores updates, and their vehicles never learn of it."""
        found["acknowledged"] = lost.driver.backlog[0]
        lost.driver.cell.is_connected = False

    def kill() -> None:
        found["in both cells"] = lost.driver.backlog[0] - found["acknowledged"]
        lost.crash()
        move(other.name)

    def drain() -> None:
        other.act(lambda: other.driver.drain(True, clock.now))

    def leave() -> None:
        found["left by the drain"] = other.driver.backlog[0]
        found["kept by vehicles"] = sum(bool(c.driver.worker.in_flight) for c in fleet.vehicles)
        move(lost.name)

    clock.at(CUT_OFF_AT, lambda: lost.lose_uplink(BACK_AT - CUT_OFF_AT))
    clock.at(MUTED_AT, withhold_verdicts)
    clock.at(KILLED_AT, kill)
    clock.at(DRAINS_AT, drain)
    clock.at(DRAINED_AT, leave)
    fleet.run()

    assert found["acknowledged"] > 0
    assert found["in both cells"] > 0
    assert (found["left by the drain"], found["kept by vehicles"]) == (0, 4)
    still_open = set(fleet.cloud.driver.machine.open.contributions)
    assert fleet.ledger.lost(still_open, ENDS_AT - 3) == []
