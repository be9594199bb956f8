"""Stops a step before a value that is not finite reaches the weights or the optimiser.

The loss and the buffers are checked when the task calls ``backward``, and the gradients before each
optimiser's step. That holds for a task's own ``local_step`` too, and needs no copy of the weights.
PyTorch has no hook for ``backward``, so that function is wrapped while the step lasts.

Each check waits for a GPU. The default step does nothing between its backward pass and its
optimiser's step, so on a GPU all its values are read together after that pass.
"""

import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from math import isfinite
from typing import Any, TypeGuard

import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from hetertrain._task import Task
from hetertrain._task.attributes import AttributeCopy
from hetertrain._task.buffer_copy import BufferCopy, are_finite
from hetertrain._task.device import forked_rng
from hetertrain._task.interface import MODEL_SEED
from hetertrain._task.readings import is_capturing, norms_of, read
from hetertrain_core.base.errors import TrainError
from hetertrain_vehicle.trainer.bad_batches.libraries import LibraryState, Wrapped
from hetertrain_vehicle.trainer.bad_batches.task_attributes import TaskAttributes
from hetertrain_vehicle.trainer.batch_norm.holding import is_held

ADVICE = "lower the learning rate, or check the data"
BAD_GRADIENT = f"a gradient is not finite: {ADVICE}"


class _ProbePassed(BaseException):
    """Ends a probe. It is no ``Exception``, so that the task's own handlers let it through."""


class StepGuard:
    """Guards one attempt at a step, and can roll it back."""

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        *,
        is_compiled: bool = False,
        spent: BufferCopy | None = None,
    ) -> None:
        """``spent`` is the ``buffers`` of a guard whose attempt is over, which this one reuses."""
        self._task, self._model = task, model
        self._has_own_step = type(task).local_step is not Task.local_step
        if spent is None:
            # A task's own step may write to any statistics, as for an average of the model.
            self.buffers = BufferCopy(model, is_constant=None if self._has_own_step else is_held)
        else:
            self.buffers = spent
            spent.renew()
        self.attributes = TaskAttributes(task)
        own = self.buffers.parameters if self._has_own_step else ()
        self._unfrozen = [each for each in own if each.requires_grad]
        self._weights: list[tuple[Tensor, Tensor]] = []
        self._is_probe, self._passes_max = False, 0
        self.num_passes = 0
        """The number of backward passes so far."""
        self.libraries = LibraryState()
        self.is_compiled = is_compiled
        """Whether the task compiles its optimiser's step, which then takes no hook."""
        self.has_stepped = False
        """Whether an optimiser has changed the weights."""

    @contextmanager
    def applied(self, *, is_private: bool = False) -> Iterator[None]:
        """Guard the step. A private one fails only after its backward pass, to take as long.

        Raises:
            TrainError: a loss, a buffer or a gradient is not finite.
        """
        may_be_compiled = self._has_own_step and "torch._dynamo" in sys.modules
        find_fault = _never_compiled() if may_be_compiled else _find_fault

        def checked(backward: Any, tensors: Any, *arguments: Any, **options: Any) -> None:
            if is_capturing():
                backward(tensors, *arguments, **options)
                return
            if parameters := self._checked_after_backward():
                backward(tensors, *arguments, **options)
                fault = find_fault(tensors, self.buffers, _gradients(parameters))
            else:
                fault = find_fault(tensors, self.buffers, unscaled=self.libraries.losses)
                if is_private or not fault:
                    backward(tensors, *arguments, **options)
            if fault:
                raise TrainError(f"{fault}: {ADVICE}").data_free()
            self.num_passes += (is_loss := _is_loss(tensors))
            if self._is_probe and is_loss:
                _check_gradients(self._trained())
                if self.num_passes == self._passes_max:
                    raise _ProbePassed

        hook = None if self.is_compiled else register_optimizer_step_pre_hook(self._before_step)
        with hook or nullcontext(), Wrapped(torch.autograd, "backward", checked), self.libraries:
            yield

    @contextmanager
    def probing(self, num_batches: int) -> Iterator[None]:
        """Guard a step that only tests batches. It ends before any optimiser's step, and is undone.

        Raises:
            TrainError: a loss, a buffer or a gradient is not finite.
        """
        self._is_probe, attributes = True, AttributeCopy([self._task])
        self.libraries = LibraryState(scales_by_zero=True)
        self._passes_max = num_batches + 1  # A step that prefetches uses each one pass later.
        self.copy_weights()
        try:
            with suppress(_ProbePassed), forked_rng(self._model, MODEL_SEED), self.applied():
                yield
        finally:
            self.undo()
            attributes.restore()

    def copy_weights(self) -> None:
        """Prepare for a step that will probably fail, and may write to the weights by itself."""
        if not self._weights:
            self._weights = [(each, each.detach().clone()) for each in self._trained()]

    def undo(self) -> bool:
        """Roll the step back, and return whether the model can train on."""
        self.buffers.restore()
        self.libraries.restore()
        for parameter in self._unfrozen:  # A GAN's step freezes each network for a while.
            parameter.requires_grad_()
        while self._weights:
            parameter, values = self._weights.pop()
            parameter.data.copy_(values)
        self.attributes.restore_spoiled()
        return are_finite(self._trained())

    def _checked_after_backward(self) -> list[Tensor]:
        """Return the model's parameters if that saves a wait, and a bad pass can harm none."""
        found = self.buffers.parameters
        if self._has_own_step or not found or found[0].is_cpu or torch.compiler.is_compiling():
            return []
        # A parameter's hook may train it within the backward pass.
        has_hooks = any(p._backward_hooks or p._post_accumulate_grad_hooks for p in found)
        return [] if has_hooks else found

    def _trained(self) -> Iterator[Tensor]:
        return (each for each in self._model.parameters() if each.requires_grad)

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        if torch.compiler.is_compiling():  # Each step's hook would make it compile again.
            self.is_compiled = True
        if self.is_compiled:
            return None
        if is_capturing():  # A replay of the graph calls no hook.
            return None
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            self._permit(optimizer)
            return None

        def checked() -> Any:
            loss = closure()
            self._permit(optimizer)
            return loss

        if len(args) > 1:
            return (args[0], checked, *args[2:]), kwargs
        return args, kwargs | {"closure": checked}

    def _permit(self, optimizer: Optimizer) -> None:
        if not hasattr(optimizer, "found_inf"):  # Else a GradScaler has checked, and may skip it.
            _check_gradients([p for group in optimizer.param_groups for p in group["params"]])
            self.has_stepped = True
        if self._is_probe:
            raise _ProbePassed


def _is_loss(value: object) -> TypeGuard[Tensor]:
    """Tell a loss from the tensors with which checkpointing calls ``backward``."""
    return isinstance(value, Tensor) and value.numel() == 1


def _find_fault(
    loss: object,
    buffers: BufferCopy,
    gradients: Sequence[Tensor] = (),
    unscaled: Sequence[Tensor] = (),
) -> str:
    """Say what is not finite, of a loss and the buffers; empty if all are.

    The norms of ``gradients`` and the values of the ``unscaled`` losses are needed later in the
    step, and come with the same transfer.
    """
    if torch.compiler.is_compiling() or not _is_loss(loss):
        return ""
    losses = [] if loss.is_meta else [loss, *filter(_is_loss, unscaled)]
    values, _, norms = read(losses, gradients, buffers.floats())
    if values and not isfinite(abs(values[0])):
        return f"the loss is {values[0]}"
    name = "" if isfinite(sum(norms)) else buffers.spoiled()
    return name and f"buffer {name!r} is not finite"


@cache
def _never_compiled() -> Any:
    """Return ``_find_fault`` for a step that may be compiled. This imports the compiler."""
    return torch.compiler.disable(_find_fault)  # type: ignore[no-untyped-call]  # torch leaves it untyped


def _check_gradients(parameters: Iterable[Tensor]) -> None:
    """Check the norm, which also overflows where Adam's second moment would."""
    if not isfinite(sum(norms_of(_gradients(parameters)))):
        raise TrainError(BAD_GRADIENT).data_free()


def _gradients(parameters: Iterable[Tensor]) -> list[Tensor]:
    found = [gradient for each in parameters if (gradient := each.grad) is not None]
    return [each._values() if each.is_sparse else each for each in found]
