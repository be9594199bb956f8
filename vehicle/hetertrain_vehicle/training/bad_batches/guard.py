"""Stops a step before a value that is not finite reaches the weights or the optimiser.

The loss and the buffers are checked when the task calls ``backward``, and the gradients before each
optimiser's step. That holds for a task's own ``local_step`` too, and needs no copy of the weights.
PyTorch has no hook for ``backward``, so that function is wrapped while the step lasts.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import cache
from math import isfinite
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from hetertrain.errors import TrainError
from hetertrain.task import Task
from hetertrain.task.buffer_copy import BufferCopy, are_finite

ADVICE = "lower the learning rate, or check the data"


class StepGuard:
    """Watches the steps of one model."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        self._task, self._model = task, model
        self._buffers = BufferCopy(nn.Module())
        self._weights: list[tuple[Tensor, Tensor]] = []
        self._is_compiled = False
        self.has_own_step = type(task).local_step is not Task.local_step

    @contextmanager
    def applied(self, *, is_private: bool) -> Iterator[None]:
        """Guard one step. A private one fails only after its backward pass, to take as long.

        Raises:
            TrainError: a loss, a buffer or a gradient is not finite.
        """
        self._buffers, backward = BufferCopy(self._model), torch.autograd.backward
        find_fault = _never_compiled() if "torch._dynamo" in sys.modules else _find_fault

        def checked(tensors: Any, *arguments: Any, **options: Any) -> None:
            fault = find_fault(tensors, self._buffers)
            if is_private or not fault:
                backward(tensors, *arguments, **options)
            if fault:
                raise TrainError(f"{fault}: {ADVICE}")

        hook = register_optimizer_step_pre_hook
        torch.autograd.backward = checked
        try:
            with nullcontext() if self._is_compiled else hook(self._before_step):
                yield
        finally:
            torch.autograd.backward = backward
        self._weights = []

    def copy_weights(self) -> None:
        """Prepare for a step that will probably fail, and may write to the weights by itself."""
        if self.has_own_step and not self._weights:
            self._weights = [(each, each.detach().clone()) for each in self._trained()]

    def undo(self) -> bool:
        """Take back a failed step; return whether the model can train on."""
        self._buffers.restore()
        while self._weights:
            parameter, before = self._weights.pop()
            parameter.data.copy_(before)
        for each in vars(self._task).values():
            if isinstance(each, torch.amp.GradScaler) and each.is_enabled():
                each._per_optimizer_states.clear()  # Else it refuses the next ``unscale_``.
        return are_finite(self._trained())

    def _trained(self) -> Iterator[Tensor]:
        return (each for each in self._model.parameters() if each.requires_grad)

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        if torch.compiler.is_compiling():  # Each step's hook would make it compile again.
            self._is_compiled = True
        if self._is_compiled or hasattr(optimizer, "found_inf"):  # A GradScaler has checked.
            return None
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            _check_gradients(optimizer)
            return None

        def checked() -> Any:
            loss = closure()
            _check_gradients(optimizer)
            return loss

        if len(args) > 1:
            return (args[0], checked, *args[2:]), kwargs
        return args, kwargs | {"closure": checked}


def _find_fault(loss: object, buffers: BufferCopy) -> str:
    if torch.compiler.is_compiling() or not isinstance(loss, Tensor) or loss.numel() != 1:
        return ""
    if not loss.is_meta and not isfinite(abs(value := loss.item())):
        return f"the loss is {value}"
    name = buffers.spoiled()
    return name and f"buffer {name!r} is not finite"


@cache
def _never_compiled() -> Any:
    """Return ``_find_fault`` for a step that may be compiled. This imports the compiler."""
    return torch.compiler.disable(_find_fault)  # type: ignore[no-untyped-call]  # torch leaves it untyped


def _check_gradients(optimizer: Optimizer) -> None:
    """Check the norm, which also overflows where Adam's second moment would."""
    alike: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if (gradient := parameter.grad) is not None:
                values = gradient._values() if gradient.is_sparse else gradient
                alike.setdefault((values.device, values.dtype), []).append(values)
    for (device, dtype), gradients in alike.items():
        if dtype is torch.float16:  # Its own range is too small for a sound norm.
            norms = [torch.linalg.vector_norm(each, dtype=torch.float32) for each in gradients]
        else:
            norms = list(torch._foreach_norm(gradients))
        if device.type != "cpu":  # Each ``item`` waits for the device.
            norms = [torch.stack(norms).sum()]
        if not isfinite(sum(each.item() for each in norms)):
            raise TrainError(f"a gradient is not finite: {ADVICE}")
