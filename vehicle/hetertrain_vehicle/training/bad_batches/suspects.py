"""Finds the example that spoils a ``DataLoader``'s batch in every epoch, and leaves it out.

With batches of 256, one bad example in 1,000 would cost a quarter of them, and in a fixed order its
255 neighbours would never be trained on. The search reads nothing itself. A bad batch gives each of
its examples a strike, and a good one clears them. Where several of a batch lead with two strikes or
more, half of them sit out, which is a bisection. Others of the batch take their places.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from itertools import cycle

from torch.utils.data import BatchSampler, DataLoader

from hetertrain.logging import get_logger
from hetertrain.task import Batch

STRIKES_MIN = 3
"""An example is left out when it alone leads a bad batch, with so many strikes."""
LEFT_OUT_SHARE_MAX = 0.01
SUSPECTS_MAX = 100_000


class Suspects:
    """The batch sampler of ``loader``, which is a copy of the task's."""

    def __init__(self, loader: DataLoader[Batch], sampler: BatchSampler) -> None:
        self._sampler = sampler
        self._strikes = Counter[int]()
        self._left_out: set[int] = set()
        self.issued: deque[Sequence[int]] = deque()
        """The indices of the batches that the loader has yet to deliver, the next one first."""
        self.loader = copy(loader)
        vars(self.loader).update(batch_sampler=self, _iterator=None)  # It refuses an assignment.

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[list[int]]:
        self.issued.clear()
        for batch in self._sampler:
            if not all(isinstance(index, int) for index in batch):
                self.issued.append(())
                yield batch
                continue
            leaders = self._leaders(batch, STRIKES_MIN - 1)
            absent = self._left_out.union(leaders[: len(leaders) // 2])
            if kept := [index for index in batch if index not in absent]:
                self.issued.append(kept)
                others = cycle(kept)
                yield [next(others) if index in absent else index for index in batch]

    def clear(self, indices: Iterable[int]) -> None:
        """Note that these examples were trained on."""
        for index in indices:
            self._strikes.pop(index, None)

    def blame(self, indices: Sequence[int]) -> None:
        """Note that at least one of these examples is bad."""
        if len(self._strikes) > SUSPECTS_MAX:
            self._strikes.clear()
        self._strikes.update(set(indices) - self._left_out)
        leaders = self._leaders(indices, STRIKES_MIN)
        most = LEFT_OUT_SHARE_MAX * len(self) * self._sampler.batch_size
        if len(leaders) == 1 and len(self._left_out) < most and len(self) + len(indices) > 2:
            self._left_out.update(leaders)
            self.clear(indices)
            get_logger().warning("example_left_out", index=leaders[0])

    def _leaders(self, indices: Sequence[int], strikes_min: int) -> list[int]:
        most = max([strikes_min, *(self._strikes.get(index, 0) for index in indices)])
        return sorted({index for index in indices if self._strikes.get(index) == most})
