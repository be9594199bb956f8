"""What every side of ``bench models`` is given, and how its models are scored."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, TypedDict

from hetertrain._task import find_task, make_task
from hetertrain_bench.pretrained.resnet import NUM_VEHICLES
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.sim.scenario import Scenario, parse_scenario

VEHICLES = {
    "count": NUM_VEHICLES,
    "step_seconds": (0.5, 2.0),
    "rate_bits_per_second": (2e6, 50e6),
    "latency_seconds": 0.5,
}
EVALUATION_SECONDS = 5.0


class Point(TypedDict):
    """An evaluated model, and what the whole fleet had spent by then."""

    seconds: float
    steps: int
    megabytes: float
    """In both directions."""
    bytes_up: int
    accuracy: float


class Run(TypedDict):
    """The result of one side with one seed."""

    curve: list[Point]
    final_accuracy: float
    """Of the last model, on the larger test set."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A task, and how long it is trained."""

    name: str
    task: str
    steps: int
    """Of all vehicles together, and of pooled training."""
    final_examples: int
    """The size of the test set for the final accuracy."""
    parameters: Mapping[str, Any] = field(default_factory=dict)

    @property
    def learning_rate(self) -> float:
        """The task's own rate, which our side trains with."""
        return float(make_task(find_task(self.task), self.parameters).parameters.learning_rate)

    def scenario(self, changes: Mapping[str, Any] | None = None) -> Scenario:
        """Describe the fleet with a job's defaults; ``changes`` replaces keys of the scenario."""
        plain = {
            "name": self.name,
            "seconds": float(self.steps),  # Over four times what a fleet needs that never waits.
            "installed": True,
            "evaluation_seconds": EVALUATION_SECONDS,
            "vehicles": [VEHICLES],
            "learning": {"task": self.task, "task_parameters": self.parameters, "averages": True},
        }
        return parse_scenario(plain | dict(changes or {}))

    def fleet_task(self, seed: int, **changes: object) -> FleetTask:
        """Build the task and version 0; ``changes`` replaces parameters of the task."""
        return FleetTask(self.task, {**self.parameters, **changes}, seed, {})

    def final_accuracy(self, model: Checkpoint, seed: int) -> float:
        """Score a model on the larger test set."""
        return accuracy_of(model, self.fleet_task(seed, test_examples=self.final_examples))


RESNET = Workload(
    name="resnet18",
    task=f"{__package__}.resnet:FashionResNet",
    steps=2400,
    final_examples=5000,
    parameters={"learning_rate": 2e-3},
)
LORA = Workload(
    name="distilgpt2-lora",
    task=f"{__package__}.lora:CommandAdapters",
    steps=800,  # The fleet makes them in about as much time as the rounds have.
    final_examples=1000,
)


def accuracy_of(model: Checkpoint, task: FleetTask) -> float:
    """Score a model on the task's test set; a failed evaluation gives NaN."""
    return task.in_cloud(model).metrics.get("accuracy", float("nan"))


def first_at(curve: list[Point], target: float) -> Point | None:
    """Return the first point with at least this accuracy, if there is one."""
    return next((point for point in curve if point["accuracy"] >= target), None)
