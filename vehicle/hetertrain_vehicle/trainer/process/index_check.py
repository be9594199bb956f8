"""Checks labels and other indices before a GPU's kernel gets them.

On the CPU, a label out of range raises an error, and the trainer skips its batch. On CUDA it fails
an assertion in the kernel, which ends CUDA for the process. With these checks, a GPU raises the
error too. Each one waits for the device, so a trainer makes them only after another has lost CUDA.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from hetertrain._task.device import uncompiled
from hetertrain._task.mixed_devices import FaithfulMode
from hetertrain._task.readings import is_capturing


@contextmanager
def checked_indices() -> Iterator[None]:
    """Raise ``IndexError`` in the block where a kernel would fail its assertion.

    Compiled code runs as it is written, because its kernels would hide the calls.
    """
    with uncompiled(), _IndexCheck():
        yield


class _IndexCheck(FaithfulMode):
    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        named = kwargs or {}
        if not torch.compiler.is_compiling():
            check = _CHECKS.get(getattr(func, "__name__", ""))
            if check is not None and not is_capturing():
                check(*args, **named)
        return func(*args, **named)


def _require(values: Any, low: float, high: float, ignored: int | None = None) -> None:
    """Raise ``IndexError`` unless all values are from ``low`` to ``high``, or ``ignored``."""
    if not isinstance(values, Tensor):
        return
    if not (values.is_floating_point() or values.dtype is torch.int64):
        values = values.long()  # The bounds may not fit a smaller type.
    is_sound = (values >= low) & (values <= high)
    if ignored is not None:
        is_sound |= values == ignored
    if not is_sound.all():
        found = values[~is_sound].flatten()[0].item()
        raise IndexError(f"{found} is out of bounds: expected a value from {low} to {high}")


# The parameters below have PyTorch's names, because a task may pass them as keywords.


def _classes(input: Tensor, target: Tensor, *_: Any, ignore_index: int = -100, **__: Any) -> None:  # noqa: A002
    if input.ndim and not target.is_floating_point():
        _require(target, 0, input.shape[min(1, input.ndim - 1)] - 1, ignore_index)


def _probabilities(input: Tensor, target: Tensor, *_: Any, **__: Any) -> None:  # noqa: A002
    _require(input, 0, 1)
    _require(target, 0, 1)


def _rows(input: Tensor, weight: Tensor, *_: Any, **__: Any) -> None:  # noqa: A002
    if not input.is_floating_point():  # ``torch.embedding`` has the other order.
        _require(input, 0, len(weight) - 1)


def _one_hot(input: Tensor, num_classes: int = -1) -> None:  # noqa: A002
    _require(input, 0, num_classes - 1 if num_classes > 0 else torch.iinfo(torch.int64).max)


def _along(input: Tensor, dim: int, index: Tensor, *_: Any, **__: Any) -> None:  # noqa: A002
    if input.ndim:
        _require(index, 0, input.shape[dim] - 1)


def _subscript(tensor: Tensor, key: Any, *_: Any) -> None:
    parts = [each for each in (key if isinstance(key, tuple) else (key,)) if each is not None]
    widths = [each.ndim if _is_mask(each) else 1 for each in parts]
    dim = 0
    for number, part in enumerate(parts):
        if part is Ellipsis:
            dim = tensor.ndim - sum(widths[number + 1 :])
            continue
        if 0 <= dim < tensor.ndim and not _is_mask(part):
            _require(part, -tensor.shape[dim], tensor.shape[dim] - 1)
        dim += widths[number]


def _is_mask(part: object) -> bool:
    return isinstance(part, Tensor) and part.dtype in (torch.bool, torch.uint8)


_ALONG = ("gather", "index_select", "index_add", "scatter", "scatter_add", "scatter_reduce")
_NAMES: dict[Callable[..., None], tuple[str, ...]] = {
    _classes: ("cross_entropy", "nll_loss", "multi_margin_loss"),
    _probabilities: ("binary_cross_entropy",),
    _rows: ("embedding", "embedding_bag"),
    _one_hot: ("one_hot",),
    _along: (*_ALONG, *(f"{name}_" for name in _ALONG)),
    _subscript: ("__getitem__", "__setitem__"),
}
"""The functions, and the methods of tensors, that each check is for."""
_CHECKS = {name: check for check, names in _NAMES.items() for name in names}
