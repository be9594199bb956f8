"""Finds the ties in a model's rankings, which PyTorch and onnxruntime may break in different ways.

An example of zeros gives all of a detector's cells one score, and so does an untrained network for
any input. The order of the best cells is then arbitrary, and so is all that follows from it.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

GAP_SHARE = 4e-6
"""Two scores are tied if rounding errors can exchange them."""
_SORTS, _EXTREMES = ("sort", "argsort"), ("argmax", "argmin", "max", "min")


class Ties(TorchFunctionMode):
    """Watches the rankings within a block. It cannot see into scripted code."""

    def __init__(self) -> None:
        self.are_found = False

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Call a function of PyTorch."""
        result = func(*args, **(kwargs or {}))
        if not self.are_found:
            with suppress(RuntimeError, TypeError, IndexError):  # It ranks no plain tensor.
                ranked = _ranked(getattr(func, "__name__", ""), args, kwargs or {}, result)
                self.are_found = ranked is not None and _has_tie(ranked)
        return result


def _ranked(
    name: str, args: Sequence[Any], kwargs: Mapping[str, Any], result: Any
) -> torch.Tensor | None:
    """Return the values that decide a call's result, in their order along the last axis."""

    def argument(position: int, key: str, default: Any) -> Any:
        return args[position] if len(args) > position else kwargs.get(key, default)

    if name == "nms":
        return torch.sort(args[1]).values
    if name == "topk":
        count, axis, is_largest = (
            argument(1, "k", 0),
            argument(2, "dim", -1),
            argument(3, "largest", True),
        )
    elif name in _SORTS:
        count, axis, is_largest = args[0].numel(), argument(1, "dim", -1), True
    elif name in _EXTREMES and (name.startswith("arg") or isinstance(result, tuple)):
        count, axis, is_largest = 1, argument(1, "dim", None), name.endswith("max")
    else:
        return None
    values: torch.Tensor = args[0].flatten() if axis is None else args[0].movedim(axis, -1)
    return values.topk(min(int(count) + 1, values.shape[-1]), largest=is_largest).values


def _has_tie(ranked: torch.Tensor) -> bool:
    if not ranked.is_floating_point():
        return False
    first, second = ranked[..., :-1], ranked[..., 1:]
    return bool(torch.isclose(first, second, rtol=GAP_SHARE, atol=0).any())
