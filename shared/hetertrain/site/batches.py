"""What pipelines and data parallelism share: batches, and the results of an evaluation."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from hetertrain.site import ranks
from hetertrain_core.base.errors import NoDataError, TrainError

Value = Tensor | tuple[Tensor, ...]
"""A layer's input or output. A tuple's items become the next layer's arguments."""
Batch = tuple[Value, Tensor]
"""Inputs and targets; the first dimension of each tensor counts examples."""
Loss = Callable[..., Tensor]
"""Of outputs and targets: the mean over the examples."""
Keep = Callable[..., Value]
"""Of outputs and targets: what an evaluation keeps of each example."""


def as_tuple(value: Value | list[Tensor]) -> tuple[Tensor, ...]:
    """Return a value's tensors."""
    return tuple(value) if isinstance(value, tuple | list) else (value,)


def moved(value: Value, device: torch.device | str) -> tuple[Tensor, ...]:
    """Return a value's tensors on a device."""
    return tuple(each.to(device) for each in as_tuple(value))


def portable(value: Value) -> Value:
    """Return a copy to send to another rank: a view would take its whole storage along."""
    if isinstance(value, Tensor):
        return value.detach().to("cpu", copy=True)
    return tuple(each.detach().to("cpu", copy=True) for each in value)


def count_examples(inputs: Value | None, targets: Tensor | None) -> int:
    """Return the size of a batch; 0 if both are None.

    Raises:
        TrainError: these are not tensors of one length.
    """
    if inputs is None and targets is None:
        return 0
    parts = (*as_tuple(inputs), targets)  # type: ignore[arg-type]  # None is refused below
    sizes = [len(p) if isinstance(p, Tensor) and p.dim() else type(p).__name__ for p in parts]
    if len(set(sizes)) > 1 or not isinstance(sizes[0], int):
        raise TrainError(
            "a batch is inputs (a tensor or a tuple of tensors) and targets (a tensor), all with "
            f"one row for each example; got lengths {sizes}"
        ).data_free()
    return sizes[0]


@contextmanager
def evaluating(module: nn.Module) -> Iterator[None]:
    """Switch to eval mode without gradients, and back to each submodule's own mode."""
    modes = {each: each.training for each in module.modules()}
    module.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        for each, mode in modes.items():
            each.training = mode


def kept(keep: Keep | None, outputs: Value, targets: Tensor) -> Value:
    """Return what an evaluation keeps of one batch.

    Raises:
        TrainError: ``keep`` does not return a row for each example.
    """
    value = (*as_tuple(outputs), targets) if keep is None else keep(outputs, targets)
    if not all(isinstance(each, Tensor) and each.dim() for each in as_tuple(value)):
        raise TrainError(
            "keep must return a tensor, or a tuple of tensors, with a row for each example: "
            "a mean over a batch would give a short batch too much weight"
        )
    return portable(value)


def concatenated(own: list[Value]) -> Value:
    """Return what all ranks have kept, on all ranks.

    Raises:
        NoDataError: there was no batch.
    """
    parts = [part for each in ranks.all_gather(own) for part in each]
    if not parts:
        raise NoDataError("evaluate got no batch: a node without held-out data gives no metrics")
    columns = tuple(torch.cat(column) for column in zip(*map(as_tuple, parts), strict=True))
    return columns[0] if isinstance(parts[0], Tensor) else columns
