"""All vehicles' training data in one stream of batches, as if it had been collected.

A batch from a single vehicle is no pooled batch: BatchNorm would normalise it by that vehicle's
statistics, and the pooled model would suffer as the fleet does. A task only gives whole batches,
so they are taken apart here, where a check shows that this keeps their meaning.
"""

from collections import UserDict, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from heapq import heapreplace
from itertools import chain, islice
from math import isclose
from typing import Any

import torch
from torch.utils import data as torch_data

from hetertrain._task import MODEL_SEED, Batch, read_tensors
from hetertrain._task.device import device_of, forked_rng, move
from hetertrain._task.failures import describe
from hetertrain._task.gpu_fallback import is_gpu_fault
from hetertrain._task.mixed_devices import run_beside
from hetertrain_core.learning.layout import matches
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.sim.learning.gpu_trainer import make_room
from hetertrain_vehicle.trainer.data.batches import repeated
from hetertrain_vehicle.trainer.trainer import Trainer

BUFFER_BATCHES = 32
"""The examples of this many batches are shuffled together, or of one batch for each vehicle."""
WARM_UP_STEPS = 3
"""The checks use a model after these steps, because an output layer of zeros ignores its input."""
TOLERANCE = 1e-5
"""Two losses are equal within this share, which covers another order of summation."""


@dataclass(frozen=True, slots=True)
class PooledData:
    """What one model can train on in place of all vehicles."""

    batches: Iterator[Batch] | None
    """Endless batches, or None if a step needs one vehicle's own tensors or task object."""
    obstacle: str = ""
    """Why each batch still comes from one vehicle; empty if the batches mix vehicles."""


def pool_data(fleet: FleetTask, vehicles: Sequence[Trainer], seed: int) -> PooledData:
    """Mix the examples of ``vehicles``, each in proportion to its count, as far as the task allows.

    The stream reads the vehicles' own batches, so they must not train meanwhile.
    """
    if any(matches(name, fleet.task.local) for name in read_tensors(vehicles[0].model)):
        return PooledData(None, "the task has local tensors, which belong to one vehicle")
    try:
        return _pool(fleet, vehicles, seed)
    except Exception as error:  # the user's code may raise anything
        if is_gpu_fault(error, fleet.device):
            raise
        return PooledData(
            None, f"the task fails on a batch of several vehicles ({describe(error)})"
        )


def _pool(fleet: FleetTask, vehicles: Sequence[Trainer], seed: int) -> PooledData:
    samples = [next(each._batches) for each in vehicles]
    judge = _Judge(fleet.trainer(vehicles[0].node), samples[0])
    for vehicle, batch in zip(vehicles, samples, strict=True):
        if not judge.agrees(batch, batch, vehicle):
            return PooledData(None, "the task's loss depends on more than its batch and the model")
    whole = _in_proportion(vehicles, [fleet.examples(each) for each in vehicles])
    generator = torch.Generator().manual_seed(seed)
    if (mixed := _from_loaders(vehicles, judge, generator)) is None:
        if obstacle := _obstacle_to_rows(samples, judge, generator):
            return PooledData(whole, obstacle)
        mixed = _shuffled(whole, max(BUFFER_BATCHES, len(vehicles)), generator)
    judge.loss(first := next(mixed))
    return PooledData(chain([first], mixed))


def feed(trainer: Trainer, batches: Iterator[Batch]) -> None:
    """Have a trainer that has made no step train on ``batches`` in place of its own."""
    next(trainer._batches)  # A generator may prepare its task object before the first batch.
    if (device := device_of(trainer.model)).type != "cpu":
        batches = map(partial(move, device=device), batches)
    trainer._batches = batches


class _Judge:
    """Tells by a task's loss whether two batches mean the same. Noise would hide a difference, so
    the model is in eval mode where the loss allows that, and the seed is fixed.
    """

    def __init__(self, trainer: Trainer, batch: Batch) -> None:
        self._trainer = trainer
        for _ in range(WARM_UP_STEPS):
            trainer.step()
        trainer.model.eval()
        try:
            self.loss(batch)
        except Exception:  # A detector computes its loss only in training mode.
            trainer.model.train()

    def loss(self, batch: Batch, vehicle: Trainer | None = None) -> torch.Tensor:
        make_room(self._trainer, vehicle)
        model = self._trainer.model

        def attempt() -> torch.Tensor:
            own = move(_map(_cloned, batch), device_of(model))  # The task may change its batch.
            with forked_rng(model, MODEL_SEED):
                return (vehicle or self._trainer).task.loss(model, own).detach()

        return run_beside(model, attempt, moves=False)[0]

    def agrees(self, batch: Batch, other: Batch, vehicle: Trainer | None = None) -> bool:
        """Tell whether ``other`` has the loss of ``batch``, also in ``vehicle``'s task object."""
        usual, found = self.loss(batch), self.loss(other, vehicle)
        tolerance = max(TOLERANCE, 2 * torch.finfo(usual.dtype).eps)
        return isclose(float(usual), float(found), rel_tol=tolerance)


def _in_proportion(vehicles: Sequence[Trainer], examples: Sequence[int]) -> Iterator[Batch]:
    """Yield whole batches, always of the vehicle that is furthest from its share of the rows."""
    heap = [(0.0, index) for index in range(len(vehicles))]
    while True:
        drawn, index = heap[0]
        batch = next(vehicles[index]._batches)
        heapreplace(heap, (drawn + (_num_rows(batch) or 1) / examples[index], index))
        yield batch


def _from_loaders(
    vehicles: Sequence[Trainer], judge: _Judge, generator: torch.Generator
) -> Iterator[Batch] | None:
    """Join the datasets of plain ``DataLoader``s, whose ``collate_fn`` may pad or build lists."""
    loaders: list[Any] = [each._data.source for each in vehicles]
    if not all(map(_is_plain_loader, loaders)):
        return None
    collate, items = loaders[0].collate_fn, [loader.dataset[0] for loader in loaders]
    for loader, item in zip(loaders, items, strict=True):
        if not judge.agrees(loader.collate_fn([item, item]), collate([item, item])):
            return None
    # A loader that shuffles shows by that alone that the order of its examples means nothing.
    if type((first := loaders[0]).sampler) is torch_data.SequentialSampler:
        own = [first.dataset[index] for index in range(min(first.batch_size, len(first.dataset)))]
        if not judge.agrees(collate(own), collate(own[1::2] + own[::2])):
            return None
    try:
        collate(items)
    except RuntimeError, ValueError:  # The vehicles' examples have different shapes.
        return None
    dataset: torch_data.ConcatDataset[Any] = torch_data.ConcatDataset(
        [each.dataset for each in loaders]
    )
    size = min(max(each.batch_size for each in loaders), len(dataset))
    loader = torch_data.DataLoader(
        dataset, size, shuffle=True, collate_fn=collate, drop_last=True, generator=generator
    )
    return repeated(loader, iter(loader))


def _is_plain_loader(data: object) -> bool:
    return (
        type(data) is torch_data.DataLoader
        and data.batch_size is not None
        and type(data.sampler) in (torch_data.RandomSampler, torch_data.SequentialSampler)
    )


def _obstacle_to_rows(samples: Sequence[Batch], judge: _Judge, generator: torch.Generator) -> str:
    """Say why batches like these cannot exchange their rows; empty if they can."""
    if not all(map(_num_rows, samples)):
        return "a batch does not consist of tensors with one row for each example"
    if len({_shape(batch) for batch in samples}) > 1:
        return "the examples of different batches have different shapes"
    for batch in samples[:BUFFER_BATCHES]:
        order = torch.randperm(_num_rows(batch), generator=generator)
        if not judge.agrees(batch, _rows(batch, order)):
            return "the loss changes with the order along a batch's first axis"
    return ""


def _shuffled(whole: Iterator[Batch], count: int, generator: torch.Generator) -> Iterator[Batch]:
    """Yield batches of the same sizes. Of each ``count``, those of one shape exchange rows."""
    while True:
        groups = defaultdict[object, list[Batch]](list)
        for batch in islice(whole, count):
            groups[_shape(batch) if _num_rows(batch) else id(batch)].append(batch)
        for group in groups.values():
            if len(group) == 1:
                yield group[0]
                continue
            joined = _map(lambda *parts: None if parts[0] is None else torch.cat(parts), *group)
            order = torch.randperm(_num_rows(joined), generator=generator)
            yield from (
                _rows(joined, part) for part in torch.split(order, list(map(_num_rows, group)))
            )


def _map(function: Callable[..., Any], *batches: Batch) -> Batch:
    """Call ``function`` with the batches' corresponding leaves; return a batch of the results."""
    match first := batches[0]:
        case Mapping():
            found = copy(first) if isinstance(first, dict | UserDict) else {}
            found.update({key: _map(function, *(each[key] for each in batches)) for key in first})
            return found
        case list() | tuple():
            parts = [_map(function, *each) for each in zip(*batches, strict=True)]
            return type(first)(*parts) if hasattr(first, "_fields") else type(first)(parts)
    return function(*batches)


def _leaves(batch: Batch) -> list[Any]:
    found: list[Any] = []
    _map(found.append, batch)
    return [leaf for leaf in found if leaf is not None]


def _num_rows(batch: Batch) -> int:
    """Return the length that all of a batch's tensors have, or 0 if it cannot be taken apart."""
    lengths = {
        len(leaf) if isinstance(leaf, torch.Tensor) and leaf.ndim else 0 for leaf in _leaves(batch)
    }
    return lengths.pop() if len(lengths) == 1 else 0


def _shape(batch: Batch) -> object:
    return tuple((leaf.shape[1:], leaf.dtype) for leaf in _leaves(batch))


def _rows(batch: Batch, indices: torch.Tensor) -> Batch:
    return _map(lambda leaf: None if leaf is None else leaf[indices.to(leaf.device)], batch)


def _cloned(leaf: object) -> object:
    return leaf.clone() if isinstance(leaf, torch.Tensor) else leaf
