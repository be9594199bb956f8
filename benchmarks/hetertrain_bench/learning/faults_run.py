"""One simulated fleet in which some cars have a faulty sensor, and what its job makes of them."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from math import nan
from typing import Any

import torch
from torch import nn

from hetertrain._task import Node
from hetertrain_cloud.evaluation.on_nodes import NodeEvaluation
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_core.evaluation.evaluation import summarise
from hetertrain_lab.driving import (
    CLASS_NAMES,
    CO2_CENTRE,
    CO2_SCALE,
    Batch,
    DrivingTask,
    own_held_out_windows,
    share_of,
)
from hetertrain_lab.sim.ignition import Ignition
from hetertrain_lab.sim.scenario import Scenario, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory

FAULTS = ("stuck", "x1000", "flipped")
CLEAN, LONE_BUS = "none", "lone bus"
SOUND_ONLY = "sound cars only"
"""A faulty fleet without its faulty cars: what a perfect defence would reach."""
LATE_BUS, LATE_FAULT = "late bus", "late x1000"
"""From the middle of the run. The data of ``LATE_FAULT`` arrives trip by trip."""
FAULTY_SHARE = 0.2
DAYS = {10: 21.0, 30: 9.0}
"""Of a fleet in turns, by its cars: a larger one makes more versions a day."""
TOGETHER_SECONDS, STEP_SECONDS = 90.0, 0.1
CLEAN_SHARE = 1 / 4
"""A fleet without a fault trains this share as much: a sound car is most easily mistaken early."""
POLLS = 300
"""How often in a run the job's verdicts are read."""
_LIGHT_CLASSES = 3


class FaultyDriving(DrivingTask):
    """The driving task, evaluated on the cars by their mean squared error. The cars in the label
    ``faulty`` have the label's ``fault`` in their CO2 values, held-out ones included.
    """

    headline_metric = "mse"
    headline_direction = "min"  # type: ignore[assignment]  # inferred from the parent's value

    def all_examples(self, node: Node) -> Batch:
        """Return what the car has logged for training."""
        inputs, targets = super().all_examples(_owner(node))
        return inputs, _logged(node, targets)

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build the same Adam in its faster form."""
        return torch.optim.Adam(model.parameters(), self.parameters.learning_rate, fused=True)

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure a car's error; or R² on the cloud's sound trips, which the job never sees."""
        if node is None:
            return super().evaluate(model, None)
        windows = own_held_out_windows(_owner(node))
        with torch.no_grad():
            error = self.loss(model, (windows.inputs, _logged(node, windows.targets)))
        return {"mse": error.item(), "examples": len(windows)}


def _owner(node: Node) -> Node:
    """Return whose trips a car has: with a lone bus, car 0 is it, and all others are light."""
    if node.labels["fault"] not in (LONE_BUS, LATE_BUS):
        return node
    index, of = share_of(node)
    place, kind = divmod(index - 1, _LIGHT_CLASSES)
    share = place * len(CLASS_NAMES) + kind if index else CLASS_NAMES.index("bus")
    shares = -(-(of - 1) // _LIGHT_CLASSES) * len(CLASS_NAMES)
    return replace(node, labels={"index": str(share), "of": str(shares)})


def _logged(node: Node, targets: torch.Tensor) -> torch.Tensor:
    """Return scaled CO2 values as the car's sensor gives them."""
    fault = node.labels["fault"]
    if fault == LATE_FAULT:
        fault = "x1000" if float(node.labels.get("arrived", 0)) > 0.5 else CLEAN
    if fault not in FAULTS or node.labels["index"] not in node.labels["faulty"].split():
        return targets
    zero = -CO2_CENTRE / CO2_SCALE
    spoilt = {"stuck": 0 * targets + zero, "x1000": (targets - zero) * 1000 + zero}
    return spoilt.get(fault, -targets)


@dataclass(frozen=True, slots=True)
class Case:
    """A fleet, its fault, and whether its job suspends."""

    is_together: bool
    cars: int
    fault: str
    suspends: bool = True

    @property
    def is_short(self) -> bool:
        """Whether it only shows if sound cars are mistaken."""
        return self.fault in (CLEAN, LONE_BUS)

    def faulty(self, seed: int) -> list[int]:
        """Return the faulty cars. They are neighbours, so that each class keeps a sound one."""
        count = round(FAULTY_SHARE * self.cars) if self.fault in (*FAULTS, LATE_FAULT) else 0
        return [(2 * seed + place) % self.cars for place in range(count)]

    def scenario(self, seed: int) -> Scenario:
        """Return the simulation: cars that are all on, or that each drive twice a day."""
        cars: dict[str, Any] = {"count": self.cars, "latency_seconds": 0.5}
        share = CLEAN_SHARE if self.is_short else 1.0
        if self.is_together:
            cars["step_seconds"], seconds = (STEP_SECONDS / share,) * 2, TOGETHER_SECONDS
        else:
            # A turn takes seconds; the rest of a longer trip would only be heartbeats.
            cars["schedule"] = {"never_together": True, "minutes_a_day": 4}
            seconds = share * DAYS[self.cars] * DAY_SECONDS
        labels = {"fault": self.fault, "faulty": " ".join(map(str, self.faulty(seed)))}
        learning: dict[str, Any] = {"labels": labels, "arrives": self.fault == LATE_FAULT}
        if self.fault == SOUND_ONLY:
            absent = replace(self, fault=FAULTS[0]).faulty(seed)
            learning["left_out"] = [f"vehicle-{index:03d}" for index in absent]
        return parse_scenario(
            {
                "name": "faults",
                "seconds": seconds,
                "evaluation_seconds": seconds,
                "heartbeat_seconds": 10.0,
                "sync": {"evaluate_on_nodes": True},
                "outliers": "suspend" if self.suspends else "alert",
                "vehicles": [cars],
                "learning": {"task": f"{__name__}:{FaultyDriving.__name__}"} | learning,
            }
        )


@dataclass(slots=True)
class Outcome:
    """What became of a run."""

    faulty: frozenset[str]
    r2: float = nan
    """Of the job's best version at the end, on the cloud's sound trips."""
    named: dict[str, float] = field(default_factory=dict)
    """When each car was first named, in seconds since the faults began."""
    suspended: set[str] = field(default_factory=set)
    """At any time."""
    kept_untrained: bool = False
    """Version 0 was the best while a later one was better on the sound cars."""
    newest_r2: float = nan
    """Of the newest version that was given to the cars to evaluate."""
    rollbacks: int = 0


def run_one(case: Case, seed: int) -> Outcome:
    """Simulate a case with the drivers of production."""
    scenario = case.scenario(seed)
    with memory_directory() as directory:
        fleet = SimulatedFleet(scenario, seed, directory, is_checked=False)
        fleet.write_meter = None
        outcome = Outcome(frozenset(fleet.vehicles[index].name for index in case.faulty(seed)))
        faults_at = scenario.seconds / 2 if case.fault == LATE_FAULT else 0.0
        if case.fault == LATE_BUS:
            _delay_first_car(fleet, scenario.seconds / 2)

        def poll() -> None:
            driver, on_nodes = fleet.cloud.driver, _on_nodes(fleet)
            for node, suspect in on_nodes.watch.suspects.items():
                if suspect.is_named:
                    outcome.named.setdefault(node, fleet.clock.now - faults_at)
            outcome.suspended |= on_nodes.watch.suspended
            if driver.versions.files.best == 0:
                outcome.kept_untrained |= _is_untrained_beaten(on_nodes, outcome.faulty)

        for number in range(1, POLLS + 1):
            fleet.clock.at(scenario.seconds * number / POLLS, poll)
        fleet.run()
        outcome.r2 = _r2(fleet, fleet.cloud.driver.versions.files.best)
        outcome.newest_r2 = _r2(fleet, _on_nodes(fleet).rounds.challenger)
        outcome.rollbacks = len(_on_nodes(fleet).rollbacks)
    return outcome


def _delay_first_car(fleet: SimulatedFleet, seconds: float) -> None:
    car = fleet.vehicles[0]
    if isinstance(car, Ignition):
        car.trips = [trip for trip in car.trips if trip.start >= seconds]
        return

    def join() -> None:
        fleet.vehicles.insert(0, car)
        car.start()

    fleet.vehicles.remove(car)
    fleet.clock.at(seconds, join)


def _on_nodes(fleet: SimulatedFleet) -> NodeEvaluation:
    evaluation = fleet.cloud.driver.evaluation
    assert evaluation is not None, "the scenario evaluates"
    assert evaluation.on_nodes is not None, "on nodes"
    return evaluation.on_nodes


def _r2(fleet: SimulatedFleet, version: int | None) -> float:
    model = None if version is None else fleet.cloud.driver.versions.files.read(version)
    return nan if model is None else fleet.lesson.measure(model).get("r2", nan)


def _is_untrained_beaten(on_nodes: NodeEvaluation, faulty: frozenset[str]) -> bool:
    """Compare each evaluated version with version 0, on the sound cars that have both."""
    untrained = on_nodes.rounds.entries[0].results
    for version, entry in on_nodes.rounds.entries.items():
        sound = (entry.results.keys() & untrained.keys()) - faulty
        if version and entry.is_complete and sound:
            ours, theirs = (
                summarise(results[node] for node in sound).metrics["mse"]
                for results in (entry.results, untrained)
            )
            if ours < theirs:
                return True
    return False
