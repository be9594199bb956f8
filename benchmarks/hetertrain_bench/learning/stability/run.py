"""One run of ``bench stability``: a task, a fleet and its round trip, in the simulator."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch

from hetertrain._task import Node
from hetertrain_bench.harness import worst
from hetertrain_cloud.store.new_version import NewVersion
from hetertrain_core.base.errors import TrainError
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_lab.driving import CLASS_NAMES, Batch, DrivingTask, share_of, training_windows
from hetertrain_lab.sim.scenario import Scenario, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory

LEAST_SQUARES, LARGE = "least_squares", "large"
_DIGITS = "hetertrain_lab.digits:SmallDigitsTask"
TASKS = {
    LEAST_SQUARES: "hetertrain_lab.least_squares:LeastSquaresTask",
    "driving": f"{__name__}:AllClassesDrivingTask",
    "digits": _DIGITS,
    LARGE: _DIGITS,
}
LARGE_BYTES = 10e6
"""What the messages of ``large`` count as when dense: 16 seconds on an equal fleet's link."""
NEAR_SECONDS = 0.04
SECONDS_MIN, ROUND_TRIPS = 60.0, 15
"""A run lasts the longer of these."""
SETTLING_VERSIONS, EARLY_VERSIONS = 10, 40
"""Models count from the first number on. Up to the second each is evaluated, then one a second."""


class AllClassesDrivingTask(DrivingTask):
    """With fewer cars than classes, each holds several: else the score would be mostly chance, that
    of classes which nobody has seen.
    """

    def all_examples(self, node: Node) -> Batch:
        """Return the windows of the car's classes."""
        (index, of), num_classes = share_of(node), len(CLASS_NAMES)
        if of >= num_classes:
            return super().all_examples(node)
        labels = ({"index": str(i), "of": str(num_classes)} for i in range(index, num_classes, of))
        parts = [training_windows(Node(id=node.id, labels=each)) for each in labels]
        return torch.cat([p.inputs for p in parts]), torch.cat([p.targets for p in parts])


@dataclass(frozen=True, slots=True)
class Case:
    """What is learnt, by how many vehicles, and behind which links."""

    task: str
    nodes: int
    is_mixed: bool
    gateways: int
    round_trip_seconds: float

    @property
    def seconds(self) -> float:
        """How long it trains, in virtual time."""
        return max(SECONDS_MIN, ROUND_TRIPS * self.round_trip_seconds)

    def scenario(self, changes: Mapping[str, Any] | None = None) -> Scenario:
        """Describe the case with a job's defaults; ``changes`` replaces keys of the scenario.

        Equal vehicles take 0.1 s a step, at 5 Mbit/s. Mixed ones take 0.05 to 0.5 s, at 1 to 100
        Mbit/s, and half of them have a tenth of the round trip to their aggregator. A gateway's
        link has half of the round trip.
        """
        one_way = self.round_trip_seconds / (4 if self.gateways else 2)
        cars: dict[str, Any] = {"step_seconds": (0.1, 0.1), "latency_seconds": one_way}
        groups = [cars | {"count": self.nodes}]
        if self.is_mixed:
            cars |= {"step_seconds": (0.05, 0.5), "rate_bits_per_second": (1e6, 100e6)}
            near = {"count": self.nodes // 2, "latency_seconds": one_way / 10}
            groups = [cars | {"count": self.nodes - self.nodes // 2}, cars | near]
        gateways = {"count": self.gateways, "rate_bits_per_second": (100e6, 100e6)}
        plain = {
            "name": "stability",
            "seconds": self.seconds,
            "installed": True,
            "evaluation_seconds": 1.0,
            "message_bytes": LARGE_BYTES if self.task == LARGE else None,
            "vehicles": groups,
            "gateways": gateways | {"latency_seconds": one_way},
            "learning": {"task": TASKS[self.task], "averages": True},
        }
        return parse_scenario(plain | dict(changes or {}))


@dataclass(frozen=True, slots=True)
class Outcome:
    """The headline metric of a run's models; NaN where one has no finite value."""

    first: float = math.nan
    """Of version 0."""
    final: float = math.nan
    """Of the averaged model at the end."""
    newest: float = math.nan
    """Of the last version itself."""
    worst: float = math.nan
    """Of the worst averaged model after the tenth version; ``final`` if there are no more."""
    versions: int = 0
    megabytes: float = math.nan
    steps: float = math.nan
    """The local steps of all vehicles, which stand for the energy that training takes."""
    pooled: float = math.nan
    """Of pooled training with as many steps, where that was run."""


class _WatchedFleet(SimulatedFleet):
    """Evaluates each of the early versions, where an overshoot is brief."""

    early_versions = EARLY_VERSIONS

    def version_made(self, new_version: NewVersion) -> None:
        if new_version.model.version <= self.early_versions:
            self._evaluate_at = 0.0
        super().version_made(new_version)

    def outcome(self) -> Outcome:
        result = self.run()
        assert result.headline is not None, "these tasks name their headline"
        name, last = result.headline.name, self.cloud.driver.machine.checkpoint
        first, final, newest = (
            self.lesson.measure(model).get(name, math.nan)
            for model in (self.initial, self._newest, last)
        )
        later = [e.metrics[name] for e in result.evaluations if e.version > SETTLING_VERSIONS]
        return Outcome(
            first,
            final,
            newest,
            worst([*later, final], result.headline.score(1.0)),
            result.versions,
            (result.bytes_up + result.bytes_down) / 1e6,
            result.steps,
        )


def run_one(
    scenario: Scenario, seed: int, *, early_versions: int = EARLY_VERSIONS, recipe: Recipe = RECIPE
) -> Outcome:
    """Simulate a scenario whose task has a headline; if its training diverges, all is NaN.

    Each version up to ``early_versions`` is evaluated, and later ones as the scenario says.
    """
    with memory_directory() as directory:
        try:
            fleet = _WatchedFleet(scenario, seed, directory, is_checked=False, recipe=recipe)
            fleet.early_versions = early_versions
            return fleet.outcome()
        except TrainError:
            return Outcome()
