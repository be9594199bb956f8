"""Chooses how a fleet of another size than the sample is simulated, and simulates it.

A fleet that takes turns is simulated by ``turns``, at any size. Any other needs the full simulator,
which is affordable only for a small fleet. Vehicles beyond the sample repeat its data.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from hetertrain_lab.trial.analysis.forecast import costs_of
from hetertrain_lab.trial.fleet import Control, FleetRun, run_fleet
from hetertrain_lab.trial.turns import (
    STEPS_FACTOR_MAX,
    obstacle_to,
    run_turns,
    steps_wanted,
)

REPEATED_MAX = 32
"""The largest fleet that the full simulator runs on repeated data."""


@dataclass(frozen=True, slots=True)
class Sizing:
    """One method for all runs that are compared at one size."""

    vehicles: int
    turn_steps: int | None = None
    """The steps of a simulation of turns, or None for the full simulator."""
    obstacle: str = ""
    """Why the fleet cannot be simulated, or empty if it can."""

    def simulate(self, sample: FleetRun, label: str = "") -> FleetRun:
        """Return the run of this fleet, or the ``sample``'s own if there is an obstacle.

        Raises:
            TaskError, TrainError: the task fails on a vehicle.
        """
        label = f"Training {self.vehicles:,} vehicles {label}".strip()
        if self.turn_steps is not None:
            return run_turns(sample, costs_of(sample, self.vehicles), self.turn_steps, label)
        if self.obstacle or self.vehicles == sample.size:
            return sample
        return run_fleet(sample.probe, sample.timing, label, Control(vehicles=self.vehicles))


def plan_size(samples: Sequence[FleetRun], size: int) -> Sizing:
    """Choose a method for a fleet of this size that suits all ``samples``."""
    first = samples[0]
    is_affordable = size <= max(first.size, REPEATED_MAX)
    if is_affordable and first.is_on_trips:
        return Sizing(size)
    if why := next(filter(None, (obstacle_to(s, costs_of(s, size)) for s in samples)), ""):
        why += f", and the full simulator repeats data for at most {REPEATED_MAX} vehicles"
        return Sizing(size, obstacle="" if is_affordable else why)
    wanted = max(steps_wanted(each, costs_of(each, size)) for each in samples)
    return Sizing(size, min(wanted, STEPS_FACTOR_MAX * first.steps * first.size))
