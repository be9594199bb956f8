"""What a process of any side does for the race. It speaks to ``race`` through files in its
working directory, and imports only numpy.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hetertrain_bench.rivals.learner import Floats, Learner

JOB = "rivals"
START_SECONDS_MAX = 300.0
FLARE_FILTERS: dict[float, str | None] = {8: "adaquant", 16: "float16", 32: None}
"""FLARE's quantisers that need no GPU, by the bits that a value has at most in practice."""
_HERE = Path()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeArguments:
    """What a node's process is told, as JSON."""

    index: int
    port: int
    seed: int
    learning_rate: float
    step_seconds: float
    round_steps: int
    """For the peers only."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerArguments:
    """What the server's process is told, as JSON."""

    port: int
    num_nodes: int
    scheme: str
    """Flower's strategy, FLARE's recipe, or our policy."""
    options: dict[str, float]


class PacedLearner:
    """Sleeps to be as slow as its node, and logs how long its steps took."""

    def __init__(self, order: NodeArguments, folder: Path = _HERE) -> None:
        with np.load(folder / f"data-{order.index}.npz") as data:
            examples = data["pixels"], data["labels"]
        self.learner = Learner(examples, order.learning_rate, (order.seed, order.index))
        self._step_seconds = order.step_seconds
        self._ready, self._go = folder / f"ready-{order.index}", folder / "go"
        self._log = folder / f"steps-{order.index}.jsonl"

    def train(self, weights: Floats, steps: int, is_due: Callable[[], bool] | None = None) -> int:
        """Train in place for ``steps``, or until something ``is_due``; return the steps made.

        Steps that nothing can interrupt are made at once and followed by one sleep. That takes
        the same time, and much less of the processor.
        """
        self._await_start()
        began, made = time.monotonic(), 0
        while made < steps and not (made and is_due and is_due()):
            self.learner.step(weights)
            made += 1
            if is_due or made == steps:
                time.sleep(max(0.0, began + made * self._step_seconds - time.monotonic()))
        with self._log.open("a", encoding="utf-8") as log:
            log.write(json.dumps([began, time.monotonic(), made]) + "\n")
        return made

    def _await_start(self) -> None:
        """Make no step before all nodes hold the first model, which starts the clock."""
        if not self._go.exists():
            self._ready.touch()
            await_start(self._go.exists, 0.02)


def await_start(is_ready: Callable[[], bool], pause_seconds: float) -> None:
    """Wait for something that the race needs to start.

    Raises:
        TimeoutError: it did not come.
    """
    deadline = time.monotonic() + START_SECONDS_MAX
    while not is_ready():
        if time.monotonic() > deadline:
            raise TimeoutError("the race did not start")
        time.sleep(pause_seconds)


def hand_in(weights: Floats, folder: Path = _HERE) -> None:
    """Leave a global model for the referee, named by the machine's monotonic clock."""
    name = f"model-{time.monotonic_ns():020d}.npy"
    np.save(folder / "next.npy", weights)
    (folder / "next.npy").rename(folder / name)


def main(serve: Callable[[ServerArguments], None], train: Callable[[NodeArguments], None]) -> None:
    """Be ``server ORDER`` or ``node ORDER``, until standard input closes."""

    def end_with_race() -> None:
        os.read(sys.stdin.fileno(), 1)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=end_with_race, daemon=True).start()
    if sys.argv[1] == "server":
        serve(ServerArguments(**json.loads(sys.argv[2])))
    else:
        train(NodeArguments(**json.loads(sys.argv[2])))
