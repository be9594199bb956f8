"""Finds a model's held-out outputs and their truths, by watching a task's own ``evaluate``.

A task returns only metrics, so a truth is recognised where it meets the model's output: in a loss,
a difference, a comparison with the chosen classes, or a function of ``hetertrain.metrics``. The
other operand must equal what the model has returned since the last truth.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree

from hetertrain import metrics
from hetertrain._export.verification import Call
from hetertrain._sandbox.scoring import WHOLE, intercepted, parts_of
from hetertrain._task.device import uncompiled
from hetertrain_vehicle.trainer.observing import Observed

VALUES_MAX = 1 << 24
"""Outputs beyond so many values are not kept."""
_MEETINGS = frozenset(
    {"eq", "ne", "__eq__", "__ne__", "sub", "__sub__", "__rsub__", "cross_entropy", "nll_loss"}
    | {"binary_cross_entropy", "binary_cross_entropy_with_logits"}
    | {"l1_loss", "mse_loss", "smooth_l1_loss", "huber_loss"}
)
Floats = NDArray[np.float64]


class HeldOutPairs(TorchFunctionMode):
    """The pairs of one evaluation, in its order."""

    def __init__(self) -> None:
        self.outputs: list[Floats] = []
        """The model's first output for each batch that has met its truth: (rows, width)."""
        self.truths: list[Floats] = []
        """For each of those, a number or a class for each row."""
        self._waiting: list[Floats] = []
        self._num_values = 0

    @contextmanager
    def watching(self, model: nn.Module) -> Iterator[None]:
        """Collect the pairs of a model within the block."""
        whole, pooled = {WHOLE: parts_of(model)[WHOLE]}, {(metrics, "_stacked"): self._see_metric}
        with uncompiled(), intercepted(whole, self._see_call), Observed(pooled), self:
            yield

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if self._waiting and len(args) > 1 and getattr(func, "__name__", "") in _MEETINGS:
            self._see_meeting(*args[:2])
        return func(*args, **(kwargs or {}))

    def _see_call(self, _name: str, forward: Callable[..., Any], call: Call) -> Any:
        with torch._C.DisableTorchFunction():  # Under a mode, a model leaves its fast paths.
            result = forward(*call[0], **call[1])
            tensors = (each for each in _pytree.tree_leaves(result) if torch.is_tensor(each))
            first = next((each for each in tensors if each.ndim), None)  # A loss may come first.
            if first is not None and first.ndim <= 2 and first.is_floating_point() and len(first):
                self._num_values += first.numel()
                if self._num_values <= VALUES_MAX and (values := _floats(first)) is not None:
                    self._waiting.append(values.reshape(len(values), -1))
        return result

    def _see_metric(self, _rows: object, _name: str, outputs: Any, targets: Any) -> None:
        self._see_meeting(outputs, targets)

    def _see_meeting(self, *operands: Any) -> None:
        one, other = map(_floats, operands)
        if one is None or other is None:
            return
        for made, truth in ((one, other), (other, one)):
            outputs = self._latest(truth.size)
            if outputs is not None and len(truth) == truth.size and _meets(made, truth, outputs):
                self.outputs.append(outputs)
                self.truths.append(truth.ravel())
                self._waiting.clear()
                return

    def _latest(self, num_rows: int) -> Floats | None:
        """Join the latest outputs, if they have exactly so many rows."""
        chosen: list[Floats] = []
        for each in reversed(self._waiting):
            if num_rows <= 0 or each.shape[1] != self._waiting[-1].shape[1]:
                break
            chosen.append(each)
            num_rows -= len(each)
        return np.concatenate(chosen[::-1]) if chosen and not num_rows else None


def _meets(made: Floats, truth: Floats, outputs: Floats) -> bool:
    """Tell whether ``made`` has a model's outputs or chosen classes, and a truth can be theirs."""
    is_single = outputs.shape[1] == 1
    forms: list[Any] = [outputs] * is_single
    if (truth == truth.round()).all():
        forms += [outputs > 0, outputs > 0.5] if is_single else [outputs, outputs.argmax(1)]
    return any(np.array_equal(made.ravel(), each.ravel()) for each in forms)


def _floats(values: Any) -> Floats | None:
    """Copy a tensor or an array of at least one axis; None for anything else."""
    if isinstance(values, torch.Tensor | np.ndarray) and 1 <= values.ndim <= 2:
        with suppress(TypeError, ValueError, RuntimeError):
            real = values.double().numpy(force=True) if torch.is_tensor(values) else values
            return np.array(real, np.float64)
    return None
