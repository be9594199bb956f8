"""The other sides of ``bench models``: pooled training, and synchronous rounds with a deadline.

Rounds drive the baseline server, with computed transfer times. Every doubt favours them: links have
no overhead, the server takes no time, a vehicle that would be late transfers nothing, and vehicles
keep their optimiser's state. They begin with version 0 installed, as ours do.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import count

from hetertrain._task import Node
from hetertrain_bench.baselines.server import Server, StepRule
from hetertrain_bench.pretrained.workload import Point, Run, Workload, accuracy_of
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.topics import CLOUD_CELL
from hetertrain_lab.baselines.choice import Chooser
from hetertrain_lab.baselines.pooled import Training
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.sim.scenario import NodePlan, plan_vehicles

POOLED_EVALUATIONS = 8
ADAM_MEMORY, ADAM_FLOOR = 10, 1e-3
"""As Reddi et al. 2020 recommend (arXiv 2003.00295)."""


@dataclass(frozen=True, slots=True)
class Rounds:
    """The settings of FedAvg or FedAdam. Each vehicle trains for as long as lets its update arrive
    by the deadline, and a round ends once all such updates are in.
    """

    deadline_seconds: float
    steps_max: int
    """Of one vehicle in one round."""
    learning_rate: float
    server_rate: float = 1.0
    is_adam: bool = False

    @property
    def name(self) -> str:
        """The method's name."""
        return "FedAdam" if self.is_adam else "FedAvg"

    @property
    def rule(self) -> StepRule:
        """The server's step."""
        adam = StepRule(self.server_rate, ADAM_MEMORY, ADAM_FLOOR)
        return adam if self.is_adam else StepRule(self.server_rate)


def pooled(
    workload: Workload,
    seed: int,
    learning_rate: float,
    *,
    on_point: Callable[[Point], None] = lambda _point: None,
    evaluations: int = POOLED_EVALUATIONS,
) -> Run:
    """Train the workload's steps on all data at the fastest vehicle's speed. The curve has about
    ``evaluations`` points. The last averaged model counts, as on our side.
    """
    task, curve = workload.fleet_task(seed), []
    node, chooser = Node(id="pooled", labels={"index": "0", "of": "1"}, seed=seed), Chooser(task)
    training = Training(task, task.trainer(node, learning_rate), chooser, workload.steps)
    step_seconds = min(plan.step_seconds for plan in plan_vehicles(workload.scenario(), CLOUD_CELL))
    for step in range(1, workload.steps + 1):
        training.step()
        if (workload.steps - step) % math.ceil(workload.steps / evaluations) == 0:
            training.evaluate()
            seconds = step * step_seconds
            accuracy = chooser.last.results[0].metrics.get("accuracy", math.nan)
            curve.append(
                Point(seconds=seconds, steps=step, megabytes=0.0, bytes_up=0, accuracy=accuracy)
            )
            on_point(curve[-1])
    return Run(curve=curve, final_accuracy=workload.final_accuracy(chooser.last.model, seed))


def in_rounds(
    workload: Workload,
    seed: int,
    rounds: Rounds,
    *,
    target: float,
    seconds_max: float,
    on_point: Callable[[Point], None] = lambda _point: None,
    on_models: Callable[[tuple[Checkpoint, Checkpoint]], None] = lambda _models: None,
) -> list[Point]:
    """Train until the target or the time is reached. Each round counts with the better of its own
    model and the average that our side uses; ``on_models`` gets both.
    """
    task, average, curve = workload.fleet_task(seed), Average(), []
    for model, point in _models(workload, task, rounds, seed=seed, seconds_max=seconds_max):
        on_models(both := (model, average.add(model)))
        point["accuracy"] = max(accuracy_of(each, task) for each in both)
        curve.append(point)
        on_point(point)
        if point["accuracy"] >= target:
            break
    return curve


def turn(plan: NodePlan, rounds: Rounds, num_bytes: int) -> tuple[int, float]:
    """Return the steps and the seconds of a vehicle that transfers so much in a round; both are 0
    if it cannot meet the deadline.
    """
    link = plan.shape
    transfer = 8 * num_bytes / link.rate_bits_per_second + 2 * link.latency_seconds
    steps = min(int((rounds.deadline_seconds - transfer) / plan.step_seconds), rounds.steps_max)
    return (steps, transfer + steps * plan.step_seconds) if steps > 0 else (0, 0.0)


def _models(
    workload: Workload, task: FleetTask, rounds: Rounds, *, seed: int, seconds_max: float
) -> Iterator[tuple[Checkpoint, Point]]:
    scenario = workload.scenario()
    plans = plan_vehicles(scenario, CLOUD_CELL)
    nodes = scenario.learning.nodes(len(plans), seed)
    trainers = [task.trainer(node, rounds.learning_rate) for node in nodes]
    server, model = Server(task.initial, task.layout.buffers()), task.initial
    spent = Point(seconds=0.0, steps=0, megabytes=0.0, bytes_up=0, accuracy=math.nan)
    for number in count(1):
        num_bytes = model.vector.nbytes * min(number, 2)  # The first round needs no download.
        turns = [turn(plan, rounds, num_bytes) for plan in plans]
        present = [(each, steps) for each, (steps, _) in zip(trainers, turns, strict=True) if steps]
        spent["seconds"] += max(seconds for _, seconds in turns)
        if not present or spent["seconds"] > seconds_max:
            return
        for trainer, steps in present:
            trainer.load(model.vector, model.integers)
            for _ in range(steps):
                trainer.step()
            server.receive(trainer.node.id, trainer.vector()[0], model, task.examples(trainer))
            spent["steps"] += steps
            spent["megabytes"] += num_bytes / 1e6
            spent["bytes_up"] += model.vector.nbytes
        model = server.step(rounds.rule)
        yield model, spent.copy()
