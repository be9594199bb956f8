"""The race's other sides: pooled training, FedAvg, FedAdam and FedBuff.

FedAvg (with server momentum) and FedAdam (Reddi et al. 2020, arXiv 2003.00295) give a round to the
next cars that are due. Further cars wait for the next round while their trips last. FedBuff (Nguyen
et al. 2022, arXiv 2106.06639) lets all train at once, discounts stale updates, and steps with Adam.

Transfers take no time, and a turn that has begun always arrives. Models travel as dense float32.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import numpy as np

from hetertrain.core.aggregation.update import Checkpoint
from hetertrain.core.layout import Vector
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_lab.bench.learning.race.course import EVALUATION_SECONDS, Course, Point, Turn
from hetertrain_lab.bench.learning.race.perceptron import Perceptron
from hetertrain_lab.bench.learning.race.task import RATES, rows_of
from hetertrain_lab.sim.network import Clock

METHODS = FEDBUFF, FEDADAM, FEDAVG = "FedBuff", "FedAdam", "FedAvg"
POOLED_STEPS, AVERAGED_EVERY_STEPS, EVALUATED_EVERY_STEPS = 16_000, 10, 250
SERVER_DECAY = 0.99
_NO_INTEGERS = np.zeros(0, np.int64)


class Settings(NamedTuple):
    """What is tuned of a baseline."""

    server_rate: float
    local_rate: float
    size: float
    """The updates in a round or buffer."""
    memory: float
    """The server's momentum is ``1 - 1 / memory``."""
    floor: float = 0.0
    """Adam on the server adds this to its divisor."""


def pooled_error(course: Course, steps: int = POOLED_STEPS) -> float:
    """Train on all cars' data with the task's optimiser; return the averaged model's best error."""
    network, average, errors = Perceptron(course), Average(), []
    rows = np.concatenate([rows_of(course.directory, node).numpy() for node in course.nodes()])
    vector = network.initial.copy()
    for step in network.train(vector, rows, steps=steps, rate=RATES[course.optimizer]):
        if step % AVERAGED_EVERY_STEPS == 0:
            mean = average.add(Checkpoint(step, vector.copy(), _NO_INTEGERS))
            if step % EVALUATED_EVERY_STEPS == 0:
                errors.append(network.error(mean.vector))
    return min(errors, default=math.nan)


class Baseline:
    """One run of one of ``METHODS``."""

    def __init__(self, course: Course, method: str, settings: Settings) -> None:
        self._course, self._method, self._settings = course, method, settings
        self._network, self._clock, self._average = Perceptron(course), Clock(), Average()
        self._vector = self._averaged = self._network.initial
        self._first, self._second = np.zeros((2, len(self._vector)), np.float32)
        self._waiting: deque[Turn] = deque()
        self._buffer: list[tuple[Vector, int]] = []
        self._version = self._num_begun = self._num_turns = self._num_steps = self._num_bytes = 0

    def points(self) -> Iterator[Point]:
        """Train for as long as the caller asks for the next evaluation, or the course lasts."""
        course, evaluated, error = self._course, -1, math.nan
        for turn in course.turns():
            self._clock.at(turn.start, partial(self._offer, turn))
        for seconds in range(0, int(course.days * DAY_SECONDS) + 1, EVALUATION_SECONDS):
            with np.errstate(all="ignore"):  # Tuning tries rates that diverge.
                while self._clock.step(seconds):
                    pass
                if evaluated != self._version:
                    evaluated, error = self._version, self._network.error(self._averaged)
            spent = self._num_bytes / 1e6, self._num_turns, self._num_steps
            yield Point(seconds / DAY_SECONDS, error, *(each / course.cars for each in spent))

    def _offer(self, turn: Turn) -> None:
        self._waiting.append(turn)
        self._admit()

    def _admit(self) -> None:
        room = math.inf if self._method == FEDBUFF else self._settings.size * (self._version + 1)
        while self._waiting and self._num_begun < room:
            turn, now = self._waiting.popleft(), self._clock.now
            if now < turn.trip_end:
                self._num_begun += 1
                finish = partial(self._finish, turn, self._vector, self._version)
                self._clock.at(now + turn.seconds, finish)

    def _finish(self, turn: Turn, base: Vector, base_version: int) -> None:
        rows, local = rows_of(self._course.directory, turn.node).numpy(), base.copy()
        for _ in self._network.train(local, rows, steps=turn.steps, rate=self._settings.local_rate):
            self._num_steps += 1
        self._num_turns += 1
        self._num_bytes += base.nbytes * (2 if base_version else 1)  # Version 0 is installed.
        discount = 1 / math.sqrt(1 + self._version - base_version)
        self._buffer.append(((local - base) * discount, len(rows)))
        if len(self._buffer) >= self._settings.size:
            self._step()
            self._admit()

    def _step(self) -> None:
        settings, (deltas, examples) = self._settings, zip(*self._buffer, strict=True)
        delta = np.array(examples, np.float32) @ np.stack(deltas) / sum(examples)
        self._buffer.clear()
        self._first += (delta - self._first) / settings.memory
        self._second += (1 - SERVER_DECAY) * (delta * delta - self._second)
        divisor = 1 if self._method == FEDAVG else np.sqrt(self._second) + settings.floor
        self._vector = self._vector + settings.server_rate * self._first / divisor
        self._version += 1
        model = Checkpoint(self._version, self._vector, _NO_INTEGERS)
        self._averaged = self._average.add(model).vector
