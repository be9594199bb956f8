"""Decides which batches a trainer skips, counts them, and fails when they are frequent.

A batch that cannot be read is replaced by the next one, within the same step. A step that fails is
taken back and made again. No report is sent between the two, so a model that has diverged fails.

NaN in a batch may be a mask that the task understands. So a batch is dropped untried only if others
with such values in the same tensors have failed, and none has worked. The 1st, 2nd, 4th, 8th and so
on are tried.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Self

import torch
from torch import Tensor, nn

from hetertrain.errors import TaskError, TrainError
from hetertrain.logging import get_logger
from hetertrain.task import Batch, Task
from hetertrain.task.buffer_copy import are_finite
from hetertrain.task.device import device_of, move
from hetertrain.task.failures import cause_of, causes, code_of, message_of, summarise
from hetertrain_vehicle.training.bad_batches.guard import StepGuard
from hetertrain_vehicle.training.batches import Batches, Unreadable

CREDIT_AT_START, CREDIT_MAX, CREDIT_PER_BATCH = 20.0, 64.0, 2 / 3
"""A bad batch costs 1, so the credit runs out if more than two in five are bad."""
ATTEMPTS_MAX = 16
"""Of one step; fewer than the agent's watchdog waits for."""
PATTERNS_MAX = 256
REST_LOST = "the data's iterator died, so what follows is not trained on"
_OF_THE_MACHINE = re.compile(
    r"out of memory|allocate memory|unable to allocate|bad_alloc|could not create a primitive"
    r"|shared memory|CUDA error|(?-i:\bCU[A-Z]+_STATUS_)"
    r"|DataLoader worker \(pid|DataLoader timed out",
    re.IGNORECASE,
)

Pattern = tuple[int, ...]
"""The positions of a batch's tensors that have NaN or infinity."""


class Skipping:
    """The batches that a task's ``local_step`` gets. Only within ``step`` are any skipped."""

    def __init__(self, task: Task, model: nn.Module, data: Batches) -> None:
        self._task, self._data, self._device = task, data, device_of(model)
        self._batches: Iterator[Batch] | None = None
        self._guard = StepGuard(task, model)
        self._is_on = self._is_private = self._has_trained = False
        self._credit = CREDIT_AT_START
        self._is_fatal = False
        """Drawing a batch has raised in this attempt, as it does if it cannot skip."""
        self._patterns: list[Pattern] = []
        self._indices: list[int] = []
        """Of the batches that the present attempt has drawn."""
        self._harmless: set[Pattern] = {()}
        self._harmful = Counter[Pattern]()
        self._count = self._reported = 0
        self._cause = ""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Batch:
        try:
            return move(self._draw(), self._device)
        except Exception:
            self._is_fatal = True
            raise

    def step(self, attempt: Callable[[], float], *, is_private: bool = False) -> float:
        """Attempt a step until it works, and return its loss. A private one is attempted once, so
        that its turn takes no longer, and has the loss 0 if it was skipped.

        Raises:
            TrainError: bad batches are frequent. What is no batch's fault passes as it is.
        """
        attempts = 0
        while True:
            self._is_on, self._is_private, self._is_fatal = True, is_private, False
            self._patterns, self._indices, attempts = [], [], attempts + 1
            try:
                with self._guard.applied(is_private=is_private):
                    loss = attempt()
            except Exception as error:  # the user's code may raise anything
                if not _is_skippable(error) or not self._guard.undo() or self._is_fatal:
                    raise
                self._harmful.update(set(self._patterns) - self._harmless)
                self._skip(error, self._indices, is_last=attempts == ATTEMPTS_MAX)
                if is_private:
                    return 0.0
            else:
                self._note_success()
                return loss
            finally:
                self._is_on = False

    def pop_report(self) -> tuple[int, str]:
        """Return how many batches were skipped since the last call, and the latest cause."""
        count, self._reported = self._count - self._reported, self._count
        return count, self._cause if count else ""

    def _draw(self) -> Batch:
        self._batches = self._batches or self._data.with_failures()
        while True:
            batch = next(self._batches)
            if isinstance(batch, Unreadable):
                if not (self._is_on and _is_skippable(batch.error)):
                    raise batch.error
                self._skip(batch.error, self._data.indices, ends_pass=batch.ends_pass)
            elif not self._is_on or self._admit(batch):
                return batch

    def _admit(self, batch: Batch) -> bool:
        # The default step needs no copy of the weights, so sound data need not be looked at.
        is_checked = not self._is_private and (self._count or self._guard.has_own_step)
        tensors = _tensors(batch) if is_checked else ()
        pattern = tuple(place for place, each in enumerate(tensors) if not are_finite([each]))
        if pattern not in self._harmless:
            if self._has_trained and (self._harmful[pattern] + 1).bit_count() > 1:
                self._harmful[pattern] += 1
                text = f"tensor {pattern[0]} of the batch is not finite: check the data"
                self._skip(TrainError(text), self._data.indices)
                return False
            self._guard.copy_weights()
        self._patterns.append(pattern)
        self._indices += self._data.indices
        return True

    def _note_success(self) -> None:
        earned = CREDIT_PER_BATCH * max(1, len(self._patterns))
        self._credit, self._has_trained = min(CREDIT_MAX, self._credit + earned), True
        if len(self._harmless) + len(self._harmful) > PATTERNS_MAX:
            self._harmless, self._harmful = {()}, Counter()
        self._harmless.update(self._patterns)
        self._data.clear(self._indices)

    def _skip(
        self,
        error: Exception,
        indices: Sequence[int],
        *,
        is_last: bool = False,
        ends_pass: bool = False,
    ) -> None:
        if self._credit < 1 or is_last:
            if not self._has_trained:
                raise error  # Nothing says that the batches are at fault.
            what = f"{ATTEMPTS_MAX} steps in a row failed" if is_last else "too many bad batches"
            raise TrainError(f"{what}, the latest: {cause_of(error)}") from error
        kind = type(self._task)
        cause = summarise(error, code_of(kind.__module__), kind.loss)
        self._cause = f"{REST_LOST}: {cause}" if ends_pass else cause
        self._credit, self._count = self._credit - 1, self._count + 1
        if self._count.bit_count() == 1:
            get_logger().warning("batch_skipped", count=self._count, cause=self._cause)
        if not self._is_private:
            self._data.blame(indices)


def _is_skippable(error: Exception) -> bool:
    """Tell whether another batch may work: the fault is neither the task's nor the machine's."""
    return not isinstance(error, TaskError) and not any(
        isinstance(each, MemoryError | torch.cuda.OutOfMemoryError)
        or _OF_THE_MACHINE.search(message_of(each))
        for each in causes(error)
    )


def _tensors(batch: object) -> Iterator[Tensor]:
    if isinstance(batch, Tensor):
        yield batch
    elif isinstance(batch, Mapping | list | tuple):
        for part in batch.values() if isinstance(batch, Mapping) else batch:
            yield from _tensors(part)
