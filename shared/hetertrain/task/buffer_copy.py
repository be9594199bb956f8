"""Takes back what a bad batch has done to a model's buffers, such as BatchNorm's statistics."""

from __future__ import annotations

from collections.abc import Iterable
from math import isfinite

import torch
from torch import Tensor, nn

COPIED_BYTES_MAX = 4 << 20
"""The smallest buffers are copied first. The statistics of a ResNet-50 take 0.2 MB."""


class BufferCopy:
    """A model's buffers as they were before one step."""

    def __init__(self, model: nn.Module) -> None:
        self._held = [
            (module, name, buffer)
            for module in model.modules()
            for name, buffer in module._buffers.items()
            if type(buffer) is Tensor and buffer.layout is torch.strided and not buffer.is_meta
        ]
        self._held.sort(key=lambda each: each[2].nbytes)
        self._copies: list[Tensor] = []
        room_bytes = COPIED_BYTES_MAX
        for _, _, buffer in self._held:
            if (room_bytes := room_bytes - buffer.nbytes) >= 0:
                self._copies.append(buffer.detach().clone())

    def spoiled(self) -> str:
        """Name a copied buffer that was finite and no longer is; empty: there is none."""
        for (module, name, _), before in zip(self._held, self._copies, strict=False):
            if not are_finite([module._buffers.get(name)]) and are_finite([before]):
                return name
        return ""

    def restore(self) -> None:
        """Give the copied buffers their earlier values."""
        for (module, name, buffer), before in zip(self._held, self._copies, strict=False):
            if buffer.shape != before.shape:
                buffer.data = before
            elif not torch.equal(buffer, before):
                buffer.data.copy_(before)
            # A cache that has grown goes with plain attributes, which stay as they are.
            is_cache = name in module._non_persistent_buffers_set
            if not (is_cache and are_finite([module._buffers.get(name)])):
                module._buffers[name] = buffer


def are_finite(tensors: Iterable[Tensor | None]) -> bool:
    """Tell whether dense tensors have neither NaN nor infinity, usually without a temporary."""
    return all(
        isfinite(each.detach().sum()) or bool(each.isfinite().all())
        for each in tensors
        if each is not None and each.is_floating_point() and each.element_size() > 1
        if each.layout is torch.strided and not (each.is_nested or each.is_meta)
    )
