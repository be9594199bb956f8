"""Feeds runs of frames to a ``DataLoader``, in order or shuffled.

A video decodes only from a keyframe on, so a random frame costs half of its run. Shuffling whole
runs decodes each frame once, and a buffer then mixes the frames of many runs into each batch.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain
from math import ceil
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import IterableDataset, get_worker_info

from hetertrain._data.camera.clip import Size

BUFFER_RUNS, BUFFER_FRAMES_MAX, BUFFER_BYTES_MAX = 32, 2048, 64 << 20
"""A larger buffer mixes better, but must be filled before the first batch."""
MIXED_RUNS_MIN = 4
"""With fewer runs in the buffer, the frames of a batch are so alike that training suffers."""


@dataclass(eq=False)
class FrameStream(IterableDataset[Any]):
    """One epoch for each iteration. A loader's workers each take their own runs."""

    runs: NDArray[np.intp]
    """The first place and the end of each run, with shape (runs, 2)."""
    decode: Callable[[NDArray[np.intp]], Iterator[Any]]
    size: Size
    is_shuffled: bool
    generator: torch.Generator | None

    def __len__(self) -> int:
        return int(np.diff(self.runs).sum())

    def __iter__(self) -> Iterator[Any]:
        worker = get_worker_info()
        runs = self.runs[worker.id :: worker.num_workers] if worker else self.runs
        if not self.is_shuffled or not len(runs):
            return self.decode(runs)
        # The loader has seeded each worker from the generator.
        seed = torch.randint(1 << 62, (), generator=None if worker else self.generator)
        random = np.random.default_rng(int(seed))
        return _mixed(self.decode(random.permutation(runs)), self._capacity, random)

    @property
    def stride_to_mix(self) -> int:
        """1 if batches mix enough runs, or else the step between frames with which they would."""
        if not self.is_shuffled or len(self.runs) == len(self) or len(self) <= self._capacity:
            return 1
        held = self._capacity * len(self.runs) / len(self)
        return 1 if held >= MIXED_RUNS_MIN else ceil(3 * MIXED_RUNS_MIN / held)

    @property
    def _capacity(self) -> int:
        fitting = max(BUFFER_BYTES_MAX // (3 * self.size[0] * self.size[1]), 1)
        return min(BUFFER_RUNS * len(self) // len(self.runs), BUFFER_FRAMES_MAX, fitting)


def _mixed(items: Iterator[Any], capacity: int, random: np.random.Generator) -> Iterator[Any]:
    if (first := next(items, None)) is None:
        return
    # Separate arrays of random lifetimes would fragment the heap, to about twice their size.
    images, labels = (np.empty((capacity, *each.shape), each.dtype) for each in first)
    count = 0
    for item in chain([first], items):
        if count < capacity:
            place, count = count, count + 1
        else:
            place = int(random.integers(capacity))
            yield images[place].copy(), labels[place].copy()
        images[place], labels[place] = item
    yield from ((images[n].copy(), labels[n].copy()) for n in random.permutation(count))
