"""Bounds the GPU memory of a process's simulated vehicles, however many there are.

Only one vehicle computes at a time. Once the others' weights and optimiser state exceed a budget,
those that have waited longest move to the machine's memory. Their tensors keep their identity, and
only their storages shrink, so views, tied weights and optimisers need not know.

A trainer returns by itself when it is used. It leaves only in ``make_room``, which therefore must
not be called during another vehicle's step.
"""

from collections.abc import Iterator
from functools import cache
from itertools import chain
from typing import Any
from weakref import WeakSet, WeakValueDictionary

import torch
from torch import UntypedStorage, nn
from torch.utils import _pytree

from hetertrain_vehicle.trainer.optimizer.master_weights import optimizers_of
from hetertrain_vehicle.trainer.trainer import Trainer

BUDGET_BYTES_MAX, BUDGET_SHARE = 2 << 30, 0.125
"""The waiting vehicles may keep this much, and this share of the GPU's free memory."""
STORAGE_BYTES_MIN = 1 << 14
"""A smaller storage is not worth a copy."""
_WITHOUT_WEIGHTS = frozenset(
    {"node", "examples", "layout", "frozen", "job_frozen", "learning_rate", "_batches", "_data"}
    | {"has_own_shapes", "_built", "__class__"}
)
"""The attributes that can be read while a trainer is away."""
_present: WeakValueDictionary[int, GpuTrainer] = WeakValueDictionary()
"""The trainers on the GPU by their ``id``, with the one that was used last at the end."""
_mixing: WeakSet[type] = WeakSet()


class GpuTrainer(Trainer):
    """A simulated vehicle's trainer, whose large tensors may leave the GPU while it waits."""

    shares_with: nn.Module | None = None
    """A model that stays where it is, and may have some of the same frozen tensors."""
    _num_bytes = 0
    _copies: list[tuple[UntypedStorage, UntypedStorage]]

    def step(self) -> float:
        """Make a step. Only a task's first vehicle finds out, and warns, that it mixes devices."""
        self._mixes_devices |= type(self.task) in _mixing
        loss = super().step()
        if self._mixes_devices:
            _mixing.add(type(self.task))
        return loss

    def _storages(self) -> dict[int, UntypedStorage]:
        optimizers = optimizers_of(self.task, self._optimizer)
        states = [list(getattr(each, "state", {}).values()) for each in optimizers]
        return _storages_of(chain(self._parameters, _pytree.tree_leaves(states)))

    def _leave(self, shared: set[int]) -> None:
        own = [each for address, each in self._storages().items() if address not in shared]
        self._copies = [(each, _host_copy(each)) for each in own]
        for storage in own:
            storage.resize_(0)
        del _present[id(self)]
        self.__class__ = _AbsentTrainer


class _AbsentTrainer(GpuTrainer):
    """A trainer has this class while it is away, so that a present one pays for no check."""

    def __getattribute__(self, name: str) -> Any:
        if name not in _WITHOUT_WEIGHTS:
            for storage, copy in object.__getattribute__(self, "_copies"):
                storage.resize_(copy.nbytes())
                storage.copy_(copy)
            self.__class__, self._copies = GpuTrainer, []  # type: ignore[assignment]  # its parent
            _present[id(self)] = self
        return object.__getattribute__(self, name)


def make_room(*needed: object) -> None:
    """Move waiting trainers off the GPU until they fit the budget. The ``needed`` ones stay."""
    if not (staying := [each for each in needed if isinstance(each, GpuTrainer)]):
        return
    for trainer in reversed(list(_present.values())[-2:]):  # These may have trained since.
        _weigh(trainer)
    for trainer in staying:
        _weigh(trainer)
        _present[id(trainer)] = _present.pop(id(trainer), trainer)
    waiting = list(_present.values())[: -len({id(each) for each in staying})]
    excess = sum(each._num_bytes for each in waiting) - _budget_bytes(staying[0].node.device)
    if excess <= 0 or _has_graphs():
        return
    for trainer in waiting:
        others = [each for each in _present.values() if each is not trainer]
        shared = {address for each in others for address in _storages_of(each._parameters)}
        if trainer.shares_with is not None:
            shared.update(_storages_of(trainer.shares_with.parameters()))
        excess -= trainer._num_bytes
        trainer._leave(shared)
        if excess <= 0:
            return


def _host_copy(storage: UntypedStorage) -> UntypedStorage:
    copy = UntypedStorage(storage.nbytes())  # type: ignore[no-untyped-call]  # torch leaves it untyped
    copy.copy_(storage)
    return copy


def _weigh(trainer: GpuTrainer) -> None:
    """Note a trainer's size, without the gradients, which its next step would drop anyway."""
    for parameter in trainer._parameters:
        parameter.grad = None
    trainer._num_bytes = sum(each.nbytes() for each in trainer._storages().values())


def _storages_of(values: Iterator[Any] | list[nn.Parameter]) -> dict[int, UntypedStorage]:
    """Return the large storages of those values that are tensors on a GPU, by their addresses."""
    found = {}
    for value in values:
        if isinstance(value, torch.Tensor) and not value.is_cpu and value.layout is torch.strided:
            try:
                storage = value.untyped_storage()
                if storage.nbytes() >= STORAGE_BYTES_MIN and storage.resizable():
                    found[storage.data_ptr()] = storage
            except RuntimeError:  # A quantised tensor only wraps others.
                continue
    return found


@cache
def _budget_bytes(device: str) -> int:
    driver = torch.get_device_module(device)
    if not hasattr(driver, "mem_get_info"):
        return BUDGET_BYTES_MAX
    return min(BUDGET_BYTES_MAX, int(BUDGET_SHARE * driver.mem_get_info(device)[0]))


def _has_graphs() -> bool:
    """Tell whether a CUDA graph exists. It has recorded addresses, so its tensors must stay."""
    if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]  # torch leaves it untyped
        return False
    segments = torch.cuda.memory_snapshot()  # type: ignore[no-untyped-call]  # the same
    return any(any(each["segment_pool_id"]) for each in segments)
