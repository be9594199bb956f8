"""What all sides of a race share: the cars, their trips and data, and the initial model."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from hetertrain.core import algorithm
from hetertrain.core.recipe import RECIPE
from hetertrain.task import Node
from hetertrain.wire.topics import CLOUD_CELL
from hetertrain_cloud.forecast.schedule import Trip, plan_trips
from hetertrain_lab.bench.learning.race.task import ImagesTask, rows_of
from hetertrain_lab.fashion import DEBIAN_DIRECTORY
from hetertrain_lab.sim.arrival import with_share
from hetertrain_lab.sim.scenario import Scenario, parse_scenario, plan_vehicles

EVALUATION_SECONDS = 900


class Point(NamedTuple):
    """The averaged model's error at a time, and what a mean car has spent until then."""

    days: float
    error: float
    megabytes: float
    turns: float
    steps: float


class Turn(NamedTuple):
    """A car's offer to train. It stands from ``start`` until ``trip_end``, both in seconds."""

    start: float
    trip_end: float
    node: Node
    steps: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Course:
    """One fleet with one seed."""

    cars: int
    optimizer: str
    seed: int
    days: float
    arrives: bool = False
    """Whether a car's data arrives trip by trip."""
    directory: Path = DEBIAN_DIRECTORY

    def scenario(self) -> Scenario:
        """Describe the fleet, with a job's defaults and evaluation in the cloud."""
        cars = {
            "count": self.cars,
            "step_seconds": (0.5, 2),
            "rate_bits_per_second": (2e6, 50e6),
            "latency_seconds": 0.25,
            "schedule": {"unevenness": 3},
        }
        learning = {
            "task": f"{ImagesTask.__module__}:{ImagesTask.__name__}",
            "task_parameters": {"directory": str(self.directory), "optimizer": self.optimizer},
            "labels": {"data_seed": str(self.seed)},
            "averages": True,
            "arrives": self.arrives,
            "evaluates_in_cloud": True,
        }
        times = {"days": self.days, "evaluation_seconds": EVALUATION_SECONDS}
        return parse_scenario(
            {"name": "race", "installed": True, "vehicles": [cars], "learning": learning} | times
        )

    def nodes(self) -> tuple[Node, ...]:
        """Return the cars, with all of their data."""
        return self.scenario().learning.nodes(self.cars, self.seed)

    def trips(self) -> list[list[Trip]]:
        """Return each car's trips, as the simulator plans them."""
        scenario = self.scenario()
        schedule = scenario.vehicles[0].schedule
        assert schedule is not None, "the scenario has set it"
        return plan_trips(schedule, self.cars, scenario.seconds, f"{self.seed} 0")

    def turns(self) -> list[Turn]:
        """Return, in order, the long turns that our rules would allow if the job never rested."""
        plans = plan_vehicles(self.scenario(), CLOUD_CELL)
        cars = zip(self.nodes(), self.trips(), (plan.step_seconds for plan in plans), strict=True)
        return sorted((turn for car in cars for turn in self._turns(*car)), key=lambda t: t.start)

    def _turns(self, node: Node, trips: list[Trip], step_seconds: float) -> Iterator[Turn]:
        rules, due = RECIPE.schedule, 0.0
        most = min(rules.turn_steps_max, int(rules.turn_seconds_max / step_seconds) + 1)
        for number, trip in enumerate(trips, 1):
            held = with_share(node, number / len(trips), 0.0) if self.arrives else node
            examples = len(rows_of(self.directory, held))
            steps = algorithm.long_turn_steps(examples, rules.turn_steps, most, rules)
            while (start := max(trip.start, due)) < trip.end:
                yield Turn(start, trip.end, held, steps, steps * step_seconds)
                due = start + rules.turn_interval_seconds
