"""Rolls back the state that a step changes in a ``GradScaler`` or an ``Accelerator``.

A task may keep these anywhere, also in a global variable or inside another library's object. They
are therefore not searched for: the method with which each begins its work is wrapped during a step.
"""

import sys
from collections.abc import Callable
from typing import Any, Self

import torch
from torch.amp import GradScaler

from hetertrain._task.device import map_tensors
from hetertrain._task.readings import is_capturing


class LibraryState:
    """A block that records the scalers and accelerators that it uses, with their earlier state."""

    def __init__(self, *, scales_by_zero: bool = False) -> None:
        """If it ``scales_by_zero``, losses are multiplied by 0 in place of a scaler's scale. No
        gradient can overflow then, but one that the data makes NaN or infinite still is not finite.
        """
        self._scales_by_zero = scales_by_zero
        self._scalers: dict[GradScaler, dict[str, Any]] = {}
        self._accelerators: dict[Any, int] = {}
        self.losses: list[Any] = []
        """What a scaler was last given to scale, which the step will probably return."""

    def __enter__(self) -> Self:
        self._wrapped = [Wrapped(GradScaler, "scale", self._scale)]
        if kind := getattr(sys.modules.get("accelerate"), "Accelerator", None):
            self._wrapped.append(Wrapped(kind, "accumulate", self._accumulate))
        for each in self._wrapped:
            each.__enter__()
        return self

    def __exit__(self, *_error: object) -> None:
        while self._wrapped:
            self._wrapped.pop().__exit__()

    def _scale(self, own: Any, scaler: GradScaler, outputs: Any) -> Any:
        if not scaler.is_enabled() or torch.compiler.is_compiling() or is_capturing():
            return own(scaler, outputs)
        self.losses = [outputs]
        if scaler not in self._scalers:
            self._scalers[scaler] = scaler.state_dict()
        scaled = own(scaler, outputs)
        return map_tensors(lambda each: each * 0, scaled) if self._scales_by_zero else scaled

    def _accumulate(self, own: Any, accelerator: Any, *models: Any) -> Any:
        self._accelerators.setdefault(accelerator, accelerator.step)
        return own(accelerator, *models)

    def lowered_scale(self) -> float | None:
        """Return the new scale if a scaler has skipped the step and backed off, or else None."""
        if not self._scalers:
            return None
        scales = ((each.get_scale(), before["scale"]) for each, before in self._scalers.items())
        return min((now for now, before in scales if now < before), default=None)

    def restore(self) -> None:
        """Restore each scale, and each count of accumulated batches."""
        for scaler, state in self._scalers.items():
            scaler.load_state_dict(state)
            scaler._per_optimizer_states.clear()  # Else it refuses the next ``unscale_``.
        for accelerator, before in self._accelerators.items():
            accelerator.step = before


class Wrapped:
    """A block that routes a function's calls through ``wrapper``, which gets the original first.

    This is a class, because each step enters several, and a generator costs more.
    """

    def __init__(self, owner: object, name: str, wrapper: Callable[..., Any]) -> None:
        self._owner, self._name, self._wrapper = owner, name, wrapper

    def __enter__(self) -> None:
        self._own = own = getattr(self._owner, self._name)
        wrapper = self._wrapper
        setattr(self._owner, self._name, lambda *args, **options: wrapper(own, *args, **options))

    def __exit__(self, *_error: object) -> None:
        setattr(self._owner, self._name, self._own)
