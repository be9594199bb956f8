"""The cloud's evaluator in virtual time, where the service has a thread."""

from collections.abc import Callable
from dataclasses import replace

from hetertrain_cloud.evaluation.evaluator import Evaluated
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.sim.world import World

PAUSE_SECONDS_MAX, PAUSES_MIN = 900.0, 96
"""The pause between evaluations, which shrinks so that a short run has this many."""


class SimulatedEvaluator:
    """Evaluates version 0, and then the newest offered model after each pause. The cloud's data
    never changes here, so no model is evaluated again.
    """

    def __init__(self, world: World, on_result: Callable[[Evaluated], None]) -> None:
        self._world, self._on_result = world, on_result
        self._pause_seconds = min(PAUSE_SECONDS_MAX, world.scenario.seconds / PAUSES_MIN)
        self._waiting: Checkpoint | None = None
        self._free_at = 0.0

    def offer(self, checkpoint: Checkpoint) -> None:
        """Ask for an evaluation, in place of the one that is waiting."""
        if self._waiting is None:
            self._world.clock.at(self._free_at, self.finish)
        self._waiting = checkpoint

    def stop(self) -> None:
        """Forget what is waiting."""
        self._waiting = None

    def finish(self) -> None:
        """Evaluate what is waiting now."""
        model, self._waiting = self._waiting, None
        if model is not None:
            self._free_at = self._world.clock.now + self._pause_seconds
            result = replace(self._world.lesson.in_cloud(model), version=model.version)
            self._on_result(Evaluated(model, model.digest(), result))
