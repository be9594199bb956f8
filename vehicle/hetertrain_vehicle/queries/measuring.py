"""The process that runs a task's ``evaluate`` on a version's file. Its argument is an
``MeasuringRequest`` as JSON, and it writes ``[value, why there is none]`` as JSON on standard
output.

It measures the model as a release has it: ``model(None)`` with the file's weights. So ``local``
tensors are untrained, and a task that builds other frozen tensors than the job's gives no value.
"""

import json
import math
import os
import resource
import signal
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from hetertrain._sandbox.sandbox import explain
from hetertrain_core.base.errors import TaskError


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuringRequest:
    """What to measure, and within which of the owner's limits."""

    task: str
    model: str
    """The path of the version's file."""
    metric: str
    node: dict[str, Any]
    """The fields of the task's ``Node``."""
    import_path: list[str]
    """The agent's, for a task that is installed; empty in a sandbox."""
    seconds: float
    threads: int
    nice: int
    memory_mib: int | None


def measure(order: MeasuringRequest) -> float:
    """Return the metric on this vehicle's held-out data.

    Raises:
        TaskError: there is no finite value. The task's own code may raise anything.
    """
    import torch

    from hetertrain._task import Node, build_model, evaluate, load_model, load_task, read_weights
    from hetertrain._task.device import find_device, place_model
    from hetertrain._task.evaluating import open_batches
    from hetertrain._task.tensors import takes_node
    from hetertrain._task.weights import PARAMETERS_KEY
    from hetertrain_core.evaluation.evaluation import Result
    from hetertrain_vehicle.trainer.process.gpu import Gpu

    torch.set_num_threads(order.threads)
    task = load_task(order.task, json.loads(read_weights(order.model)[1].get(PARAMETERS_KEY, "{}")))
    folders: dict[str, Any] = {
        n: Path(order.node[n]) for n in ("data_directory", "recordings") if order.node.get(n)
    }
    node = Node(**order.node | folders)
    node = replace(node, parameters=task.parameters, device=find_device(node.device))
    Gpu(node.device, order.memory_mib).bound_memory()
    # As in a trainer, a task may split off its held-out data in model(node) or train_batches.
    if takes_node(task.model):
        build_model(task, node)
    model = load_model(task, order.model, {})
    place_model(model, node.device)
    open_batches(task, node)
    metrics, examples = evaluate(task, model, node)
    is_counted = examples is not None
    result = Result(node=node.id, metrics=metrics, examples=examples or 0, is_held_out=is_counted)
    if (value := result.value(order.metric)) is None:
        raise TaskError(result.problem([order.metric]))
    return value


def main() -> None:
    """Carry out one order, within the limits."""
    order = MeasuringRequest(**json.loads(sys.argv[1]))
    signal.alarm(math.ceil(order.seconds))  # In case the parent is killed.
    os.nice(order.nice)
    if order.memory_mib is not None:
        resource.setrlimit(resource.RLIMIT_DATA, (order.memory_mib << 20,) * 2)
    sys.path[:] = order.import_path or sys.path
    with os.fdopen(os.dup(1), "w") as output:
        os.dup2(2, 1)  # A task may print.
        try:
            json.dump([measure(order), ""], output)
        except Exception as error:  # the user's code may raise anything
            cause = explain(error, Path(order.node["data_directory"])) or error
            json.dump([None, f"{type(error).__name__}: {cause}"[:500]], output)
    os._exit(0)  # Threads of the task must not hold up its result.


if __name__ == "__main__":
    main()
