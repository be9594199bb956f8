"""Finds the example that spoils a ``DataLoader``'s batch in every epoch, and leaves it out.

With batches of 256, one bad example in 1,000 would cost a quarter of them, and in a fixed order its
255 neighbours would never be trained on. The search reads nothing itself. A bad batch gives each of
its examples a strike, and a good one clears them. Those with two strikes are suspects, and sit out
while others of the batch take their places. Only half of those with the most strikes take part,
which is a bisection. No other suspect is present, so a second bad example cannot mislead it.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from itertools import cycle

from torch.utils.data import BatchSampler, DataLoader

from hetertrain._task import Batch
from hetertrain_core.base.logging import get_logger

STRIKES_MIN = 2
"""Of a suspect. One is left out when it is the only suspect in a bad batch."""
LEFT_OUT_SHARE_MAX = 0.01
SUSPECTS_MAX = 100_000


class SuspectExamples:
    """The batch sampler of ``loader``, which is a copy of the task's."""

    def __init__(self, loader: DataLoader[Batch], sampler: BatchSampler) -> None:
        self._sampler = sampler
        self._strikes = Counter[int]()
        self._left_out: set[int] = set()
        self._unconfirmed: list[int] = []
        """Left out since the last good batch; a model that has diverged has none any more."""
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
            suspects = self._among(batch)
            most = max((self._strikes[index] for index in suspects), default=0)
            leaders = sorted(index for index in suspects if self._strikes[index] == most)
            absent = self._left_out | suspects.difference(leaders[len(leaders) // 2 :])
            if kept := [index for index in batch if index not in absent]:
                self.issued.append(kept)
                others = cycle(kept)
                yield [next(others) if index in absent else index for index in batch]

    def clear(self, indices: Iterable[int]) -> None:
        """Note that these examples were trained on."""
        for index in indices:
            self._strikes.pop(index, None)
        while self._unconfirmed:
            get_logger().warning("example_left_out", index=self._unconfirmed.pop())

    def blame(self, indices: Sequence[int]) -> None:
        """Note that at least one of these examples is bad."""
        if len(self._strikes) > SUSPECTS_MAX:
            self._strikes.clear()
        suspects = self._among(indices)
        self._strikes.update(suspects or set(indices))
        most = LEFT_OUT_SHARE_MAX * len(self) * self._sampler.batch_size
        is_only_example = len(self) == 1 and len(next(iter(self._sampler))) == 1
        if len(suspects) == 1 and len(self._left_out) < most and not is_only_example:
            self._left_out |= suspects
            self._unconfirmed += suspects

    def _among(self, indices: Sequence[int]) -> set[int]:
        return {i for i in indices if self._strikes.get(i, 0) >= STRIKES_MIN} - self._left_out
