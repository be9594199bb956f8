"""The baseline server with the cars that are online, and with computed transfer times.

Every doubt favours them: links have no overhead, the server takes no time, and a car knows when its
trip ends, so it trains less or stays out instead of losing an update. Each trip adds the steps of
one of our long turns to a car's allowance, and what is left of it expires at midnight.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from hetertrain_bench.baselines.server import Server, StepRule
from hetertrain_bench.pretrained.baselines import Rounds, turn
from hetertrain_bench.pretrained.cars import EVALUATION_SECONDS, NUM_CARS, Mark, Race
from hetertrain_bench.pretrained.workload import accuracy_of
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, IgnitionSpan
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.topics import CLOUD_CELL
from hetertrain_lab.sim.network import Clock
from hetertrain_lab.sim.scenario import plan_vehicles


@dataclass(frozen=True, slots=True)
class Setting:
    """The options of FedAvg or FedBuff (Nguyen et al. 2022, arXiv 2106.06639)."""

    server_rate: float
    rounds_a_trip: int = 1
    """A car divides its allowance among this many updates."""
    buffer_updates: int = 0
    """FedBuff's K. With 0 the method is FedAvg, whose round waits for all cars that began it."""

    @property
    def name(self) -> str:
        """The method's name with its options."""
        method = f"fedbuff of {self.buffer_updates}" if self.buffer_updates else "fedavg"
        return f"{method}, rate {self.server_rate:g}, {self.rounds_a_trip} a trip"


class OnlineRounds:
    """One run of a baseline. ``steps`` counts what each car has trained so far."""

    def __init__(self, race: Race, seed: int, setting: Setting) -> None:
        scenario, self._task = race.scenario(), race.workload.fleet_task(seed)
        self._race, self._setting, self._clock = race, setting, Clock()
        self._plans = plan_vehicles(scenario, CLOUD_CELL)
        self._trainers = [self._task.trainer(n) for n in scenario.learning.nodes(NUM_CARS, seed)]
        self._server = Server(self._task.initial, self._task.layout.buffers())
        self._average, self._averaged = Average(), self._task.initial
        self._waiting: dict[int, tuple[IgnitionSpan, int]] = {}
        """Each idle car's trip, and the rounds that are left of it."""
        self._num_busy = self._num_trips = self._num_bytes = 0
        self.steps, self._allowed = [0] * NUM_CARS, [0] * NUM_CARS
        for car, trips in enumerate(race.trips(seed)):
            for trip in trips:
                self._clock.at(trip.start, partial(self._switch_on, car, trip))

    @property
    def model(self) -> Checkpoint:
        """The newest version."""
        return self._server.model

    def marks(self) -> Iterator[Mark]:
        """Train, and yield the better of the newest and the averaged model every two hours.

        Raises:
            TrainError: a car's loss is not finite.
        """
        version, accuracy = 0, accuracy_of(self.model, self._task)
        for number in range(round(self._race.days * DAY_SECONDS / EVALUATION_SECONDS) + 1):
            now = number * EVALUATION_SECONDS
            while self._clock.step(now):
                pass
            if now % DAY_SECONDS == 0:
                self._allowed = [0] * NUM_CARS
            if version != self.model.version:
                version = self.model.version
                accuracy = max(accuracy_of(m, self._task) for m in (self.model, self._averaged))
            seconds = sum(n * p.step_seconds for n, p in zip(self.steps, self._plans, strict=True))
            yield Mark(
                day=now / DAY_SECONDS,
                accuracy=accuracy,
                megabytes=self._num_bytes / 1e6 / NUM_CARS,
                cpu_minutes=seconds / 60 / NUM_CARS,
                trips=self._num_trips / NUM_CARS,
            )

    def _switch_on(self, car: int, trip: IgnitionSpan) -> None:
        self._num_trips += 1
        self._allowed[car] += self._race.turn_steps(self._plans[car].step_seconds)
        self._trainers[car].reset_optimizer()  # The power cut has erased its state, as on our side.
        self._waiting[car] = trip, self._setting.rounds_a_trip
        self._invite()

    def _invite(self) -> None:
        if self._num_busy and not self._setting.buffer_updates:
            return
        waiting, self._waiting, now = self._waiting, {}, self._clock.now
        # Version 0 is installed, so it needs no download.
        num_bytes = self.model.vector.nbytes * (2 if self.model.version else 1)
        for car, (trip, left) in waiting.items():
            steps_max = math.ceil(self._allowed[car] / left)
            limits = Rounds(trip.end - now, steps_max, learning_rate=math.nan)
            steps, seconds = turn(self._plans[car], limits, num_bytes)
            if steps:
                self._num_busy += 1
                self._allowed[car] -= steps
                ending = partial(self._arrive, car, self.model, steps, num_bytes, (trip, left - 1))
                self._clock.at(now + seconds, ending)

    def _arrive(
        self, car: int, base: Checkpoint, steps: int, num_bytes: int, rest: tuple[IgnitionSpan, int]
    ) -> None:
        trainer = self._trainers[car]
        trainer.load(base.vector, base.integers)
        for _ in range(steps):
            trainer.step()
        # All cars have as many examples, so their updates weigh the same.
        self._server.receive(trainer.node.id, trainer.vector()[0], base)
        self.steps[car] += steps
        self._num_bytes += num_bytes
        self._num_busy -= 1
        size, senders = self._setting.buffer_updates, self._server.senders
        if len(senders) == size or not (size or self._num_busy):
            model = self._server.step(StepRule(self._setting.server_rate))
            self._averaged = self._average.add(model, senders, self._clock.now)
        if rest[1]:
            self._waiting[car] = rest
        self._invite()
