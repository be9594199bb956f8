"""The fleets on which ``bench stability`` runs its varied tasks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from hetertrain_bench.learning.stability.data import SKEW_LABEL
from hetertrain_bench.learning.stability.run import NEAR_SECONDS, Case
from hetertrain_bench.learning.stability.tasks import RECIPES, RecipeTask
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, UsageSchedule
from hetertrain_lab.sim.scenario import Scenario, parse_scenario


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """These limit the defaults' results over the baseline's. None leaves a figure unjudged."""

    task_error: float = 1.10
    mean_error: float = 0.92
    mean_bytes: float | None = None


@dataclass(frozen=True, slots=True)
class Fleet:
    """A fleet trains each of its ``tasks`` for ``seconds`` of virtual time."""

    nodes: int
    step_seconds: tuple[float, float]
    """A step takes this long on the fastest and on the slowest vehicle."""
    seconds: float
    gateways: int = 0
    round_trip_seconds: float = NEAR_SECONDS
    tasks: tuple[str, ...] = tuple(RECIPES)
    schedule: UsageSchedule | None = None
    """With an ignition schedule, the vehicles take turns. Without one, they are always on."""
    limits: Limits = Limits()

    @property
    def is_mixed(self) -> bool:
        """Tell whether the vehicles differ in speed, and with it in their links and data."""
        return self.step_seconds[0] != self.step_seconds[1]

    def case(self, task: str) -> Case:
        """Return the columns that name a task on this fleet in the table of failures."""
        return Case(task, self.nodes, self.is_mixed, self.gateways, self.round_trip_seconds)

    def scenario(self, task: str, seed: int, changes: Mapping[str, Any]) -> Scenario:
        """Describe a task on this fleet with a job's defaults; ``changes`` replaces scenario keys.

        The seed deals a mixed fleet's data, so that a class is not tied to a vehicle's speed.
        """
        link = {"latency_seconds": self.round_trip_seconds / (4 if self.gateways else 2)}
        vehicles = {
            "count": self.nodes,
            "step_seconds": self.step_seconds,
            "rate_bits_per_second": (1e6, 100e6) if self.is_mixed else (5e6, 5e6),
            "schedule": self.schedule,
        }
        plain = {
            "name": "stability",
            "seconds": self.seconds,
            "installed": True,
            "evaluation_seconds": self.seconds,
            "vehicles": [vehicles | link],
            "gateways": {"count": self.gateways, "rate_bits_per_second": (100e6, 100e6)} | link,
            "learning": {
                "task": f"{RecipeTask.__module__}:{RecipeTask.__name__}",
                "task_parameters": {"recipe": task},
                "labels": {SKEW_LABEL: str(seed)} if self.is_mixed else {},
                "averages": True,
            },
        }
        return parse_scenario(plain | dict(changes))


_TURNS = Fleet(
    10,
    (0.5, 2.0),
    8 * DAY_SECONDS,
    round_trip_seconds=1.0,
    schedule=UsageSchedule(unevenness=3),
    limits=Limits(task_error=1.03, mean_error=0.88, mean_bytes=1.0),
)
FLEETS = {
    "fast": Fleet(3, (0.005, 0.005), 6, tasks=("offset", "zero", "wide", "deep", "tied", "lora")),
    "short": Fleet(4, (0.25, 0.25), 30),
    "long": Fleet(
        3, (0.04, 0.2), 90, tasks=("wide", "attention", "embeddings", "frozen", "climates")
    ),
    "gateways": Fleet(6, (0.05, 0.5), 30, gateways=2, round_trip_seconds=1.0),
    "slow": Fleet(3, (1.5, 1.5), 180, limits=Limits(mean_bytes=0.25)),
    "slow_mixed": Fleet(5, (1.0, 10.0), 200, limits=Limits(mean_bytes=0.25)),
    "turns_10": _TURNS,
    # A car's examples bound its turn: it has 40 of the digits here, but 355 of the driving data.
    "turns_100": replace(_TURNS, nodes=100, tasks=("deep", "batch_norm", "lora", "climates")),
    "turns_quick": replace(_TURNS, seconds=DAY_SECONDS, tasks=()),
}
