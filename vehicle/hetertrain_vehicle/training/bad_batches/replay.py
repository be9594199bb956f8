"""Keeps the batches of a step, so that the step can be repeated without its bad one."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from torch import Tensor

from hetertrain.task import Batch
from hetertrain.task.attributes import leaves_of
from hetertrain.task.device import map_tensors

SOUND_BYTES_MAX, KEPT_BYTES_MAX = 16 << 20, 256 << 20
"""The limits on a step's batches before and after the first failure. A vehicle may accumulate
gradients because it lacks memory, so sound data must cost little."""

Pattern = tuple[int, ...]
"""The positions of a batch's tensors that have NaN or infinity."""


@dataclass(slots=True, eq=False)
class Drawn:
    """A batch that was read from the task's data."""

    batch: Batch
    """The batch, or None if it was not kept."""
    pattern: Pattern
    indices: Sequence[int]
    """The indices of its examples, if they are known."""
    is_sound: bool = False
    """Whether it has passed a probe."""

    @property
    def num_bytes(self) -> int:
        """The size of the batch's tensors."""
        tensors = (each for each in leaves_of(self.batch) if isinstance(each, Tensor))
        return sum(each.numel() * each.element_size() for each in tensors)

    def copy(self) -> Batch:
        """Return a copy of the batch, because a task may change its batch in place."""
        return map_tensors(lambda each: each if each.requires_grad else each.clone(), self.batch)


class Replay:
    """The batches of the present attempt at a step, and those that the next attempt begins with."""

    def __init__(self) -> None:
        self.used: list[Drawn] = []
        self.waiting: deque[Drawn] = deque()
        self.bytes_max, self._num_bytes = SOUND_BYTES_MAX, 0

    def use(self, drawn: Drawn, *, keeps: bool) -> Batch:
        """Add a batch to the attempt and return it. If it ``keeps`` and has room, a copy stays."""
        batch, keeps = drawn.batch, keeps and self._num_bytes < self.bytes_max
        drawn.batch = drawn.copy() if keeps else None
        self._num_bytes += drawn.num_bytes
        self.used.append(drawn)
        return batch

    def pop_used(self) -> list[Drawn]:
        """End the attempt, and return its batches."""
        used, self.used, self._num_bytes = self.used, [], 0
        return used
