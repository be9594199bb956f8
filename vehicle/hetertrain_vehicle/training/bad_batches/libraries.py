"""Rolls back the state that a step changes in a ``GradScaler`` or an ``Accelerator``.

A task may keep these anywhere, also in a global variable or inside another library's object. They
are therefore not searched for: the method with which each begins its work is wrapped during a step.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch.amp import GradScaler

from hetertrain.task.device import map_tensors


class LibraryState:
    """The scalers and accelerators that one step has used, each with its state before the step."""

    def __init__(self) -> None:
        self._scalers: dict[GradScaler, dict[str, Any]] = {}
        self._accelerators: dict[Any, int] = {}

    @contextmanager
    def watched(self, *, scales_by_zero: bool = False) -> Iterator[None]:
        """Record the objects that the block uses.

        Args:
            scales_by_zero: multiply losses by 0 in place of a scaler's scale. No gradient can
                overflow then, but one that the data makes NaN or infinite still is not finite.
        """

        def scale(own: Any, scaler: GradScaler, outputs: Any) -> Any:
            if not scaler.is_enabled() or torch.compiler.is_compiling():
                return own(scaler, outputs)
            if scaler not in self._scalers:
                self._scalers[scaler] = scaler.state_dict()
            scaled = own(scaler, outputs)
            return map_tensors(lambda each: each * 0, scaled) if scales_by_zero else scaled

        def accumulate(own: Any, accelerator: Any, *models: Any) -> Any:
            self._accelerators.setdefault(accelerator, accelerator.step)
            return own(accelerator, *models)

        with ExitStack() as stack:
            stack.enter_context(wrapped(GradScaler, "scale", scale))
            if kind := getattr(sys.modules.get("accelerate"), "Accelerator", None):
                stack.enter_context(wrapped(kind, "accumulate", accumulate))
            yield

    def lowered_scale(self) -> float | None:
        """Return the new scale if a scaler has skipped the step and backed off, or else None."""
        scales = ((each.get_scale(), before["scale"]) for each, before in self._scalers.items())
        return min((now for now, before in scales if now < before), default=None)

    def restore(self) -> None:
        """Restore each scale, and each count of accumulated batches."""
        for scaler, state in self._scalers.items():
            scaler.load_state_dict(state)
            scaler._per_optimizer_states.clear()  # Else it refuses the next ``unscale_``.
        for accelerator, before in self._accelerators.items():
            accelerator.step = before


@contextmanager
def wrapped(owner: object, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Route the calls of a function through ``wrapper``, whose first argument is the original."""
    own = getattr(owner, name)
    setattr(owner, name, lambda *arguments, **options: wrapper(own, *arguments, **options))
    try:
        yield
    finally:
        setattr(owner, name, own)
