"""The race's other sides: pooled training, and the baseline server with the NumPy perceptron."""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from hetertrain._task import Node
from hetertrain_bench.baselines.pooled import train_pooled
from hetertrain_bench.baselines.server import Server
from hetertrain_bench.baselines.turns import Baseline, BaselineSettings, OfferedTurn
from hetertrain_bench.learning.race.course import EVALUATION_SECONDS, Course, Point
from hetertrain_bench.learning.race.perceptron import Perceptron
from hetertrain_bench.learning.race.task import rows_of
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_core.learning.layout import Vector
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.sim.learning.fleet_task import FleetTask

POOLED_STEPS = 16_000


def pooled_error(course: Course, steps: int = POOLED_STEPS) -> float:
    """Train on all cars' images; return the lowest error, as for every side of the race."""
    learning = course.scenario().learning
    assert learning.task is not None, "the scenario has set it"
    fleet = FleetTask(learning.task, learning.task_parameters, course.seed, {})
    labels = learning.labels | {"pools": str(course.cars)}
    run = train_pooled(fleet, [Node(id="pooled", labels=labels, seed=course.seed)], [steps])
    return run.chosen[steps].results[0].metrics.get("error", math.nan)


def points(course: Course, method: str, settings: BaselineSettings) -> Iterator[Point]:
    """Train with a baseline while the caller asks for the next evaluation, and the course lasts."""
    network, average = Perceptron(course), Average()

    def train(turn: OfferedTurn, base: Checkpoint) -> Vector:
        rows, local = rows_of(course.directory, turn.node).numpy(), base.vector.copy()
        for _ in network.train(local, rows, steps=turn.steps, rate=settings.local_rate):
            pass
        return local

    server = Server(Checkpoint(0, network.initial, np.zeros(0, np.int64)))
    baseline = Baseline(server, course.turns(), train, method=method, settings=settings)
    error = network.error(network.initial)
    for seconds in range(0, int(course.days * DAY_SECONDS) + 1, EVALUATION_SECONDS):
        with np.errstate(all="ignore"):  # Tuning tries rates that diverge.
            if averages := [average.add(*made) for made in baseline.rounds(seconds)]:
                error = network.error(averages[-1].vector)
        spent = baseline.num_bytes / 1e6, baseline.num_turns, baseline.num_steps
        yield Point(seconds / DAY_SECONDS, error, *(each / course.cars for each in spent))
