"""Evaluates versions on the cloud's held-out data, in a thread that never delays aggregation."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from math import inf, isclose
from typing import TYPE_CHECKING

import numpy as np

from hetertrain._task import Task, evaluate, write_tensors
from hetertrain._task.failures import cause_of
from hetertrain._task.gpu_fallback import has_ended, is_gpu_fault, without_gpu
from hetertrain_core.aggregation.server_step import AVERAGE_DECAY
from hetertrain_core.base.logging import get_logger
from hetertrain_core.codec.payload import RUN_VALUES, runs
from hetertrain_core.evaluation.evaluation import Result, summarise
from hetertrain_core.learning.batch_norm.layers import is_fixed
from hetertrain_core.learning.layout import ParameterLayout, Vector
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.protocol.topics import CLOUD_CELL
from hetertrain_core.storage.full_disk import is_disk_full
from hetertrain_core.storage.spill import Spill

if TYPE_CHECKING:
    from torch import nn


DECAY = AVERAGE_DECAY
MEMORY_DAYS, MEMORY_VERSIONS_MIN = 30, 128
"""An average counts only the versions of this many days, but at least this number of versions."""
COMPARE_SECONDS, IDLE_COMPARE_SECONDS = 10.0, 3600.0
"""The best and the released models are evaluated this often, with and without new versions."""
JUMP = 0.1
"""A metric that changes by this share from one version to the next may mean other data."""


@dataclass(frozen=True, slots=True)
class Evaluated:
    """The metrics of a version."""

    checkpoint: Checkpoint
    digest: str
    result: Result
    rivals: tuple[Evaluated, ...] = ()
    """Earlier models, evaluated again right afterwards and so on the same data."""
    is_repeated: bool = False
    """Whether this result is a repeated evaluation of an earlier model."""

    @property
    def metrics(self) -> dict[str, float]:
        """The result's finite metrics, by name."""
        return summarise([self.result]).metrics


class Average:
    """The average of about the last tenth of a job's models. Nodes learn at a constant rate, so
    versions keep moving around the optimum, and their average is closer to it (polynomial-decay
    averaging: Shamir and Zhang 2013, arXiv 1212.1824). It starts over after a restart, and forgets
    most when the fleet has doubled: the first car alone makes hundreds of versions. In a job that
    runs for years it spans about three days, so that it does not lag behind the seasons.
    """

    def __init__(self) -> None:
        self._vector: Vector | None = None
        self._count, self._is_fixed = 0, False
        self._nodes: set[str] = set()
        self._by_day: Counter[int] = Counter()

    def add(
        self, checkpoint: Checkpoint, nodes: Iterable[str] = (), now: float = 0.0, steps: int = 1
    ) -> Checkpoint:
        """Add a version to the average, and return the average under that version's number.

        Args:
            checkpoint: the version.
            nodes: the nodes that have contributed to the version.
            now: the version's time, in seconds of any monotonic clock.
            steps: how many versions it counts as. One may hold a whole night of a depot's work.
        """
        today = int(now // 86_400)
        self._by_day[today] += steps
        for day in [day for day in self._by_day if day < today - MEMORY_DAYS]:
            del self._by_day[day]
        if is_fixed(checkpoint.integers) != self._is_fixed:  # The weights suit other statistics.
            self._vector, self._count, self._is_fixed = None, 0, not self._is_fixed
        before = len(self._nodes)
        self._nodes.update(nodes)
        if len(self._nodes).bit_length() > before.bit_length():
            self._count = min(self._count, len(self._nodes))
        weight, most = 0.0, max(self._by_day.total(), MEMORY_VERSIONS_MIN)
        for _ in range(steps):
            self._count = min(self._count + 1, most)
            weight += (1 - weight) * (1 + DECAY) / (self._count + DECAY)
        if self._vector is None:
            self._vector = checkpoint.vector
        else:
            # Subtracted rather than added, so that a frozen -0.0 keeps its sign.
            old, self._vector = self._vector, np.empty(self._vector.shape, self._vector.dtype)
            for run in runs(old.size, RUN_VALUES):  # Each part stays in the cache.
                part = np.subtract(old[run], checkpoint.vector[run], out=self._vector[run])
                part *= np.float32(weight)
                np.subtract(old[run], part, out=part)
        return replace(checkpoint, vector=self._vector)

    def spill(self, spill: Spill) -> Vector:
        """Move the average out of memory until the next version, and return its vector."""
        assert self._vector is not None, "a version was added"
        self._vector = spill.put(self._vector)
        return self._vector


class Evaluator(threading.Thread):
    """A thread that evaluates the newest offered version on the cloud's data.

    A newly offered version replaces the version that is waiting, unless that is version 0.

    The task may read other data at any time, so the models of ``compare_with`` are evaluated again:
    after a version whose result has jumped, and otherwise every ``COMPARE_SECONDS``.

    The thread computes on the GPU, if there is one. Once that has failed, it repeats the evaluation
    on the CPU, and stays there. An evaluator that is never started takes nothing of the GPU.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        layout: ParameterLayout,
        on_result: Callable[[Evaluated], None],
        rebuild: Callable[[], tuple[Task, nn.Module]],
    ) -> None:
        """``rebuild`` returns a new task and model, which have cached nothing on another device."""
        super().__init__(name="evaluator", daemon=True)
        self._task = task
        self._model = model
        self._rebuild, self._device = rebuild, "cpu"
        self._hidden_gpu = ExitStack()
        self._layout = layout
        self._on_result = on_result
        self._condition = threading.Condition()
        self._waiting: list[Checkpoint] = []
        self._is_stopping = False
        self._rivals: tuple[Checkpoint, ...] = ()
        self._is_urgent = False
        self._unseen: list[Checkpoint] = []
        """Evaluated models of which ``compare_with`` has not said yet whether they are the best."""
        self._previous: Result | None = None
        self._compared_at = -inf

    def compare_with(self, models: Sequence[Checkpoint], seen: int, is_urgent: bool) -> None:
        """Name the models that new versions are compared with; never blocks.

        Args:
            models: the best version first, then the released ones.
            seen: the newest version whose result the caller has taken into account.
            is_urgent: evaluate them without waiting for a new version.
        """
        with self._condition:
            self._rivals = tuple(models)
            self._unseen = [each for each in self._unseen if each.version > seen]
            self._is_urgent |= is_urgent and bool(models)
            self._condition.notify()

    def offer(self, checkpoint: Checkpoint) -> None:
        """Ask for an evaluation; never blocks."""
        with self._condition:
            self._waiting = [*(each for each in self._waiting if not each.version), checkpoint]
            self._condition.notify()

    def stop(self, timeout_seconds: float = 5.0) -> None:
        """Finish what was offered and end."""
        with self._condition:
            self._is_stopping = True
            self._condition.notify()
        self.join(timeout_seconds)

    def run(self) -> None:
        """Evaluate until stopped."""
        with self._hidden_gpu:
            self._enter_gpu()
            self._evaluate_offers()

    def _enter_gpu(self) -> None:
        from hetertrain._task.device import AUTO, find_device, place_model

        try:
            self._device = find_device(AUTO)
            if self._device != "cpu":
                self._task, self._model = self._rebuild()
                place_model(self._model, self._device)
                get_logger().info("evaluation_device_chosen", device=self._device)
        except Exception as error:  # the user's code may raise anything
            self._leave_gpu(error)

    def _leave_gpu(self, cause: Exception) -> None:
        device, self._device = self._device, "cpu"
        get_logger().warning("evaluation_left_gpu", device=device, reason=cause_of(cause))
        if not has_ended(device):
            self._model.cpu()  # A task may cache it, and other programs need the room.
        self._hidden_gpu.enter_context(without_gpu(device, cause))
        with suppress(Exception):  # The next evaluation reports it if the old model fails too.
            self._task, self._model = self._rebuild()

    def _evaluate_offers(self) -> None:
        while True:
            with self._condition:
                self._condition.wait_for(
                    lambda: self._waiting or self._is_stopping or self._is_urgent,
                    IDLE_COMPARE_SECONDS,
                )
                if self._is_stopping and not self._waiting:
                    return
                new = self._waiting.pop(0) if self._waiting else None
                is_urgent, self._is_urgent = self._is_urgent, False
                rivals = [*self._rivals, *self._unseen] if self._rivals else []
                if new is not None:
                    self._unseen = [*self._unseen[-1:], new]
            if new is not None:
                found = self.evaluate(new)
                if self._has_jumped(found.result) or is_urgent or self._is_due():
                    found = self._with_rivals(found, rivals)
                self._on_result(found)
            elif rivals:
                found = replace(self.evaluate(rivals[0]), is_repeated=True)
                self._on_result(self._with_rivals(found, rivals[1:]))

    def _is_due(self) -> bool:
        return time.monotonic() >= self._compared_at + COMPARE_SECONDS

    def _has_jumped(self, result: Result) -> bool:
        """Tell whether a new version's result is unlike that of the version before."""
        before, self._previous = self._previous, result
        if before is None or before.examples != result.examples:
            return True
        pairs = ((value, before.metrics.get(name, inf)) for name, value in result.metrics.items())
        return not all(isclose(*pair, rel_tol=JUMP) for pair in pairs)

    def _with_rivals(self, found: Evaluated, rivals: Sequence[Checkpoint]) -> Evaluated:
        found = replace(found, rivals=tuple(map(self.evaluate, rivals)))
        self._compared_at = time.monotonic()
        return found

    def evaluate(self, checkpoint: Checkpoint) -> Evaluated:
        """Evaluate one model; a failure of the task is logged, and part of the result."""
        result = Result(node=CLOUD_CELL, version=checkpoint.version)
        try:
            metrics, examples = self._measure(checkpoint)
        except Exception as error:  # the user's code may raise anything
            get_logger().error("evaluation_failed", version=checkpoint.version, exc_info=error)
            cause = "a disk of the cloud is full:" if is_disk_full(error) else "evaluate raised"
            result = replace(result, failure=f"{cause} {error!r}"[:500])
        else:
            result = replace(
                result, metrics=metrics, examples=examples or 0, is_held_out=examples is not None
            )
        found = Evaluated(checkpoint, checkpoint.digest(), result)
        if not found.metrics and not result.failure:
            reason = "no metric is finite: has the model diverged?"
            get_logger().warning("nothing_measured", version=checkpoint.version, reason=reason)
        return found

    def _measure(self, checkpoint: Checkpoint) -> tuple[dict[str, float], int | None]:
        tensors = self._layout.unflatten(checkpoint.vector, checkpoint.integers)
        try:
            write_tensors(self._model, tensors)
            return evaluate(self._task, self._model, None)
        except Exception as error:  # the user's code may raise anything
            if not is_gpu_fault(error, self._device):
                raise
            cause = error
        self._leave_gpu(cause)
        return self._measure(checkpoint)
