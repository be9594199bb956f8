"""One of our policies in virtual time: the race's learner and fleet in the product's simulator."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np

from hetertrain_bench.rivals.course import Course, Finish, Referee, Setting
from hetertrain_bench.rivals.learner import Learner, tensors
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.sim.learning.trainers import Lesson, SyntheticLearner
from hetertrain_lab.sim.processes import VehicleProcess
from hetertrain_lab.sim.scenario import NodePlan, Scenario, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from hetertrain_vehicle.settings import VehicleSettings

LATENCY_SECONDS_MIN = 0.001
"""One way, on loopback."""


def policy(course: Course, setting: Setting, seed: int, seconds_max: float) -> Finish:
    """Run until the target is reached, or give up at ``seconds_max``. Nodes begin with the first
    model, whose bytes are not counted.
    """
    with memory_directory() as directory, np.errstate(all="ignore"):
        fleet = _Fleet(course, setting, seed, seconds_max, directory)
        result = fleet.run()
    if fleet.finished_at is None:
        return Finish()
    return Finish(fleet.finished_at, (result.bytes_up + result.bytes_down) / 1e6)


def _scenario(course: Course, setting: Setting, seconds_max: float) -> Scenario:
    sync = setting.server_options
    weights = {"server_rate": sync.pop("server_rate")} if "server_rate" in sync else {}
    vehicles = [
        {
            "count": 1,
            "step_seconds": (node.step_seconds,) * 2,
            "step_jitter": 0.01,
            "rate_bits_per_second": (node.bits_per_second,) * 2,
            "latency_seconds": max(node.round_trip_seconds / 2, LATENCY_SECONDS_MIN),
        }
        for node in course.nodes
    ]
    return parse_scenario(
        {
            "name": "rivals",
            "policy": setting.scheme,
            "sync": sync,
            "weights": weights,
            "seconds": seconds_max,
            "installed": True,
            "follow_link": True,
            "vehicles": vehicles,
            "learning": {"parameters": course.initial(0).size},
        }
    )


class _Trainer(SyntheticLearner):
    def __init__(self, size: int, learner: Learner) -> None:
        super().__init__(size, 0)
        self._learner = learner

    def step(self) -> float:
        self._learner.step(self._local)
        return 0.0


class _Lesson(Lesson):
    def __init__(self, scenario: Scenario, learners: list[Learner]) -> None:
        super().__init__(scenario.learning, len(learners), 0)
        self._learners = learners

    def learner(self, index: int, _life: int) -> _Trainer:
        return _Trainer(self.layout.size, self._learners[index])

    def examples(self, index: int) -> int:
        return len(self._learners[index].labels)


class _Vehicle(VehicleProcess):
    """Begins in an agent's default tier; the simulator's own would begin in the slowest."""

    def __init__(self, fleet: SimulatedFleet, plan: NodePlan, index: int) -> None:
        super().__init__(fleet, plan, index)
        self._tier = fleet.tiers[VehicleSettings.model_fields["tier"].default]


class _Fleet(SimulatedFleet):
    def __init__(
        self, course: Course, setting: Setting, seed: int, seconds_max: float, directory: Path
    ) -> None:
        scenario = _scenario(course, setting, seconds_max)
        super().__init__(scenario, seed, directory, is_checked=False)
        self.lesson = _Lesson(scenario, course.learners(setting.learning_rate, seed))
        self.initial = replace(self.initial, vector=course.initial(seed))
        named = tensors(self.initial.vector)
        self.layout = self.lesson.layout = ParameterLayout.of(named, named)
        config = replace(self.installed.config, layout=self.layout.digest)
        self.installed = replace(self.installed, checkpoint=self.initial, config=config)
        self.on_version, self._referee = self._score, Referee(course)
        self.finished_at: float | None = None

    def _make_vehicles(self, plans: list[NodePlan]) -> list[VehicleProcess]:
        return [_Vehicle(self, plan, index) for index, plan in enumerate(plans)]

    def _score(self, version: Checkpoint) -> None:
        if self.finished_at is None and self._referee.is_finish(version.vector, self.clock.now):
            self.finished_at = self.clock.now

    def _step(self, until: float) -> bool:
        return self.finished_at is None and super()._step(until)
