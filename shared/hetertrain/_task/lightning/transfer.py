"""Takes back what Lightning's transfer hooks do to a batch's values.

A release has only ``forward``, so an application's inputs pass through none of these hooks. A hook
that moves, converts or rearranges a batch changes no value, and is left alone.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from itertools import count
from typing import Any

import numpy as np
import torch

from hetertrain._task import Batch
from hetertrain._task.device import map_tensors
from hetertrain._task.lightning.refusals import defines

HOOKS = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")
SAMPLED_VALUES, OBJECT_DEPTH = 1024, 2


def has_transfer_hooks(module: object, data_module: object) -> bool:
    """Tell whether a module or its data module implements a transfer hook."""
    return any(defines(owner, hook) for owner in (module, data_module) for hook in HOOKS)


class UndoneTransfers:
    """Gives a module's steps the loader's own values in place of those that a hook has changed."""

    def __init__(self) -> None:
        self.hooks: dict[str, object] = {}
        """The hooks that have changed values, as ``Class.method``."""
        self.is_exact = True
        """False if a changed tensor had no counterpart of its shape, and was replaced by zeros."""
        self._rearranged: dict[tuple[str, int], bool] = {}

    @contextmanager
    def applied(self, module: Any) -> Iterator[None]:
        """Undo the changes to a module's batches within the block."""
        own = module._call_batch_hook

        def call(hook: str, batch: Batch, *arguments: Any) -> Batch:
            owner = module._trainer._data_connector._datahook_selector.get_instance(hook)
            if not defines(owner, hook):
                return own(hook, batch, *arguments)
            before = [each.detach().clone() for each in _tensors(batch)]
            return self._undo(owner, hook, before, own(hook, batch, *arguments))

        vars(module)["_call_batch_hook"] = call
        try:
            yield
        finally:
            vars(module).pop("_call_batch_hook", None)

    def _undo(self, owner: object, hook: str, before: list[torch.Tensor], batch: Batch) -> Batch:
        places, is_aligned = count(), len(_tensors(batch)) == len(before)

        def undo(tensor: torch.Tensor) -> torch.Tensor:
            place = next(places)
            alike = [each.to(tensor) for each in before if each.shape == tensor.shape]
            if not before or any(_are_equal(each, tensor) for each in alike):
                return tensor
            if is_aligned and before[place].shape == tensor.shape:
                alike = [before[place].to(tensor)]
            elif self._is_rearranged((hook, place), tensor, before):
                return tensor
            self.hooks[f"{type(owner).__name__}.{hook}"] = getattr(owner, hook)
            self.is_exact &= bool(alike)
            return alike[0] if alike else torch.zeros_like(tensor)

        return _map(undo, batch)

    def _is_rearranged(
        self, key: tuple[str, int], tensor: torch.Tensor, before: Sequence[torch.Tensor]
    ) -> bool:
        """Tell whether a tensor has only the batch's values, padding or a mask. The search is slow,
        so the first batch decides.
        """
        if key not in self._rearranged:
            values = tensor.detach().flatten()
            values = values[:: max(len(values) // SAMPLED_VALUES, 1)].double()
            known = [each.to(tensor).flatten().double() for each in before]
            is_known = torch.isin(values, torch.cat([*known, values.new_tensor([0, 1])]))
            self._rearranged[key] = bool((is_known | values.isnan()).all())
        return self._rearranged[key]


def _are_equal(first: torch.Tensor, second: torch.Tensor) -> bool:
    return bool(((first == second) | (first.isnan() & second.isnan())).all())


def _tensors(batch: Batch) -> list[torch.Tensor]:
    found: list[torch.Tensor] = []

    def note(tensor: torch.Tensor) -> torch.Tensor:
        found.append(tensor)
        return tensor

    _map(note, batch)
    return found


def _map(
    change: Callable[[torch.Tensor], torch.Tensor], batch: Batch, depth: int = OBJECT_DEPTH
) -> Batch:
    """Like ``map_tensors``, but also for arrays and for a batch of the user's own class."""

    def other(value: Any) -> Any:
        if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
            return change(torch.tensor(value)).numpy(force=True)
        if not depth or callable(value) or not isinstance(getattr(value, "__dict__", None), dict):
            return value
        same = copy(value)
        if same is not value:  # An enum's member is its own copy.
            vars(same).update(_map(change, vars(value), depth - 1))
        return same

    return map_tensors(change, batch, other)
