"""Decides which batches a trainer skips, counts them, and fails when they are frequent.

A batch that cannot be read is replaced by the next one, within the same step. A step that fails is
taken back and made again. No report is sent between the two, so a model that has diverged fails.

A step may use many batches, in any order. To find the bad one, each gets a *probe*: the beginning
of a step in which every draw returns that batch. The next attempt gets the others again. A probe
of all batches tells a bad one from an overflow, which look alike to a ``GradScaler``.

NaN in a batch may be a mask that the task understands. So a batch is dropped untried only if others
with such values in the same tensors have failed, and none has worked. The 1st, 2nd, 4th, 8th and so
on are tried.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import cycle
from time import monotonic
from traceback import clear_frames
from typing import Protocol, Self

import torch
from torch import nn

from hetertrain._task import Batch, Task
from hetertrain._task.buffer_copy import BufferCopy, finite_flags
from hetertrain._task.device import device_of, move, tensors_of
from hetertrain._task.failures import cause_of, causes, code_of, summarise
from hetertrain._task.redaction import machine_fault, redacted_cause
from hetertrain_core.base.errors import TaskError, TrainError
from hetertrain_core.base.logging import get_logger
from hetertrain_vehicle.trainer.bad_batches.guard import BAD_GRADIENT, StepGuard
from hetertrain_vehicle.trainer.bad_batches.libraries import LibraryState
from hetertrain_vehicle.trainer.bad_batches.replay import (
    KEPT_BYTES_MAX,
    BatchReplay,
    Drawn,
    Pattern,
    copy_if_possible,
)
from hetertrain_vehicle.trainer.bad_batches.task_attributes import TaskAttributes
from hetertrain_vehicle.trainer.data.batches import Batches, Unreadable

CREDIT_AT_START, CREDIT_MAX, CREDIT_PER_BATCH = 20.0, 64.0, 2 / 3
"""A bad batch costs 1, so the credit runs out if more than two in five are bad."""
ATTEMPTS_MAX = 16
"""Of one step; fewer than the agent's watchdog waits for."""
ATTEMPTS_UNSCREENED, SCREENED_MAX = 4, 1024
"""Before each later attempt, new batches are probed in advance."""
PROBE_SECONDS_MAX = 30.0
"""No further probe begins once those of a step have taken this long."""
GROUP_MAX = 3
"""So few batches for one backward pass may each have a role, and are skipped together."""
PATTERNS_MAX = 256
CHECKED_ON_CPU_MAX = 1 << 18
"""The number of values above which a batch is moved before it is looked at."""
REST_LOST = "the data's iterator died, so what follows is not trained on"


class Stepping(Protocol):
    """What skipping needs of a ``Trainer``."""

    def step(self) -> float:
        """Make one step and return its loss."""

    def checkpoint(self) -> Callable[[], None]:
        """Return a function that restores the present counters, schedules and declared state."""


class Skipping:
    """The batches that a task's ``local_step`` gets. Only within ``step`` are any skipped."""

    def __init__(self, task: Task, model: nn.Module, data: Batches) -> None:
        self._task, self._model, self._data, self._device = task, model, data, device_of(model)
        self._has_own_step = type(task).local_step is not Task.local_step
        self._is_on_gpu = self._device.type != "cpu"
        self._batches: Iterator[Batch] | None = None
        self._guard: StepGuard | None = None
        """The guard of the present attempt; None outside ``step``."""
        self._latest, self._again = deque[Batch](maxlen=GROUP_MAX), deque[Batch]()
        self._spent: BufferCopy | None = None
        self._replay, self._before_success = BatchReplay(), TaskAttributes(task)
        self._given: Iterator[Batch] | None = None
        self._copies: list[Batch] | None = None
        self._probe_seconds = 0.0
        self._keeps = self._is_private = self._is_compiled = False
        self._has_trained = self._scale_has_fitted = False
        self._credit = CREDIT_AT_START
        self._is_fatal = False
        """Drawing a batch has raised in this attempt, as it does if it cannot skip."""
        self._harmless: set[Pattern] = {()}
        self._harmful = Counter[Pattern]()
        self._count = self._reported = 0
        self._usual_batches = 0
        """The number of batches in the latest successful step."""
        self._passes_at_draw = 0
        """The number of backward passes that the attempt had made before its latest batch."""
        self._cause = self._redacted_cause = ""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Batch:
        if self._given is not None:
            return move(next(self._given), self._device)
        if self._again:
            return move(self._again.popleft(), self._device)
        try:
            drawn = self._replay.waiting.popleft() if self._replay.waiting else self._draw()
            if self._guard and self._has_own_step and drawn.pattern not in self._harmless:
                self._guard.copy_weights()
            self._passes_at_draw = self._guard.num_passes if self._guard else 0
            if self._copies is not None and len(self._copies) < GROUP_MAX:
                self._copies.append(copy_if_possible(drawn.batch))
            is_watched = self._guard or self._keeps
            batch = self._replay.use(drawn, keeps=self._keeps) if is_watched else drawn.batch
            if self._is_on_gpu:
                self._latest.append(batch)
            return move(batch, self._device)
        except Exception:
            self._is_fatal = True
            raise

    def rewind(self) -> None:
        """Give the latest batches of the present call of ``local_step`` once more."""
        self._again = self._latest.copy()

    def forget_latest(self) -> None:
        """Free the batches of a call of ``local_step`` that has ended."""
        self._latest.clear()
        self._again.clear()

    def step(self, trainer: Stepping, *, is_private: bool = False) -> float:
        """Attempt a step until it works, and return its loss. A private one is attempted once, so
        that its turn takes no longer, and has the loss 0 if it was skipped.

        Raises:
            TrainError: bad batches are frequent. What is no batch's fault passes as it is.
        """
        self._begin(is_private=is_private)
        try:
            number = 1
            while (loss := self._attempt(trainer, number)) is None and not is_private:
                number += 1
                if number > ATTEMPTS_UNSCREENED:
                    self._screen(trainer)
        finally:
            self._end()
        return loss or 0.0

    def step_strictly(self, trainer: Stepping) -> float:
        """Make a step that skips nothing, and return its loss.

        Raises:
            TrainError: a ``GradScaler`` has taken a bad batch for an overflow.
        """
        if not self._has_own_step:
            return trainer.step()
        self._begin(is_private=False)
        try:
            with LibraryState() as libraries:
                loss = trainer.step()
            if libraries.lowered_scale() is not None and self._probe(trainer, *self._replay.used):
                raise TrainError(BAD_GRADIENT).data_free()
        finally:
            self._end()
        return loss

    def pop_report(self, *, share_log: bool) -> tuple[int, str]:
        """Return how many batches were skipped since the last call, and the latest cause."""
        count, self._reported = self._count - self._reported, self._count
        cause = self._cause if share_log else self._redacted_cause
        return count, cause if count else ""

    @contextmanager
    def copying(self) -> Iterator[list[Batch]]:
        """Yield a list that receives copies of the first batches of the block's last attempt."""
        outer, self._copies = self._copies, [] if self._copies is None else self._copies
        try:
            yield self._copies
        finally:
            self._copies = outer

    @contextmanager
    def given(self, batches: Iterator[Batch]) -> Iterator[None]:
        """Let the block draw these batches in place of the task's data."""
        self._given = batches
        try:
            yield
        finally:
            self._given = None

    def _begin(self, *, is_private: bool) -> None:
        self._is_private, self._probe_seconds = is_private, 0.0
        self._keeps = self._has_own_step and not (is_private or self._is_compiled)

    def _end(self) -> None:
        self._guard, self._keeps = None, False
        self._replay.pop_used()

    def _attempt(self, trainer: Stepping, number: int) -> float | None:
        """Return the loss of one attempt, or None after it has failed and was rolled back."""
        guard = StepGuard(self._task, self._model, is_compiled=self._is_compiled, spent=self._spent)
        self._spent = guard.buffers
        self._guard, self._is_fatal, rollback = guard, False, trainer.checkpoint()
        if self._copies:
            self._copies.clear()
        try:
            with guard.applied(is_private=self._is_private):
                loss = trainer.step()
            self._check_scale(trainer, guard.libraries.lowered_scale())
        except Exception as error:  # the user's code may raise anything
            can_continue = _is_skippable(error) and guard.undo() and not self._is_fatal
            rollback()
            if not can_continue:
                raise
            clear_frames(error.__traceback__)  # Probes need the memory of the failed step's graph.
            if not self._replay.used:  # The task has fetched the bad batch in advance.
                self._before_success.restore_tensors()
            bad = [] if guard.has_stepped else self._find_bad(trainer)
            self._discard(bad, error, is_last=number == ATTEMPTS_MAX)
            return None
        finally:
            self._is_compiled = guard.is_compiled
        self._before_success = guard.attributes
        self._note_success()
        return loss

    def _check_scale(self, trainer: Stepping, lowered: float | None) -> None:
        """Fail a step that a ``GradScaler`` has skipped because of its data, not of its scale."""
        has_fitted, self._scale_has_fitted = self._scale_has_fitted, lowered is None
        if lowered is None:
            return
        # Probes miss some faults, which must not wear the scale down until all gradients vanish. A
        # model that needs so low a scale still reaches it, because it overflows twice in a row.
        if (lowered < 1 and has_fitted) or self._probe(trainer, *self._replay.used):
            raise TrainError(BAD_GRADIENT).data_free()

    def _find_bad(self, trainer: Stepping) -> list[Drawn]:
        """Return the batches of the present attempt that fail a probe."""
        bad, used = list[Drawn](), self._replay.used
        is_small = max(len(used), self._usual_batches) <= GROUP_MAX
        if len(used) > 1 and is_small and not self._passes_at_draw:
            return []
        for drawn in reversed(used):
            if not drawn.is_sound and self._probe(trainer, drawn):
                bad.append(drawn)
            elif used[-1] in bad:  # Most steps fail at once, on their latest batch.
                break
        return bad

    def _probe(self, trainer: Stepping, *batches: Drawn) -> Exception | None:
        """Return the error of a step on only these batches; None if it passes or cannot run."""
        self._replay.bytes_max = KEPT_BYTES_MAX
        are_kept = batches and all(each.batch is not None for each in batches)
        is_compiled = self._guard and self._guard.is_compiled
        if not are_kept or is_compiled or self._probe_seconds > PROBE_SECONDS_MAX:
            return None
        copies, rollback, began = map(Drawn.copy, cycle(batches)), trainer.checkpoint(), monotonic()
        try:
            with self.given(copies), StepGuard(self._task, self._model).probing(len(batches)):
                trainer.step()
        except Exception as error:  # the user's code may raise anything
            if not _is_skippable(error):
                raise
            return error
        finally:
            rollback()
            self._probe_seconds += monotonic() - began
        batches[0].is_sound |= len(batches) == 1
        return None

    def _discard(self, bad: list[Drawn], error: Exception, *, is_last: bool) -> None:
        """Skip a failed attempt's ``bad`` batches, and queue its others for the next attempt."""
        used = self._replay.pop_used()
        # Unless probes have told them apart, the batches share the blame.
        groups = [[each for each in used if not each.is_sound]]
        if 0 < len(bad) < len(used):
            groups = [[each] for each in bad]
            others = [each for each in used if each not in bad and each.batch is not None]
            self._replay.waiting.extendleft(reversed(others))
        for group in groups:
            self._harmful.update({each.pattern for each in group} - self._harmless)
            self._skip(error, [index for each in group for index in each.indices], is_last=is_last)

    def _screen(self, trainer: Stepping) -> None:
        """Double the queue with probed batches, so that a long step needs few more attempts."""
        waiting = self._replay.waiting
        for _ in range(len(waiting)):
            is_full = sum(each.num_bytes for each in waiting) >= KEPT_BYTES_MAX
            if is_full or len(waiting) >= SCREENED_MAX:
                return
            drawn = self._draw()
            drawn.batch = drawn.copy()
            if error := self._probe(trainer, drawn):
                self._skip(error, drawn.indices)
            elif drawn.batch is not None:
                waiting.append(drawn)

    def _draw(self) -> Drawn:
        self._batches = self._batches or self._data.with_failures()
        while True:
            batch = next(self._batches)
            if isinstance(batch, Unreadable):
                if not (self._guard and _is_skippable(batch.error)):
                    raise batch.error
                self._skip(batch.error, self._data.indices, ends_pass=batch.ends_pass)
                continue
            # A GPU checks and copies a large batch in a fraction of the time that the CPU takes.
            if self._is_on_gpu and sum(t.numel() for t in tensors_of(batch)) > CHECKED_ON_CPU_MAX:
                batch = move(batch, self._device)
            if self._admit(pattern := self._pattern_of(batch)):
                return Drawn(batch, pattern, self._data.indices)

    def _pattern_of(self, batch: Batch) -> Pattern:
        # The default step needs no copy of the weights, so sound data need not be looked at.
        if not self._guard or self._is_private or not (self._count or self._has_own_step):
            return ()
        flags = finite_flags(list(tensors_of(batch)))
        return tuple(place for place, is_finite in enumerate(flags) if not is_finite)

    def _admit(self, pattern: Pattern) -> bool:
        is_tried = not self._has_trained or (self._harmful[pattern] + 1).bit_count() == 1
        if is_tried or pattern in self._harmless:
            return True
        self._harmful[pattern] += 1
        text = f"tensor {pattern[0]} of the batch is not finite: check the data"
        self._skip(TrainError(text).data_free(), self._data.indices)
        return False

    def _note_success(self) -> None:
        used = self._replay.pop_used()
        self._usual_batches, earned = len(used), CREDIT_PER_BATCH * max(1, len(used))
        self._credit, self._has_trained = min(CREDIT_MAX, self._credit + earned), True
        if len(self._harmless) + len(self._harmful) > PATTERNS_MAX:
            self._harmless, self._harmful = {()}, Counter()
        self._harmless.update([each.pattern for each in used])
        self._data.clear([index for each in used for index in each.indices])

    def _skip(
        self,
        error: Exception,
        indices: Sequence[int],
        *,
        is_last: bool = False,
        ends_pass: bool = False,
    ) -> None:
        unearned = CREDIT_PER_BATCH * (len(self._replay.used) + len(self._replay.waiting))
        if self._credit + unearned < 1 or is_last:
            if not self._has_trained:
                raise error  # Nothing says that the batches are at fault.
            what = f"{ATTEMPTS_MAX} steps in a row failed" if is_last else "too many bad batches"
            failure = TrainError(f"{what}, the latest: {cause_of(error)}")
            raise failure.data_free(f"{what}, the latest: {redacted_cause(error)}") from error
        kind, prefix = type(self._task), f"{REST_LOST}: " if ends_pass else ""
        self._cause, self._redacted_cause = (
            prefix + summarise(error, code_of(kind.__module__), kind.loss, text=text)
            for text in (cause_of(error), redacted_cause(error))
        )
        self._credit, self._count = self._credit - 1, self._count + 1
        if self._count.bit_count() == 1:
            get_logger().warning("batch_skipped", count=self._count, cause=self._cause)
        if not self._is_private:
            self._data.blame(indices)


def _is_skippable(error: Exception) -> bool:
    """Tell whether another batch may work: the fault is neither the task's nor the machine's."""
    is_gpu_full = any(isinstance(each, torch.cuda.OutOfMemoryError) for each in causes(error))
    return not (isinstance(error, TaskError) or is_gpu_full or machine_fault(error))
