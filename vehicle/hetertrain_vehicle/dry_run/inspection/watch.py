"""Watches what training steps do to a model's gradients, optimisers and weights.

A step is *idle* if it computes gradients and applies none. The task may have kept them for later.
To find out, all gradients from then on are replaced by zeros: if the next update still has a
gradient, the task carries them over; otherwise the idle steps were lost.

A scheduler's warm-up may last for thousands of steps, so its base rate is applied at once.
"""

from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from math import inf, isfinite
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from hetertrain._task import COMPILED
from hetertrain._task.tensors import FLOAT_BYTES

SAMPLE_VALUES = 4096
"""Of each tensor, to tell what share of its values changes."""


@dataclass(slots=True, eq=False)
class Watched:
    """What the steps have done to one trainable parameter."""

    name: str
    parameter: nn.Parameter
    is_reached: bool = False
    """By a backward pass, if only with zeros."""
    has_gradient: bool = False
    is_fed: bool = False
    """An optimiser has stepped it with a gradient other than zero."""
    is_zeroed: bool = False
    """An optimiser has stepped it with zeros, so that weight decay may have changed it."""
    is_changed: bool = False
    is_written: bool = False
    """If only with the same values."""
    is_rounded: bool = False
    """It has 16 bits, and one of PyTorch's optimisers, which keep no finer copy, has stepped it."""
    rates: list[float] = field(default_factory=list)
    """Of each time that an optimiser has stepped it."""
    _mark: tuple[int, complex] = field(init=False)
    _first: torch.Tensor = field(init=False)
    _wanted: torch.Tensor = field(init=False)
    _moved: torch.Tensor = field(init=False)
    """Which values of a sample have had a gradient, and which have changed."""

    def __post_init__(self) -> None:
        self._mark, self._first = self._read_mark(), _sample(self.parameter).clone()
        self._wanted, self._moved = torch.zeros_like(self._first.expand(2, -1), dtype=torch.bool)

    @property
    def is_warming(self) -> bool:
        """Whether its rate has risen in the second half of its updates."""
        return bool(self.rates) and self.rates[-1] > self.rates[(len(self.rates) - 1) // 2]

    @property
    def stuck_share(self) -> float:
        """Of the values with a gradient, those that have never changed."""
        return int((self._wanted & ~self._moved).sum()) / max(int(self._wanted.sum()), 1)

    def note(self, gradient: torch.Tensor) -> None:
        """Take note of a gradient."""
        if not gradient.is_sparse:
            self._wanted |= _sample(gradient) != 0

    def poll(self) -> tuple[bool, bool]:
        """Return whether it was written to since the last call, and whether that changed it."""
        before, self._mark = self._mark, self._read_mark()
        self._moved |= _sample(self.parameter) != self._first
        self.is_changed |= before[1] != self._mark[1]
        self.is_written |= before != self._mark
        return before != self._mark, before[1] != self._mark[1]

    def _read_mark(self) -> tuple[int, complex]:
        """The version counter misses writes through ``.data``, and a sample misses sparse ones."""
        dtype = torch.promote_types(self.parameter.dtype, torch.float64)
        return self.parameter._version, self.parameter.detach().sum(dtype=dtype).item()


class StepWatch:
    """Collects the facts about a model's steps, until ``hooks`` is closed."""

    def __init__(self, model: nn.Module, hooks: ExitStack) -> None:
        self.tensors = {
            id(each): Watched(name.replace(COMPILED, ""), each)
            for name, each in model.named_parameters()
            if each.requires_grad and each.numel()
        }
        self.steps = self.lost_steps = self.idle_steps = 0
        """``idle_steps`` counts those since the last update, whose fate is still open."""
        self.losses = 0
        """How many updates have come after lost steps."""
        self.has_loss = self.has_updated = self.has_overflowed = self._carries = False
        self.foreign_values = 0
        """How many values outside the model an optimiser has trained, as master weights are."""
        self.optimizers: set[type[Optimizer]] = set()
        """The classes of those that have made a step."""
        self._peaks: dict[Watched, float] = {}
        self._is_stepped = self._is_fed = False
        """With ``_peaks``, the largest gradients, these are of the present step."""
        self._rates: dict[int, float] = {}
        """The last that the task has set, by the id of each parameter group."""
        self._replaced: list[tuple[dict[str, Any], object]] = []
        hooks.enter_context(register_optimizer_step_pre_hook(self._before_update))
        hooks.enter_context(register_optimizer_step_post_hook(self._after_update))
        for tensor in self.tensors.values():
            register: Any = tensor.parameter.register_hook
            hooks.enter_context(register(partial(self._on_gradient, tensor)))

    def end_step(self, loss: float) -> None:
        """Take note of what a step has done."""
        polled = {each: each.poll() for each in self.tensors.values()}
        graded = {each: polled[each] for each, peak in self._peaks.items() if peak}
        self.steps, self.has_loss = self.steps + 1, self.has_loss or loss != 0
        self.has_updated = self._is_stepped or any(is_written for is_written, _ in graded.values())
        # A GradScaler skips such a step.
        self.has_overflowed = not all(map(isfinite, self._peaks.values()))
        if self.has_updated:
            by_hand = not self._is_stepped and any(is_changed for _, is_changed in graded.values())
            self._carries |= self.idle_steps > 0 and (self._is_fed or by_hand)
            self.lost_steps += 0 if self._carries else self.idle_steps
            self.losses += self.idle_steps > 0 and not self._carries
            self.idle_steps = 0
        elif graded and not self.has_overflowed and not self._carries:
            self.idle_steps += 1
        for each in () if self.has_overflowed else graded:
            each.has_gradient = True
        self._peaks, self._is_stepped, self._is_fed = {}, False, False

    def _on_gradient(self, tensor: Watched, gradient: torch.Tensor | None) -> torch.Tensor | None:
        if gradient is None:
            return None
        tensor.is_reached = True
        tensor.note(gradient)
        self._peaks[tensor] = self._peaks.get(tensor, 0.0) + _peak(gradient)
        return gradient * 0 if self.idle_steps else None

    def _before_update(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        has_closure = any(map(callable, (*args[1:], *kwargs.values())))
        is_stock, foreign = type(optimizer).__module__.startswith("torch.optim."), 0
        self._is_stepped = True
        self.optimizers.add(type(optimizer))
        for group in optimizer.param_groups:
            rate = self._skip_warm_up(group)
            for each in group["params"]:
                is_fed = each.grad is not None and _peak(each.grad) != 0
                self._is_fed |= is_fed
                if (tensor := self.tensors.get(id(each))) is None:
                    foreign += each.numel() * (each.grad is not None)
                    continue
                tensor.is_fed |= is_fed or has_closure
                tensor.is_zeroed |= each.grad is not None and not is_fed
                tensor.is_rounded = is_stock and each.element_size() < FLOAT_BYTES
                tensor.rates.append(rate)
        self.foreign_values = max(self.foreign_values, foreign)

    def _skip_warm_up(self, group: dict[str, Any]) -> float:
        """Replace a rising rate by its scheduler's base rate; return the rate of this update."""
        if group.get("lr") is None:
            return 1.0  # The optimiser chooses it.
        before, rate = self._rates.get(id(group), inf), float(group["lr"])
        self._rates[id(group)] = rate
        if before < rate < (base := float(group.get("max_lr", group.get("initial_lr")) or 0)):
            self._replaced.append((group, group["lr"]))
            group["lr"] = base
        return float(group["lr"])

    def _after_update(self, *_arguments: object) -> None:
        while self._replaced:
            group, rate = self._replaced.pop()
            group["lr"] = rate


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().flatten()[:: tensor.numel() // SAMPLE_VALUES | 1]


def _peak(gradient: torch.Tensor) -> float:
    values = gradient._values() if gradient.is_sparse else gradient
    return float(values.detach().abs().max()) if values.numel() else 0.0
