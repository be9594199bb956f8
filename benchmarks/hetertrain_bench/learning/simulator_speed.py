"""Is the simulator fast? The CPU time of a fleet, beside a plain PyTorch loop with the same steps.

The fleet is that of ``hetertrain try --step-seconds 1``. A step of a few milliseconds stands for a
second there, so each step is an order of its own, and an update holds only about ten of them.
The loop trains one model on the same vehicles' batches, and makes the same evaluations. The two
take turns, so that a busy machine slows both alike.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import cycle

import torch
from torch import Tensor, nn

from hetertrain._task import Node, Task
from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.learning.stability.data import PIXELS, small_digits
from hetertrain_bench.learning.stability.models import perceptron
from hetertrain_lab.digits import NUM_DIGITS
from hetertrain_lab.driving import Batch, shuffled_batches
from hetertrain_lab.sim.refusals import ExplainedFleet
from hetertrain_lab.sim.scenario import Learning, Scenario, VehicleGroup
from hetertrain_lab.sim.simulator import memory_directory

VEHICLES = VehicleGroup(
    count=6, step_seconds=(10**-0.5, 10**0.5), rate_bits_per_second=(1e6, 100e6), step_jitter=0.1
)
SECONDS, QUICK_SECONDS = 120.0, 15.0
EVALUATION_SECONDS = 6.0
HELD_OUT_EXAMPLES = 64
SIDE, WIDTH = 14, 60
SEED = 1


class Perceptron(Task):
    """An MLP learns small digits with Adam."""

    headline_metric, headline_direction = "loss", "min"
    batch_examples = 448
    """Chosen so that the three tasks' steps are spread from 1.5 to 4 ms on a quiet machine."""

    def model(self, node: Node | None = None) -> nn.Module:
        """Build three hidden layers."""
        del node
        return perceptron(nn.ReLU, PIXELS, 64, 64, 64, NUM_DIGITS)

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield (pixels, labels) of the node's own examples without end."""
        return shuffled_batches(*small_digits().share(node), self.batch_examples, node.order_seed)

    def examples(self, node: Node) -> int:
        """Count the node's examples."""
        return len(small_digits().share(node)[1])

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the cross-entropy."""
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure the loss on a few images, so that evaluations do not dilute the comparison."""
        del node
        pixels, labels = (each[:HELD_OUT_EXAMPLES] for each in small_digits().held_out)
        with torch.no_grad():
            return {"loss": float(self.loss(model, (pixels, labels))), "examples": len(labels)}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build Adam with its defaults."""
        return torch.optim.Adam(model.parameters())


class BatchNorm(Perceptron):
    """A network with BatchNorm learns the same."""

    batch_examples = 80

    def model(self, node: Node | None = None) -> nn.Module:
        """Build a convolution and two hidden layers, each normalised."""
        del node
        return nn.Sequential(
            nn.Unflatten(1, (1, SIDE, SIDE)),
            *(nn.Conv2d(1, 16, 4, 2, 1), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten()),
            *(nn.Linear(4 * PIXELS, 48), nn.BatchNorm1d(48), nn.ReLU()),
            *(nn.Linear(48, 48), nn.BatchNorm1d(48), nn.ReLU(), nn.Linear(48, NUM_DIGITS)),
        )


class Transformer(Perceptron):
    """A transformer learns the same, with a digit's halves as its tokens."""

    batch_examples = 16

    def model(self, node: Node | None = None) -> nn.Module:
        """Build two encoder layers."""
        del node
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, 0.0, batch_first=True)
        return nn.Sequential(
            *(nn.Unflatten(1, (2, -1)), nn.Linear(PIXELS // 2, WIDTH)),
            *(nn.TransformerEncoder(layer, 2), nn.Flatten(), nn.Linear(2 * WIDTH, NUM_DIGITS)),
        )


TASKS = {"mlp": Perceptron, "batch_norm": BatchNorm, "transformer": Transformer}


class PlainLoop:
    """Trains one model with PyTorch alone, and counts the CPU time that this takes."""

    def __init__(self, task: Task, nodes: tuple[Node, ...]) -> None:
        self._task, self._nodes, self._model = task, nodes, task.model(None)
        self._optimizer = task.optimizer(self._model)
        self._batches = cycle([iter(task.train_batches(node)) for node in nodes])
        self.num_steps = self.num_evaluations = 0
        self.cpu_seconds = 0.0

    def catch_up(self, num_steps: int, num_evaluations: int) -> None:
        """Go on until it has made so many steps, and so many evaluations on every node."""
        began, task, model = time.process_time(), self._task, self._model
        for _ in range(self.num_steps, num_steps):
            self._optimizer.zero_grad()
            task.loss(model, next(next(self._batches))).backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
            self._optimizer.step()
        model.eval()
        for node in self._nodes * (num_evaluations - self.num_evaluations):
            task.evaluate(model, node)
        model.train()
        self.num_steps, self.num_evaluations = num_steps, num_evaluations
        self.cpu_seconds += time.process_time() - began


def measure(bench: Bench) -> Results:
    """Return a row for each task: the CPU time of a step in the fleet and in the loop."""
    rows = []
    for name, task in TASKS.items():
        _compare(task, 1.0)  # Imports, data and first calls are no cost of a step.
        rows.append({"task": name} | _compare(task, bench.choose(SECONDS, QUICK_SECONDS)))
        bench.on_progress(len(rows) / len(TASKS))
    return {"speed": rows}


def _compare(task: type[Task], seconds: float) -> Results:
    learning = Learning(task=f"{__name__}:{task.__name__}", measures_on_nodes=True, averages=True)
    scenario = Scenario(
        name="speed",
        seconds=seconds,
        evaluation_seconds=EVALUATION_SECONDS,
        pacing="fixed",
        installed=True,
        vehicles=(VEHICLES,),
        learning=learning,
    )
    loop = PlainLoop(task(), learning.nodes(VEHICLES.count, SEED))

    def take_turn(_now: float) -> None:
        # Long turns let the loop run with warm caches, as it would alone.
        if len(fleet.evaluations) > loop.num_evaluations:
            loop.catch_up(fleet.num_steps, len(fleet.evaluations))

    began = time.process_time()
    with memory_directory() as directory:
        fleet = ExplainedFleet(scenario, SEED, directory, is_checked=False, on_progress=take_turn)
        result = fleet.run()
    fleet_seconds = time.process_time() - began - loop.cpu_seconds
    loop.catch_up(result.steps, len(result.evaluations))
    return {
        "weights": fleet.layout.size,
        "steps": result.steps,
        "updates": result.updates,
        "versions": result.versions,
        "loop_ms_per_step": round(1000 * loop.cpu_seconds / result.steps, 2),
        "fleet_ms_per_step": round(1000 * fleet_seconds / result.steps, 2),
        "ratio": round(fleet_seconds / loop.cpu_seconds, 2),
    }
