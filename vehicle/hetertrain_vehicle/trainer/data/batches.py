"""A node's training batches without end, going on where the trainer before stopped.

A car's trips may all be shorter than an epoch, so no start may begin with the same batches:

- a list begins at a random place, and a ``DataLoader`` that shuffles has a new order;
- any other ``DataLoader`` over a dataset with indices skips those of its position, unread;
- all else is read up to its position, unless its first batch shows that it has a new order.
"""

import time
import traceback
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from itertools import chain, islice

import numpy as np
import torch
from torch.utils import data as torch_data

from hetertrain._data.camera.stream import FrameStream
from hetertrain._task import Batch, Node
from hetertrain._task.device import seed_rng
from hetertrain_core.base.errors import TaskError
from hetertrain_core.base.logging import get_logger
from hetertrain_vehicle.trainer.bad_batches.suspects import SuspectExamples

SKIP_SECONDS = 3.0
"""Reading up to a position takes no longer; then the next start begins with the first batch."""
MARKS_MAX, MARKED_VALUES = 8, 1024
_RANDOM_SAMPLERS = (
    torch_data.RandomSampler,
    torch_data.SubsetRandomSampler,
    torch_data.WeightedRandomSampler,
)


@dataclass(frozen=True, slots=True)
class ReadPosition:
    """How far a node has read its data."""

    batches: int = 0
    """Of the present pass."""
    marks: tuple[int, ...] = ()
    """Checksums of the parts of the first batch; empty: the order is taken to be the same."""

    def in_other_data(self) -> ReadPosition:
        """Return the position for data that has changed, whose first batch proves nothing."""
        return replace(self, marks=())


@dataclass(frozen=True, slots=True)
class Unreadable:
    """Stands for a batch whose reading has raised, which would end each generator on its way."""

    error: Exception
    ends_pass: bool = False
    """The task's iterator has died of it."""


class Batches:
    """Iterates over what ``train_batches`` returned, again and again."""

    def __init__(
        self,
        data: Iterable[Batch],
        node: Node,
        num_steps: int = 0,
        reopen: Callable[[int], Iterable[Batch]] | None = None,
    ) -> None:
        """``num_steps``: made since the start, so that a reload has another order too. ``reopen``
        replaces a generator that has died, and is told how many have.
        """
        self.indices: Sequence[int] = ()
        """The examples of the latest batch; known only in the passes after a ``blame``."""
        self._suspects: SuspectExamples | None = None
        self._reopen, self._deaths, self._is_dead = reopen, 0, False
        self.position = ReadPosition()
        """May be set until the first batch is drawn. Data that shuffles leaves it alone."""
        self._data, offset = data, 0
        if node.start:
            seed = node.order_seed + num_steps
            seed_rng(seed)
            offset = seed % len(data) if isinstance(data, list | tuple) and data else 0
        self._has_position = not isinstance(data, list | tuple) and not _shuffles(data, node)
        self._loader = _with_indices(data) if self._has_position else None
        self._first_pass = iter(() if self._loader else data)
        if offset:
            self._first_pass = islice(self._first_pass, offset, None)

    @property
    def source(self) -> Iterable[Batch]:
        """What ``train_batches`` returned."""
        return self._data

    def __iter__(self) -> Iterator[Batch]:
        """Yield without end; call it once.

        Raises:
            TaskError: there are no batches, or no more.
        """
        for batch in self.with_failures():
            if isinstance(batch, Unreadable):
                raise batch.error
            yield batch

    def with_failures(self) -> Iterator[Batch]:
        """Iterate, with an ``Unreadable`` in place of each exception of the data."""
        first = self._resumed() if self._has_position else self._read(self._first_pass)
        return repeated(_Passes(self), first)

    def next_pass(self) -> Iterator[Batch]:
        """Yield all of the data once."""
        if self._is_dead and self._reopen is not None and isinstance(self._data, Iterator):
            self._deaths += 1
            self._data = self._reopen(self._deaths)
        self._is_dead, suspects = False, self._suspects
        batches = self._read(iter(self._data if suspects is None else suspects.loader), suspects)
        return self._counted(batches, 0) if self._has_position else batches

    def blame(self, indices: Sequence[int]) -> None:
        """Note that a batch with these ``indices`` was bad."""
        if self._suspects is not None:
            self._suspects.blame(indices)
        elif (loader := _with_indices(self._data)) and getattr(loader, "in_order", True):
            sampler = loader.batch_sampler
            if type(sampler) is torch_data.BatchSampler:
                self._suspects = SuspectExamples(loader, sampler)

    def clear(self, indices: Sequence[int]) -> None:
        """Note that a batch with these ``indices`` was good."""
        if self._suspects is not None:
            self._suspects.clear(indices)

    def _read(
        self, batches: Iterator[Batch], suspects: SuspectExamples | None = None
    ) -> Iterator[Batch]:
        ahead: list[Batch] = []
        while taken := ahead or _take(batches):
            batch, ahead = taken[0], []
            if suspects is not None:
                self.indices = suspects.issued.popleft() if suspects.issued else ()
            may_be_dead = isinstance(batch, Unreadable) and not _with_indices(self._data)
            if may_be_dead and not (ahead := _take(batches)):
                self._is_dead = True
                yield replace(batch, ends_pass=True)
                return
            yield batch

    def _resumed(self) -> Iterator[Batch]:
        if loader := self._loader:
            skipped = self.position.batches if self.position.batches < len(loader) else 0
            batches = self._read(iter(_from_batch(loader, skipped) if skipped else loader))
        else:
            batches, skipped = self._skip(self._read(self._first_pass), self.position)
        yield from self._counted(batches, skipped)
        if skipped:
            yield from self.next_pass()  # The position may have been the end.

    def _skip(self, batches: Iterator[Batch], before: ReadPosition) -> tuple[Iterator[Batch], int]:
        """Read up to a position; return what follows, and how many batches were passed over."""
        first = list(islice(batches, 1))
        marks = tuple(islice(_marks(first), MARKS_MAX))
        batches, self.position = chain(first, batches), ReadPosition(0, marks)
        # One equal part is enough: augmentation changes the inputs, and leaves the targets.
        if before.marks and not set(enumerate(before.marks)) & set(enumerate(marks)):
            return batches, 0
        skipped, deadline = 0, time.monotonic() + SKIP_SECONDS
        for _ in islice(batches, before.batches):
            skipped += 1
            if time.monotonic() > deadline:
                get_logger().warning("batches_not_skipped", wanted=before.batches, skipped=skipped)
                self._has_position = False
                break
        return batches, skipped

    def _counted(self, batches: Iterator[Batch], count: int) -> Iterator[Batch]:
        for number, batch in enumerate(batches, count + 1):
            if self._has_position:
                self.position = ReadPosition(number, self.position.marks)
            yield batch
        self.position = ReadPosition(0, self.position.marks)


@dataclass(frozen=True, slots=True)
class _Passes:
    batches: Batches

    def __iter__(self) -> Iterator[Batch]:
        return self.batches.next_pass()


def repeated(data: Iterable[Batch], batches: Iterator[Batch]) -> Iterator[Batch]:
    """Yield ``batches``, which were begun already, and then all of ``data`` again and again.

    Raises:
        TaskError: there are none, or no more.
    """
    count = 0
    while True:
        before = count
        for batch in batches:
            count += 1
            yield batch
        if count == before == 0:
            raise TaskError(
                "train_batches gave no batch: is there data? A DataLoader with drop_last=True "
                "needs enough for a whole batch"
            )
        if count == before:
            raise TaskError(
                f"train_batches returned an iterator that ended after {count} batches: return what "
                "can be iterated again, as a DataLoader or a list, or yield without end"
            ).data_free()
        batches = iter(data)


def _take(batches: Iterator[Batch]) -> list[Batch]:
    """Return the next batch or an ``Unreadable``, and nothing at the end."""
    try:
        return [next(batches)]
    except StopIteration as end:
        # ``next`` on an empty file raises it in a data set, and a loader passes it on as its end.
        calls = {frame.f_code.co_name for frame, _ in traceback.walk_tb(end.__traceback__)}
        if "__getitem__" not in calls and "in __getitem__" not in str(end):
            return []
        unreadable = EOFError("__getitem__ raised StopIteration, as on an empty file")
        unreadable.__cause__ = end
        return [Unreadable(unreadable)]
    except Exception as error:  # the user's code may raise anything
        return [Unreadable(error)]


def _shuffles(data: Iterable[Batch], node: Node) -> bool:
    """Tell whether a ``DataLoader`` is known to have another order at each start."""
    if not isinstance(data, torch_data.DataLoader):
        return False
    sampler = getattr(data.batch_sampler, "sampler", data.sampler)
    if isinstance(sampler, _RANDOM_SAMPLERS):
        generator = sampler.generator
    elif isinstance(data.dataset, FrameStream) and data.dataset.is_shuffled:
        generator = data.generator
    else:
        return False
    return generator is None or generator.initial_seed() == node.order_seed != node.seed


def _with_indices(data: Iterable[Batch]) -> torch_data.DataLoader[Batch] | None:
    """Return the data if it is a ``DataLoader`` that draws a known number of indices."""
    if not isinstance(data, torch_data.DataLoader):
        return None
    is_plain = type(data).__iter__ is torch_data.DataLoader.__iter__
    if not is_plain or isinstance(data.dataset, torch_data.IterableDataset):
        return None
    try:
        return data if len(data) else None
    except TypeError, NotImplementedError:  # A sampler need have no length.
        return None


def _from_batch(loader: torch_data.DataLoader[Batch], first: int) -> Iterable[Batch]:
    """Return the rest of one pass of a loader, which loads nothing before batch ``first``."""
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    rest = copy(loader)
    # A loader refuses a new sampler by assignment.
    indices = islice(getattr(loader, name), first, None)
    vars(rest).update({name: indices, "persistent_workers": False})
    return rest


def _marks(batch: object) -> Iterator[int]:
    match batch:
        case torch.Tensor() if batch.layout is torch.strided and not batch.is_nested:
            yield from _marks(repr(batch.detach().flatten()[:MARKED_VALUES].tolist()))
        case np.ndarray():
            yield from _marks(repr(batch.flat[:MARKED_VALUES].tolist()))
        case str() | bytes() | int() | float():
            yield zlib.crc32(repr(batch).encode())
        case Mapping():
            yield from _marks(list(batch.values()))
        case list() | tuple():
            for part in batch:
                yield from _marks(part)
