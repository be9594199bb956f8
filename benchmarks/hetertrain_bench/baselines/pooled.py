"""Trains one model on the data of all vehicles, as the bound of what a fleet can reach."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import torch

from hetertrain._task import Node
from hetertrain_bench.baselines.tuning import scaled_rate
from hetertrain_core.base.errors import TrainError
from hetertrain_core.evaluation.evaluation import summarise
from hetertrain_lab.baselines.choice import Chooser, Validate, ValidatedModel
from hetertrain_lab.baselines.pooled import Training, candidate_steps, pooled_trainer
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.sim.scenario import Learning

EVALUATIONS = 30


@dataclass(frozen=True, slots=True)
class PooledRun:
    """The models that validation data has chosen during one run."""

    chosen: dict[int, ValidatedModel]
    """For each number of steps that was asked for, the best candidate until then. The version of
    its model is the step at which it was evaluated."""
    last: ValidatedModel
    """The newest candidate. It is the one to score if the validation data is the only data."""
    stopped: str
    """Why training ended early, or empty. The best candidate until then stands for later steps."""
    obstacle: str
    """Why each batch came from one vehicle, or empty if the batches were mixed."""


def train_pooled(
    fleet: FleetTask,
    nodes: Sequence[Node],
    steps: Collection[int],
    *,
    rate_factor: float = 1.0,
    validate: Validate | None = None,
    evaluations: int = EVALUATIONS,
) -> PooledRun:
    """Train one model on the data of all ``nodes``, in this process.

    Args:
        fleet: the task with its parameters. Its seed builds the model and mixes the batches.
        nodes: the vehicles. One node that holds all data gives the cheapest steps.
        steps: the numbers of steps after which the best model so far is wanted.
        rate_factor: the factor on the task's learning rate, as ``tuning.tune`` passes it.
        validate: evaluates a candidate. By default, the task does so on the cloud's data.
        evaluations: the number of candidates besides those at ``steps``.

    Raises:
        TaskError: the task fails on a node, or the direction of its headline metric is unknown.
    """
    torch.set_num_threads(1)
    total, rate = max(steps), scaled_rate(fleet, nodes[0], rate_factor)
    vehicles = [fleet.trainer(node, rate) for node in nodes]
    trainer, obstacle = pooled_trainer(fleet, vehicles, fleet.seed)
    chooser, chosen, stopped = Chooser(fleet, validate), {}, ""
    training = Training(fleet, trainer, chooser, total)
    try:
        for stop in sorted({*candidate_steps(total, evaluations), *steps}):
            while training.done < stop:
                training.step()
            training.evaluate()
            if stop in steps:
                chosen[stop] = chooser.best
    except TrainError as error:
        stopped = str(error)
    chosen = {stop: chosen.get(stop, chooser.best) for stop in steps}
    return PooledRun(chosen, chooser.last, stopped, obstacle)


def final_pooled_metrics(
    learning: Learning, num_vehicles: int, seed: int, steps: int
) -> dict[str, float]:
    """Return the metrics of the last pooled model on the cloud's data, or none if it diverges.

    This is for a scenario without validation data. Its fleet, too, then counts with its last
    averaged model at the task's own learning rate, so that the cloud's data chooses nothing.
    """
    assert learning.task is not None, "only a task has data to pool"
    fleet = FleetTask(learning.task, learning.task_parameters, seed, {}, device=learning.device)
    run = train_pooled(fleet, learning.nodes(num_vehicles, seed), (steps,), evaluations=0)
    return {} if run.stopped else summarise(run.last.results).metrics
