"""Keeps the batches of a step, so that the step can be repeated without its bad one."""

from collections import deque
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, is_dataclass
from numbers import Number
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any

import numpy as np
from torch import Tensor

from hetertrain._task import Batch
from hetertrain._task.device import map_tensors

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
    num_bytes: int = 0
    """The size of the tensors and arrays in its latest copy."""

    def copy(self) -> Batch:
        """Return a copy, because a task may change its batch; None if it has unknown objects."""
        self.num_bytes = 0
        try:
            return map_tensors(self._copied, self.batch, self._copied)
        except TypeError:
            return None

    def _copied(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            self.num_bytes += value.numel() * value.element_size()
            return value if value.requires_grad else value.clone()
        if isinstance(value, np.ndarray):
            self.num_bytes += value.nbytes
            return value.copy()
        if is_dataclass(value) or isinstance(value, SimpleNamespace):
            vars(same := copy(value)).update(map_tensors(self._copied, vars(value), self._copied))
            return same
        if value is None or isinstance(value, Number | str | bytes | PurePath | np.generic):
            return value
        raise TypeError(f"{type(value).__name__} cannot be copied safely")


def copy_if_possible(batch: Batch) -> Batch:
    """Return a copy of a batch, or the batch itself if it has unknown objects."""
    same = Drawn(batch, (), ()).copy()
    return batch if same is None else same


class BatchReplay:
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
