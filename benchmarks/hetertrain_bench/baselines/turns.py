"""The baseline server with a scenario's cars, which train in turns on the simulator's trips.

FedAvg and FedAdam give a round to the next cars that are due. Further cars wait for the next round
while their trips last. FedBuff lets all train at once, and steps with Adam. Transfers take no time,
a turn that has begun always arrives, and models travel as dense float32.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from hetertrain._task import Node
from hetertrain_bench.baselines.server import Server, StepRule
from hetertrain_cloud.forecast.schedule import IgnitionSpan, plan_trips
from hetertrain_core.base.errors import SettingsError, TrainError
from hetertrain_core.learning import algorithm
from hetertrain_core.learning.layout import Vector
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.topics import CLOUD_CELL
from hetertrain_lab.baselines.choice import Chooser, ValidatedModel
from hetertrain_lab.sim.learning.arrival import with_share
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.sim.learning.gpu_trainer import make_room
from hetertrain_lab.sim.network import Clock
from hetertrain_lab.sim.scenario import Scenario, plan_vehicles
from hetertrain_vehicle.trainer.trainer import Trainer

METHODS = FEDBUFF, FEDADAM, FEDAVG = "FedBuff", "FedAdam", "FedAvg"


class BaselineSettings(NamedTuple):
    """What is tuned of one of ``METHODS``."""

    server_rate: float
    local_rate: float
    size: float
    """The updates in a round or buffer."""
    memory: float
    """The server's momentum is ``1 - 1 / memory``."""
    floor: float = 0.0
    """Adam on the server adds this to its divisor."""


class OfferedTurn(NamedTuple):
    """A car's offer to train. It stands from ``start`` until ``trip_end``, both in seconds."""

    start: float
    trip_end: float
    node: Node
    examples: int
    steps: int
    seconds: float


class Round(NamedTuple):
    """A new version, as the arguments of ``Average.add`` and ``Chooser.add``."""

    model: Checkpoint
    senders: list[str]
    seconds: float


class ServerRun(NamedTuple):
    """The models that validation data has chosen during one run."""

    chosen: dict[int, ValidatedModel]
    """The best candidate so far, by the steps that all cars had made."""
    stopped: str
    """Why training ended early, or empty."""


def trips_of(scenario: Scenario, seed: int) -> list[list[IgnitionSpan]]:
    """Return each car's trips, as the simulator plans them.

    Raises:
        SettingsError: a group of vehicles has no ``schedule``.
    """
    trips = []
    for number, group in enumerate(scenario.vehicles):
        if group.schedule is None:
            raise SettingsError("a baseline that trains in turns needs vehicles with a schedule")
        trips += plan_trips(group.schedule, group.count, scenario.seconds, f"{seed} {number}")
    return trips


def plan_turns(
    scenario: Scenario, seed: int, count: Callable[[Node], int], steps: int | None = None
) -> list[OfferedTurn]:
    """Return, in order, the turns that our rules would allow if the job never rested.

    Args:
        scenario: the fleet.
        seed: that of its simulation.
        count: returns the number of a node's examples.
        steps: the length of a turn, as far as a car's speed allows. By default, it is the least
            that a long turn has with the car's examples.

    Raises:
        SettingsError: a group of vehicles has no ``schedule``.
    """
    rules, plans, turns = RECIPE.schedule, plan_vehicles(scenario, CLOUD_CELL), []
    learning = scenario.learning
    cars = zip(learning.nodes(len(plans), seed), trips_of(scenario, seed), plans, strict=False)
    for node, trips, plan in cars:
        most = min(rules.turn_steps_max, int(rules.turn_seconds_max / plan.step_seconds) + 1)
        held, examples, due = node, count(node), 0.0
        for number, trip in enumerate(trips, 1):
            if learning.arrives:
                held = with_share(node, number / len(trips), learning.drift)
                examples = count(held)
            least = algorithm.long_turn_steps(examples, rules.turn_steps, most, rules)
            length = min(steps or least, most)
            while (start := max(trip.start, due)) < trip.end:
                seconds = length * plan.step_seconds
                turns.append(OfferedTurn(start, trip.end, held, examples, length, seconds))
                due = start + rules.turn_interval_seconds
    return sorted(turns, key=lambda turn: turn.start)


class Baseline:
    """One run of one of ``METHODS``. Its ``num_`` attributes count what all cars have spent."""

    def __init__(
        self,
        server: Server,
        turns: Iterable[OfferedTurn],
        train: Callable[[OfferedTurn, Checkpoint], Vector],
        *,
        method: str,
        settings: BaselineSettings,
    ) -> None:
        """``train`` makes a turn's steps from a version, and returns the car's model."""
        self._server, self._train, self._size = server, train, settings.size
        self._is_buffered, floor = method == FEDBUFF, None if method == FEDAVG else settings.floor
        self._rule = StepRule(settings.server_rate, settings.memory, floor)
        self._clock, self._waiting, self._made = Clock(), deque[OfferedTurn](), deque[Round]()
        self._num_begun = self.num_turns = self.num_steps = self.num_bytes = 0
        for turn in turns:
            self._clock.at(turn.start, partial(self._offer, turn))

    def rounds(self, until_seconds: float = math.inf) -> Iterator[Round]:
        """Train until a virtual time, or for as long as there are turns; yield each version.

        Raises:
            TrainError: a car's loss is not finite.
        """
        while self._clock.step(until_seconds):
            if self._made:
                yield self._made.popleft()

    def _offer(self, turn: OfferedTurn) -> None:
        self._waiting.append(turn)
        self._admit()

    def _admit(self) -> None:
        base = self._server.model
        room = math.inf if self._is_buffered else self._size * (base.version + 1)
        while self._waiting and self._num_begun < room:
            turn, now = self._waiting.popleft(), self._clock.now
            if now < turn.trip_end:
                self._num_begun += 1
                self._clock.at(now + turn.seconds, partial(self._finish, turn, base))

    @np.errstate(all="ignore")  # Tuning tries rates that diverge.
    def _finish(self, turn: OfferedTurn, base: Checkpoint) -> None:
        server = self._server
        server.receive(turn.node.id, self._train(turn, base), base, turn.examples)
        self.num_turns += 1
        self.num_steps += turn.steps
        self.num_bytes += base.vector.nbytes * (2 if base.version else 1)  # Version 0 is installed.
        if len(senders := server.senders) >= self._size:
            self._made.append(Round(server.step(self._rule), senders, self._clock.now))
            self._admit()


class Cars:
    """Trains any task's cars with none of the fleet's learning rules."""

    def __init__(self, fleet: FleetTask, learning_rate: float) -> None:
        self._fleet, self._learning_rate = fleet, learning_rate
        self._trainers: dict[str, Trainer] = {}

    def train(self, turn: OfferedTurn, base: Checkpoint) -> Vector:
        """Make a turn's steps from a version with a new optimiser, and return the car's model.

        Raises:
            TaskError, TrainError: the task fails on this car, or its loss is not finite.
        """
        trainer = earlier = self._trainers.get(turn.node.id)
        if trainer is None or trainer.node.labels != turn.node.labels:  # More data has arrived.
            trainer = self._fleet.trainer(turn.node, self._learning_rate)
            if earlier is not None:
                trainer.restore(earlier.personal())
            self._trainers[turn.node.id] = trainer
        make_room(trainer)
        trainer.load(base.vector, base.integers)
        for _ in range(turn.steps):
            trainer.step()
        trainer.reset_optimizer()  # The ignition erases its state, as on our side.
        trainer.model.zero_grad()
        return trainer.vector()[0]


def train_in_turns(
    fleet: FleetTask,
    turns: Iterable[OfferedTurn],
    method: str,
    settings: BaselineSettings,
    steps: Sequence[int],
) -> ServerRun:
    """Train a task with one of ``METHODS``, and with a job's averaging and selection.

    The first version after each of the ascending ``steps`` is a candidate. The run ends after the
    last of them, or with the last turn. After a divergence, the best candidate so far stands for
    all later steps.

    Raises:
        TaskError: the task fails on a car, or the direction of its headline metric is unknown.
    """
    server, cars = Server(fleet.initial, fleet.layout.buffers()), Cars(fleet, settings.local_rate)
    baseline = Baseline(server, turns, cars.train, method=method, settings=settings)
    chooser, due, chosen = Chooser(fleet), deque(steps), dict[int, ValidatedModel]()
    try:
        for made in baseline.rounds():
            with np.errstate(all="ignore"):
                chooser.add(*made)
            if baseline.num_steps >= due[0]:
                chooser.evaluate()
                chosen[baseline.num_steps] = chooser.best
                due = deque(each for each in due if each > baseline.num_steps)
                if not due:
                    break
    except TrainError as error:
        return ServerRun(chosen | dict.fromkeys(due, chooser.best), str(error))
    return ServerRun(chosen, "")
