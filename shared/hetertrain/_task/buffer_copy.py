"""Rolls back what a bad batch has done to a model's buffers and plain attributes, such as
BatchNorm's statistics or a recurrent layer's hidden state.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import compress
from math import isfinite
from typing import TypeGuard

import torch
from torch import Tensor, nn

from hetertrain._task.attributes import AttributeCopy

COPIED_BYTES_MAX = 4 << 20
"""The smallest buffers are copied first. The statistics of a ResNet-50 take 0.2 MB."""


class BufferCopy:
    """A model's buffers and plain attributes as they were before one step."""

    def __init__(self, model: nn.Module, room_bytes: int = COPIED_BYTES_MAX) -> None:
        modules = _modules_of(model)
        self._attributes = AttributeCopy(modules)
        buffers = [(m, name, each) for m in modules for name, each in m._buffers.items()]
        self._copies: dict[Tensor, Tensor] = {}
        for tensors in ([each for _, _, each in buffers], self._attributes.tensors):
            if not tensors:
                continue
            for each in sorted(filter(_is_copyable, tensors), key=lambda each: each.nbytes):
                if each not in self._copies and each.nbytes <= room_bytes:
                    room_bytes -= each.nbytes
                    self._copies[each] = each.detach().clone()
        self._buffers = [
            (m, name, b) for m, name, b in buffers if b is not None and b in self._copies
        ]

    def spoiled(self) -> str:
        """Name a copied buffer that was finite and no longer is; empty: there is none."""
        if not self._buffers:
            return ""
        now = finite_flags([getattr(module, name, None) for module, name, _ in self._buffers])
        suspects = [
            each for each, is_finite in zip(self._buffers, now, strict=True) if not is_finite
        ]
        before = finite_flags([self._copies[buffer] for _, _, buffer in suspects])
        return next((name for _, name, _ in compress(suspects, before)), "")

    def restore(self) -> None:
        """Restore the attributes, and give the copied tensors their earlier values."""
        self._attributes.restore()
        for tensor, before in self._copies.items():
            if tensor.shape != before.shape:
                tensor.data = before
            elif not torch.equal(tensor, before):
                tensor.data.copy_(before)
        for module, name, buffer in self._buffers:
            if name not in module._non_persistent_buffers_set:  # A cache goes with the attributes.
                module._buffers[name] = buffer


def _modules_of(model: nn.Module) -> list[nn.Module]:
    """List what ``model.modules()`` yields, without the cost of naming each module."""
    found: dict[nn.Module, None] = {}
    waiting: list[nn.Module | None] = [model]
    while waiting:
        if (module := waiting.pop()) is not None and module not in found:
            found[module] = None
            waiting += [*module._modules.values()][::-1]
    return list(found)


def _is_copyable(tensor: Tensor | None) -> TypeGuard[Tensor]:
    return type(tensor) is Tensor and _is_dense(tensor) and 0 not in tensor.stride()


def _is_dense(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and not (tensor.is_nested or tensor.is_meta)


def are_finite(tensors: Iterable[Tensor | None]) -> bool:
    """Tell whether dense tensors have neither NaN nor infinity."""
    return all(finite_flags(list(tensors)))


def finite_flags(tensors: Sequence[Tensor | None]) -> list[bool]:
    """Tell for each tensor whether it has neither NaN nor infinity. Only dense floats can fail.

    All results come from a device in one transfer, because each transfer waits for the device.
    """
    flags = [True] * len(tensors)
    by_device = defaultdict[torch.device, dict[int, tuple[Tensor, Tensor]]](dict)
    for index, each in enumerate(tensors):
        is_float = each is not None and each.is_floating_point() and each.element_size() > 1
        if each is not None and is_float and _is_dense(each) and each.numel():
            # The extremes propagate NaN, need no temporary, and unlike a sum cannot overflow.
            by_device[each.device][index] = each.detach().aminmax()
    for extremes in by_device.values():
        # Under autocast, ``stack`` refuses the other 16-bit type.
        values = (value for pair in extremes.values() for value in pair)
        stacked = torch.stack([v.float() if v.element_size() == 2 else v for v in values])
        for index, pair in zip(extremes, stacked.cpu().view(-1, 2).tolist(), strict=True):
            flags[index] = all(map(isfinite, pair))
    return flags
