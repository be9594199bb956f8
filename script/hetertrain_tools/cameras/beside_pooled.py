"""Compares cars that train a convolutional network in turns with pooled training.

The fleets are those of ``bench edge``. Each run prints a row when it ends.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from itertools import product
from math import isfinite, nan
from pathlib import Path
from typing import NamedTuple

import torch

from hetertrain.errors import HetertrainError
from hetertrain.task import Node, Task, build_model, make_task, measure
from hetertrain_lab.bench.harness import Results
from hetertrain_lab.bench.learning.month_tasks import anneal
from hetertrain_lab.bench.pretrained.cars import NUM_CARS, RACE
from hetertrain_lab.bench.pretrained.workload import RESNET
from hetertrain_lab.bench.scale.offline import POOLED, SEEDS, Cars, run_fleet
from hetertrain_tools.cameras.tasks import DRIVES, Clothing, Streets
from hetertrain_vehicle.training.allocator import keep_freed_memory

WAYS = POOLED, "direct", "hourly"
POOLED_CHECKPOINTS = 4
FIGURES = "error", "steps", "vehicle_megabytes"


class Case(NamedTuple):
    """A fleet and its task, and the steps and learning rates of pooled training."""

    fleet: Cars[str]
    task: type[Task]
    parameters: Results
    pooled_steps: int
    pooled_rates: tuple[float, ...]


def resnet() -> Case:
    """Return the ten cars of ``bench models``, whose tuning chose the pooled learning rate."""
    parameters = {**RACE.workload.parameters, "test_examples": RESNET.final_examples}
    return Case(Cars("resnet18", NUM_CARS, 2, 3), Clothing, parameters, RESNET.steps, (1e-3,))


def streets(directory: Path) -> Case:
    """Return twelve cars that hold the frames in a folder."""
    fleet = Cars("streets", 12, DRIVES, 3)
    return Case(fleet, Streets, {"directory": str(directory)}, 3000, (5e-3, 2e-2))


def run(case: Case, way: str, seed: int) -> Results:
    """Train in one of ``WAYS``; return the ``FIGURES`` that this way has.

    Raises:
        TaskError: the data or the pretrained weights are not available.
    """
    if way != POOLED:
        return run_fleet(case.fleet, case.task, case.parameters, way, seed)
    node, errors = Node(id="pooled", labels={"index": "0", "of": "1"}, seed=seed), []
    for rate in case.pooled_rates:
        task = make_task(case.task, case.parameters | {"learning_rate": rate})
        model, batches = build_model(task, None, seed), iter(task.train_batches(node))
        stages = anneal(task, model, batches, case.pooled_steps, POOLED_CHECKPOINTS)
        errors += [measure(task, model, None).get("error", nan) for _ in stages]
    return {"error": round(min(filter(isfinite, errors), default=nan), 4)}


def main(argv: Sequence[str] | None = None) -> None:
    """Run the cases that the command line names, on one core."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--streets", type=Path, help="train on these frames, and not ResNet-18")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS)
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    arguments = parser.parse_args(argv)
    case = streets(arguments.streets) if arguments.streets else resnet()
    torch.set_num_threads(1)
    print("task", "way", "seed", *FIGURES, sep="\t")
    try:
        model = build_model(make_task(case.task, case.parameters), None, 0)
        keep_freed_memory(sum(each.numel() for each in model.parameters()))
        for way, seed in product(arguments.ways, arguments.seeds):
            found = run(case, way, seed)
            figures = (found.get(name, "") for name in FIGURES)
            print(case.fleet.task, way, seed, *figures, sep="\t", flush=True)
    except HetertrainError as error:
        parser.exit(2, f"error: {error}\n")


if __name__ == "__main__":
    main()
