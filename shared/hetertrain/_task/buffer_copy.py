"""Rolls back what a bad batch has done to a model's buffers and plain attributes, such as
BatchNorm's statistics or a recurrent layer's hidden state.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from math import isfinite
from operator import attrgetter
from typing import Any, TypeGuard

import torch
from torch import Tensor, nn

from hetertrain._task.attributes import AttributeCopy
from hetertrain._task.readings import grouped, read

COPIED_BYTES_MAX = 4 << 20
"""The smallest buffers are copied first. The statistics of a ResNet-50 take 0.2 MB."""
COPIED_CLASSES: tuple[type, ...] = (Tensor,)
"""A subclass may wrap other tensors, as quantised weights do, and cannot be joined with others."""
_NUM_BYTES = attrgetter("nbytes")


class BufferCopy:
    """A model's buffers and plain attributes as they were before one step."""

    def __init__(
        self,
        model: nn.Module,
        room_bytes: int = COPIED_BYTES_MAX,
        is_constant: Callable[[nn.Module], bool] | None = None,
    ) -> None:
        """The buffers of a module that ``is_constant`` are neither copied nor checked."""
        self._model, self._room_bytes, self._is_constant = model, room_bytes, is_constant
        self._search()
        self._joined = _joined(self._chosen)

    def renew(self) -> None:
        """Copy the present state instead. The model is searched again only if it has changed."""
        if not self._is_current():
            self._search()
        self._joined = _joined(self._chosen)

    def _search(self) -> None:
        modules, room_bytes = _modules_of(self._model), self._room_bytes
        self._attributes, is_constant = AttributeCopy(modules), self._is_constant
        members = [each for m in modules for each in (m._modules, m._parameters)]
        # TorchScript keeps a module's members elsewhere, so they cannot be watched.
        is_plain = all(isinstance(each, dict) for each in members)
        self._is_current = self._attributes.watch(members) if is_plain else lambda: False
        self.parameters: list[Tensor] = [
            each for m in modules for each in m._parameters.values() if each is not None
        ]
        owners = [m for m in modules if m._buffers and not (is_constant and is_constant(m))]
        buffers = [(m, name, each) for m in owners for name, each in m._buffers.items()]
        chosen: dict[int, Tensor] = {}
        for tensors in ([each for _, _, each in buffers], self._attributes.tensors):
            for each in sorted(filter(_is_copyable, tensors), key=_NUM_BYTES):
                if id(each) not in chosen and each.nbytes <= room_bytes:
                    room_bytes -= each.nbytes
                    chosen[id(each)] = each
        self._chosen = list(chosen.values())
        self._buffers = [(m, n, b) for m, n, b in buffers if b is not None and id(b) in chosen]
        self._floats = [(m._buffers, name, b) for m, name, b in self._buffers if _has_floats(b)]

    def floats(self) -> list[Tensor]:
        """Return the present tensors of the copied buffers that could be NaN or infinite."""
        now = [(held[name], before) for held, name, before in self._floats if name in held]
        return [each for each, before in now if each is before or _has_floats(each)]

    def spoiled(self) -> str:
        """Name a copied buffer that was finite and no longer is; empty: there is none."""
        now = [getattr(module, name, None) for module, name, _ in self._buffers]
        copies = {id(tensor): before for tensor, before in self._copies()}
        flags = finite_flags([*now, *(copies[id(each)] for _, _, each in self._buffers)])
        rows = zip(self._buffers, flags, flags[len(now) :], strict=False)
        return next((each[1] for each, is_finite, was in rows if was and not is_finite), "")

    def restore(self) -> None:
        """Restore the attributes, and give the copied tensors their earlier values."""
        self._attributes.restore()
        for tensor, before in self._copies():
            if tensor.shape != before.shape:
                tensor.data = before.clone()
            elif not torch.equal(tensor, before):
                tensor.data.copy_(before)
        for module, name, buffer in self._buffers:
            if name not in module._non_persistent_buffers_set:  # A cache goes with the attributes.
                module._buffers[name] = buffer

    def _copies(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each copied tensor with its earlier values."""
        for tensors, shapes, values in self._joined:
            parts = torch.split(values, [each.numel() for each in shapes])
            yield from zip(tensors, map(Tensor.view, parts, shapes, strict=True), strict=True)


def _joined(tensors: list[Tensor]) -> list[tuple[list[Tensor], list[torch.Size], Tensor]]:
    """Copy tensors in one operation for each device and type of number.

    Returns:
        For each such group its tensors, their shapes, and their values as one vector.
    """
    if not tensors:
        return []
    # Under autocast, ``cat`` refuses the other 16-bit type.
    with torch.no_grad(), torch._C._DisableAutocast():
        groups = [alike for alike, _ in grouped(tensors)]
        # Quantised tensors each have their own scale, which a joined one would lose.
        apart = [[each] for alike in groups if alike[0].is_quantized for each in alike]
        return [_join(each) for each in (*apart, *(g for g in groups if not g[0].is_quantized))]


def _join(alike: list[Tensor]) -> tuple[list[Tensor], list[torch.Size], Tensor]:
    shapes = [each.shape for each in alike]
    if not any(shapes):
        return alike, shapes, torch.stack(alike)
    return alike, shapes, torch.cat([t if t.ndim == 1 else t.reshape(-1) for t in alike])


def _modules_of(model: nn.Module) -> list[nn.Module]:
    """List what ``model.modules()`` yields, without the cost of naming each module."""
    found: dict[nn.Module, None] = {}
    waiting: list[nn.Module | None] = [model]
    while waiting:
        if (module := waiting.pop()) is not None and module not in found:
            found[module] = None
            waiting += [*module._modules.values()][::-1]
    return list(found)


def _is_copyable(tensor: Any) -> TypeGuard[Tensor]:
    return type(tensor) in COPIED_CLASSES and _is_dense(tensor) and 0 not in tensor.stride()


def _is_dense(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and not (tensor.is_nested or tensor.is_meta)


def _has_floats(tensor: Any) -> TypeGuard[Tensor]:
    is_float = tensor is not None and tensor.is_floating_point() and tensor.element_size() > 1
    return is_float and _is_dense(tensor) and tensor.numel() > 0


def are_finite(tensors: Iterable[Tensor | None]) -> bool:
    """Tell whether dense tensors have neither NaN nor infinity."""
    return all(finite_flags(list(tensors)))


def finite_flags(tensors: Sequence[Tensor | None]) -> list[bool]:
    """Tell for each tensor whether it has neither NaN nor infinity. Only dense floats can fail.

    If all are finite, that takes one transfer from a device.
    """
    flags = [True] * len(tensors)
    floats = {index: each for index, each in enumerate(tensors) if _has_floats(each)}
    norms = dict(zip(floats, read(others=list(floats.values()))[2], strict=True))
    # A norm also overflows with large finite values, which the extremes do not.
    doubted = [index for index, norm in norms.items() if not isfinite(norm)]
    extremes = read([value for index in doubted for value in floats[index].detach().aminmax()])[0]
    for index, pair in zip(doubted, zip(extremes[::2], extremes[1::2], strict=True), strict=True):
        flags[index] = all(map(isfinite, pair))
    return flags
