"""A fleet in virtual time: the drivers of production over a virtual network, with real stores, real
crashes of state, and no waiting.

The same scenario and seed give the same bytes, apart from a private job's keys and masks.
"""

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from hetertrain_cloud.forecast.schedule import IgnitionSpan
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol import topics
from hetertrain_lab.sim.fleet import CALM_SECONDS, CloudTally, Fleet, SimulationResult
from hetertrain_lab.sim.ignition import ScheduledVehicle
from hetertrain_lab.sim.invariants import ViolationError
from hetertrain_lab.sim.private.fleet import SimulatedPrivateFleet
from hetertrain_lab.sim.processes import CLOUD_SHAPE, CloudProcess, VehicleProcess
from hetertrain_lab.sim.scenario import NodePlan, Scenario
from hetertrain_lab.sim.world import PlainWorld
from hetertrain_vehicle.worker.states import WorkerState


class SimulatedFleet(Fleet[CloudProcess, VehicleProcess], PlainWorld):
    """The processes of a plain job."""

    def _make_cloud(self) -> CloudProcess:
        return CloudProcess(self, topics.CLOUD_CELL, CLOUD_SHAPE, self.scenario.cloud)

    def _make_vehicle(
        self, plan: NodePlan, index: int, trips: list[IgnitionSpan] | None
    ) -> VehicleProcess:
        if trips is None:
            return VehicleProcess(self, plan, index)
        return ScheduledVehicle(self, plan, index, trips)

    def _evaluate_last(self) -> None:
        super()._evaluate_last()
        self.cloud.finish_evaluation()

    def _tally(self) -> CloudTally:
        driver = self.cloud.driver
        return CloudTally(driver.machine.checkpoint, driver.updates_by_lag, driver.cell.refused)

    def _check_settled(self, calm_at: float) -> None:
        machine = self.cloud.driver.machine
        kept = set(machine.open.contributions)
        lost = self.ledger.lost(kept, calm_at)
        # After a job's last version, gateways keep the updates that they have acknowledged.
        if lost and not (self._is_orphaned or (self.cells and self.cloud.driver.is_finished)):
            raise ViolationError(
                f"update {lost[0]} was acknowledged and is lost ({len(lost)} in all)"
            )
        idle = [
            v.name
            for v in self.vehicles
            if v.is_up or self.garage is None
            if v.driver.worker.state is WorkerState.JOINING and not v.driver.participation.is_idle
        ]
        if idle:
            raise ViolationError(
                f"{idle[0]} still waits for a model after {CALM_SECONDS:g} calm seconds"
            )
        # A stepwise node holds on where a gateway lost its disk with the only update on it.
        if self.vehicles and not (self.ledger.counted | self.ledger.forgiven):
            raise ViolationError("nothing was merged at all")


def simulate(
    scenario: Scenario,
    seed: int,
    *,
    is_checked: bool = True,
    on_progress: Callable[[float], None] | None = None,
    recipe: Recipe = RECIPE,
) -> SimulationResult:
    """Run a scenario with a seed, its state in memory where the machine has a file system there.

    Raises:
        ViolationError: a promise was broken.
        SettingsError, TaskError: the scenario or its task cannot be used.
    """
    kind = SimulatedFleet if scenario.privacy is None else SimulatedPrivateFleet
    with memory_directory() as directory:
        fleet = kind(
            scenario, seed, directory, is_checked=is_checked, on_progress=on_progress, recipe=recipe
        )
        return fleet.run()


@contextmanager
def memory_directory() -> Iterator[Path]:
    """Make a folder that is in memory, where the machine has a file system there."""
    memory = Path("/dev/shm")  # noqa: S108  # only to be fast; the default is used where it is not
    parent = memory if memory.is_dir() and os.access(memory, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="hetertrain-simulation-", dir=parent) as directory:
        yield Path(directory)
