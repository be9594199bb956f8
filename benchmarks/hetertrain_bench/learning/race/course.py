"""What all sides of a race share: the cars, their trips and data, and the initial model."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from hetertrain._task import Node
from hetertrain_bench.baselines.turns import OfferedTurn, plan_turns
from hetertrain_bench.fashion import DEBIAN_DIRECTORY
from hetertrain_bench.learning.race.task import ImagesTask, rows_of
from hetertrain_lab.sim.scenario import Scenario, parse_scenario

EVALUATION_SECONDS = 900


class Point(NamedTuple):
    """The averaged model's error at a time, and what a mean car has spent until then."""

    days: float
    error: float
    megabytes: float
    turns: float
    steps: float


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

    def turns(self) -> list[OfferedTurn]:
        """Return the baselines' turns, whose length follows from a car's examples alone."""
        return plan_turns(self.scenario(), self.seed, lambda n: len(rows_of(self.directory, n)))
