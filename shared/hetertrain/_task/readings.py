"""Reads values from a device in as few transfers as possible, because each one waits for it.

A value that was read is noted on its tensor, and serves until the tensor is written to. The guard,
the clipping and the trainer thus share one transfer without knowing each other. Reading from the
CPU waits for nothing, so nothing is noted there.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

_VALUES, _NORM = "_hetertrain_values", "_hetertrain_norm"
LABELS_MAX = 4096
"""A longer vector of integers is not taken for a batch's labels."""


def is_capturing() -> bool:
    """Tell whether a CUDA graph is being recorded, which forbids any reading."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]  # torch leaves it untyped


def values_of(tensor: Tensor) -> Any:
    """Return a tensor's ``tolist()``, without a transfer if its values are known."""
    if (known := _noted(tensor, _VALUES)) is not None:
        return known
    return tensor.tolist() if tensor.ndim else tensor.item()


def upload(tensor: Tensor, device: torch.device | str) -> Tensor:
    """Start copying a tensor to a device. If it may hold labels, its values stay known."""
    moved = tensor.to(device, non_blocking=True)
    may_be_labels = tensor.dtype is torch.int64 and tensor.ndim == 1 and len(tensor) <= LABELS_MAX
    if may_be_labels and tensor.is_cpu:
        _note(moved, _VALUES, tensor.tolist())
    return moved


def norms_of(tensors: Sequence[Tensor]) -> list[float]:
    """Return the Euclidean norm of each dense tensor, and read only those that are not known."""
    if tensors and not tensors[0].is_cpu:
        known = [_noted(each, _NORM) for each in tensors]
        if None not in known:
            return known
    return read(noted=tensors)[1]


def scale(tensors: Sequence[Tensor], factor: float) -> None:
    """Multiply dense tensors by a positive factor in place, and keep their norms known."""
    if tensors[0].is_cpu:  # A plain number would first be rounded to the tensors' own precision.
        torch._foreach_mul_(list(tensors), torch.tensor(factor))
        return
    norms = norms_of(tensors)
    torch._foreach_mul_(list(tensors), factor)
    for tensor, norm in zip(tensors, norms, strict=True):
        _note(tensor, _NORM, norm * factor)


def read(
    numbers: Sequence[Tensor] = (), noted: Sequence[Tensor] = (), others: Sequence[Tensor] = ()
) -> tuple[list[float], list[float], list[float]]:
    """Read numbers and norms together, in one transfer for each device and type of number.

    Args:
        numbers: tensors of one element, whose values ``values_of`` knows afterwards.
        noted: dense tensors, whose norms ``norms_of`` knows afterwards.
        others: dense tensors whose norms are not kept, because a kernel may write to them without
            counting that, as BatchNorm's does to its statistics.

    Returns:
        The values of ``numbers``, the norms of ``noted``, and the norms of ``others``.
    """
    if all(t.is_cpu and t.dtype is not torch.half for t in (*numbers, *noted, *others)):
        return list(map(Tensor.item, numbers)), _norms_on_cpu(noted), _norms_on_cpu(others)
    # Under autocast, ``stack`` refuses the other 16-bit type.
    with torch.no_grad(), torch._C._DisableAutocast():
        scalars = [each.reshape(()) if each.ndim else each for each in numbers]
        scalars += _in_groups(_norms, [*noted, *others])
        values: list[Any] = _in_groups(_transfer, scalars)
    first, second = len(numbers), len(numbers) + len(noted)
    for tensor, value in zip(numbers, values, strict=False):
        if not tensor.ndim:
            _note(tensor, _VALUES, value)
    for tensor, value in zip(noted, values[first:second], strict=True):
        _note(tensor, _NORM, value)
    return values[:first], values[first:second], values[second:]


def grouped(tensors: list[Tensor]) -> list[tuple[list[Tensor], list[int]]]:
    """Return the tensors of each device and type of number, with their indices in ``tensors``."""
    if not tensors:
        return []
    groups: Any = torch._C._group_tensors_by_device_and_dtype([tensors], True)  # type: ignore[list-item]  # it takes any tensors
    return [(lists[0], indices) for lists, indices in groups.values()]


def _in_groups(apply: Callable[[list[Tensor]], Sequence[Any]], tensors: list[Tensor]) -> list[Any]:
    """Apply a function to each of ``grouped``, and return its results in the tensors' order."""
    if len(groups := grouped(tensors)) == 1:
        return list(apply(tensors))
    results: list[Any] = [None] * len(tensors)
    for alike, indices in groups:
        for index, result in zip(indices, apply(alike), strict=True):
            results[index] = result
    return results


def _norms(alike: list[Tensor]) -> Sequence[Tensor]:
    # The range of float16 is too small for a sound norm.
    return torch._foreach_norm(alike, 2, torch.float32 if alike[0].dtype is torch.half else None)


def _norms_on_cpu(tensors: Sequence[Tensor]) -> list[float]:
    return list(map(Tensor.item, torch._foreach_norm(list(tensors)))) if tensors else []


def _transfer(alike: list[Tensor]) -> Sequence[float]:
    return torch.stack(alike).tolist() if len(alike) > 1 else [alike[0].item()]


def _note(tensor: Tensor, name: str, value: object) -> None:
    if not tensor.is_inference():  # Such a tensor does not count its writes.
        setattr(tensor, name, (tensor._version, value))


def _noted(tensor: Tensor, name: str) -> Any:
    version, value = getattr(tensor, name, (None, None))
    return value if version is not None and version == tensor._version else None
