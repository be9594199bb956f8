"""Nodes that step on demand, for tests that are not about learning.

Such a node is a real agent. Its trainer is a thread of the test, which needs no PyTorch: a step
moves a line's weight and bias a little towards ``TARGET``. Unless the test asks for steps, the node
only answers evaluations and synchronisations.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from multiprocessing.connection import Connection, Pipe

import numpy as np

from hetertrain._arrays import layout_of_arrays
from hetertrain_core.protocol.description import ModelDescription
from hetertrain_core.protocol.messages import TrainCommand, Trained
from hetertrain_core.transport.pipes.pipe import TrainerEnd, TrainerReady
from tests.support.waiting import wait_until

INITIAL = {"weight": np.zeros((1, 1), np.float32), "bias": np.zeros(1, np.float32)}
"""The tensors of ``torch.nn.Linear(1, 1)``, so that the nodes also fit a task with that model."""
TARGET, RATE, EXAMPLES = 2.0, 1e-4, 10_000
"""At this rate a model still improves after ten minutes of steps."""
STEP_SECONDS, IDLE_SECONDS = 0.02, 1.0


class Steps:
    """The trainers of one fleet's stepping nodes. Each ends with its agent."""

    def __init__(self) -> None:
        self._num_demands = 0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Let the nodes step during the block. Their last updates may arrive after it."""
        self._num_demands += 1
        try:
            yield
        finally:
            self._num_demands -= 1

    def until(self, condition: Callable[[], bool], what: str) -> None:
        """Let the nodes step until ``condition`` holds, with the deadline of ``wait_until``."""
        with self.running():
            wait_until(condition, what)

    def start_trainer(self) -> Connection:
        """Return the pipe to a new trainer. Close it once the agent's process has its copy."""
        ours, theirs = Pipe()
        threading.Thread(target=self._serve, args=(ours,), daemon=True).start()
        return theirs

    def _serve(self, connection: Connection) -> None:
        layout = layout_of_arrays(INITIAL, (), ())
        ready = TrainerReady(
            examples=EXAMPLES,
            layout=layout.digest,
            size=layout.size,
            label="",
            description=ModelDescription(layout).to_bytes(),
            adapts=True,
        )
        with closing(TrainerEnd(connection, layout.size)) as pipe, suppress(EOFError, OSError):
            pipe.ready(ready)
            while True:
                if isinstance(order := pipe.receive(), TrainCommand):
                    pipe.report(self._carry_out(order, pipe))

    def _carry_out(self, order: TrainCommand, pipe: TrainerEnd) -> Trained:
        distance, steps, metrics = TARGET - pipe.vector, 0, {}
        # Each poll ends early if the agent interrupts its order.
        if order.measures:
            metrics = {"score": 1 - float(np.abs(distance).mean()) / TARGET}
        elif self._num_demands:
            steps = 1 if pipe.poll(order.steps * STEP_SECONDS) else order.steps
            pipe.vector[:] += steps * RATE * distance
        else:
            pipe.poll(IDLE_SECONDS)
        return Trained(
            steps=steps, seconds=steps * STEP_SECONDS, loss=None, integers=(), metrics=metrics
        )
