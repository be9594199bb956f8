"""How much sooner does a grown model learn a task that has gained a signal and a class?

Four cars classify generated windows with a convolutional network that has BatchNorm. The second
month inserts a signal and a class in the middle of their lists. The new class looks like an old one
in the old signals, so it can be learnt only through the new signal. One job starts from the first
month's last model, and one starts fresh. Both have the same cars, data and length.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable
from functools import cache
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from pydantic import BaseModel
from safetensors.numpy import save_file
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from hetertrain._task import Batch, Node, Task
from hetertrain._task.names import names_metadata
from hetertrain_bench.harness import Bench, Results, Target, medians, missed
from hetertrain_lab.sim.scenario import Learning, Scenario, VehicleGroup
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from hetertrain_lab.sim.world import VersionMetrics

SEEDS = (21, 22, 23)
SIGNALS = ("along", "across", "lane", "vertical", "yaw", "speed")
CLASSES = ("calm", "brisk", "drowsy", "erratic", "towing", "queueing")
NEW_SIGNAL, NEW_CLASS = SIGNALS.index("lane"), CLASSES.index("drowsy")
NUM_CARS, WINDOW, WINDOWS, HELD_OUT_WINDOWS = 4, 32, 4000, 2000
NOISE = 1.6
SECONDS, QUICK_SECONDS = 100.0, 10.0
"""Of each job, in virtual time. A car makes about 1,000 steps in the longer one."""
EVALUATIONS, FINAL_EVALUATIONS = 60, 5
CASES: dict[str, dict[str, Any]] = {
    "level": {"cue": "level"},
    "rhythm": {"cue": "rhythm"},
    "rhythm, wider": {"cue": "rhythm", "width": 20},
}
"""The second month's parameters. A rhythm has no mean, so weights of 0 get little gradient."""
TARGETS = {"times_sooner": Target(at_least=2.0)}


class GrowingTask(Task):
    """Classifies windows in which each class has its own rhythm in each signal."""

    class Parameters(BaseModel):
        """The month, the data and the model's width."""

        cue: Literal["", "level", "rhythm"] = ""
        """How the new signal shows the new class; empty: it is the first month."""
        world: int = 0
        """The seed of the classes' rhythms."""
        width: int = 16

    headline_metric, headline_direction = "error", "min"

    def __init__(self) -> None:
        self.input_signals = _present(SIGNALS, NEW_SIGNAL, self.parameters.cue)
        self.output_classes = _present(CLASSES, NEW_CLASS, self.parameters.cue)

    def model(self, node: Node | None) -> nn.Module:
        """Build three strided convolutions and a linear head."""
        del node
        layers: list[nn.Module] = []
        for before, after in pairwise((len(self.input_signals), self.parameters.width, 32, 32)):
            layers += nn.Conv1d(before, after, 5, 2, 2), nn.BatchNorm1d(after), nn.ReLU()
        head = nn.Linear(32, len(self.output_classes))
        return nn.Sequential(*layers, nn.AdaptiveAvgPool1d(1), nn.Flatten(), head)

    def inputs(self) -> Tensor:
        """Return zeros of shape (batch, signals, time)."""
        return torch.zeros(2, len(self.input_signals), WINDOW)

    def train_batches(self, node: Node) -> DataLoader[Any]:
        """Return the car's windows of this month."""
        data = TensorDataset(*self._draw(1 + int(node.labels["index"]), WINDOWS))
        return DataLoader(data, batch_size=32, shuffle=True, drop_last=True)

    def examples(self, node: Node) -> int:
        """Count a car's windows."""
        del node
        return WINDOWS

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the cross-entropy."""
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Return Adam."""
        return torch.optim.Adam(model.parameters(), 3e-3)

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Return the share of wrong windows, among all and among those of the third class."""
        del node
        windows, classes = self._draw(0, HELD_OUT_WINDOWS)
        with torch.no_grad():
            is_wrong = (model(windows).argmax(1) != classes).float()
        third = is_wrong[classes == NEW_CLASS]
        return {"error": is_wrong.mean().item(), "third_error": third.mean().item()}

    def _draw(self, source: int, count: int) -> tuple[Tensor, Tensor]:
        return _windows(self.parameters.world, self.parameters.cue, source, count)


@cache
def _windows(world: int, cue: str, source: int, count: int) -> tuple[Tensor, Tensor]:
    """Draw a month's windows of shape (count, signals, time), and their classes' positions."""
    cycles = np.random.default_rng(world).uniform(1, 10, (len(CLASSES), len(SIGNALS)))
    cycles[NEW_CLASS] = cycles[0]
    rng = np.random.default_rng((world, source, bool(cue)))
    classes = _present(range(len(CLASSES)), NEW_CLASS, cue)
    labels = rng.integers(len(classes), size=count)
    rows = np.array(classes)[labels]
    turns = cycles[rows, :, None] * np.arange(WINDOW) / WINDOW
    values = np.sin(2 * np.pi * (turns + rng.random((count, len(SIGNALS), 1))))
    shown = 2 * values[:, NEW_SIGNAL] if cue == "rhythm" else 1.0
    values[:, NEW_SIGNAL] = shown * (rows == NEW_CLASS)[:, None]
    values = (values + rng.normal(0, NOISE, values.shape)).astype(np.float32)
    signals = _present(range(len(SIGNALS)), NEW_SIGNAL, cue)
    return torch.from_numpy(values[:, signals]), torch.from_numpy(labels)


def _present[T](entries: Iterable[T], new: int, cue: str) -> list[T]:
    return [each for place, each in enumerate(entries) if cue or place != new]


def run(bench: Bench) -> Results:
    """Measure each case with each seed, and the medians of each case."""
    jobs = [(seed,) for seed in bench.choose_seeds(SEEDS)]
    by_seed = bench.run_jobs(run_one, jobs, bench.choose(SECONDS, QUICK_SECONDS)).values()
    rows = [row for each in by_seed for row in each]
    figures = [name for name in rows[0] if name not in ("case", "seed")]
    cases = {case: medians([r for r in rows if r["case"] == case], figures) for case in CASES}
    failures = [each for case in CASES for each in missed(cases[case], TARGETS, case)]
    return {**cases, "runs": rows, "failures": failures}


def run_one(seed: int, seconds: float) -> list[Results]:
    """Train the first month, and then each case from that model and from a fresh one."""
    rows = []
    with tempfile.TemporaryDirectory(prefix="hetertrain-grow-") as folder:
        _train(seed, seconds, {}, saves=(file := Path(folder) / "first.safetensors"))
        for case, parameters in CASES.items():
            grown, fresh = (_train(seed, seconds, parameters, start) for start in (file, None))
            rows.append({"case": case, "seed": seed} | _compare(grown, fresh))
    return rows


def _compare(grown: list[VersionMetrics], fresh: list[VersionMetrics]) -> Results:
    target = _final(fresh)
    return {
        "times_sooner": _reached(fresh, target) / _reached(grown, target),
        "fresh_seconds": _reached(fresh, target),
        "grown_seconds": _reached(grown, target),
        "fresh_final_error": target,
        "grown_final_error": _final(grown),
    }


def _train(
    seed: int,
    seconds: float,
    parameters: dict[str, Any],
    start: Path | None = None,
    saves: Path | None = None,
) -> list[VersionMetrics]:
    """Run one job, and return its evaluations. ``saves`` gets its last averaged model."""
    learning = Learning(
        task=f"{__name__}:GrowingTask",
        task_parameters=parameters | {"world": seed},
        averages=True,
        initial_model=start,
    )
    scenario = Scenario(
        name="grow",
        installed=True,
        seconds=seconds,
        evaluation_seconds=seconds / EVALUATIONS,
        pacing="fixed",
        vehicles=(VehicleGroup(count=NUM_CARS, step_seconds=(0.05, 0.2)),),
        learning=learning,
    )
    with memory_directory() as directory:
        fleet = SimulatedFleet(scenario, seed, directory, is_checked=False)
        result = fleet.run()
    if saves is not None and fleet.lesson.task is not None:
        tensors = fleet.layout.unflatten(fleet._newest.vector, fleet._newest.integers)
        arrays = {name: np.array(each) for name, each in tensors.items()}
        save_file(arrays, saves, names_metadata(fleet.lesson.task))
    return list(result.evaluations)


def _final(evaluations: list[VersionMetrics]) -> float:
    return float(np.mean([each.metrics["error"] for each in evaluations[-FINAL_EVALUATIONS:]]))


def _reached(evaluations: list[VersionMetrics], target: float) -> float:
    """Return the seconds until a trained version first has at most this error."""
    return next((e.seconds for e in evaluations if e.version and e.metrics["error"] <= target), inf)
