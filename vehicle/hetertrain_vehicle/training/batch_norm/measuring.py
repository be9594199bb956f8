"""Measures a node's batches at each BatchNorm layer, for the cloud to compare with other nodes'.

A step's batch statistics follow from how it moves the running ones. That needs no hook, so it works
in compiled models, and in subclasses that reshape their input.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from hetertrain.core.batch_norm.layers import FIXED, layers_of
from hetertrain.core.batch_norm.reports import (
    CHANNELS_MAX,
    EPSILON,
    NO_NEWS,
    RATIO_MAX,
    Batches,
    Values,
    encode_report,
    mean_ratio,
)
from hetertrain.core.layout import ParameterLayout
from hetertrain.core.messages import TrainCommand
from hetertrain.core.recipe import RECIPE
from hetertrain.task import COMPILED

PAUSE_STEPS_MIN, PAUSE_STEPS_MAX, PAUSE_SHARE = 16, 512, 0.25
"""Between two measurements lies this share of a trainer's steps so far, within these bounds."""


class BatchNorms:
    """The BatchNorm layers of one trainer's model whose statistics are shared."""

    def __init__(self, model: nn.Module, layout: ParameterLayout) -> None:
        self._layers = layers_of(layout.places)
        named = {name.replace(COMPILED, ""): each for name, each in model.named_modules()}
        self.modules: dict[str, Any] = {
            each.name: named[each.name]
            for each in self._layers
            if isinstance(named.get(each.name), _BatchNorm)
        }
        self.rules = RECIPE.batch_norm
        self.are_fixed = False
        self._steps = self._due_at = 0
        self._measured: list[dict[str, Values]] | None = None
        """The steps of an open measurement, as ``_batches`` returns them."""
        self.report = b""
        """The ``Update.batch_norm`` for the steps since ``follow``."""

    def follow(self, command: TrainCommand) -> None:
        """Prepare for an order, whose model is loaded already."""
        counters = (each.num_batches_tracked for each in self.modules.values())
        self.are_fixed = any(each is not None and int(each) == FIXED for each in counters)
        self.report = NO_NEWS if command.reports_batch_norm and self.modules else b""
        if self.are_fixed or not self.report:
            self._measured = None
        elif command.has_start and self._measured is None and self._steps >= self._due_at:
            self._measured = []

    def restart(self) -> None:
        """Measure on the next version, as after the start of a vehicle."""
        self._steps = self._due_at = 0

    def observe(self, step: Callable[[], float]) -> float:
        """Make a ``step``, measure it if that is due, and return its loss."""
        self._steps += 1
        if self._measured is None:
            return step()
        before, loss = _Buffers.of(self.modules), step()
        self._measured.append(_batches(self.modules, before, _Buffers.of(self.modules)))
        if len(self._measured) == 2:
            self.report, self._measured = self._summarise(*self._measured), None
            pause = min(max(PAUSE_SHARE * self._steps, PAUSE_STEPS_MIN), PAUSE_STEPS_MAX)
            self._due_at = self._steps + int(pause) - 2
        return loss

    def _summarise(self, first: dict[str, Values], second: dict[str, Values]) -> bytes:
        report, offset, room = {}, 0.0, CHANNELS_MAX
        for name, one in (second | first).items():
            other = second.get(name, one)  # Steps may alternate between branches.
            mean, variance, _ = (one + other) / 2
            if mean.size <= room:
                noise = RATIO_MAX if other is one else mean_ratio((one[0] - mean) ** 2, variance)
                offset = max(offset, mean_ratio((one[2] - mean) ** 2, variance) - noise)
                report[name], room = Batches(mean, variance, noise), room - mean.size
        is_usual = offset < self.rules.usual_ratio
        return encode_report(dict.fromkeys(report) if is_usual else report, self._layers)


class _Buffers(NamedTuple):
    """A copy of all layers' buffers. Single operations on each would slow a small model down."""

    values: Values
    """The running means and variances, shape ``(2, channels of all layers)``."""
    layers: dict[str, tuple[int, int, float]]
    """Each layer's channels, its counter, and the precision of its dtype."""

    @classmethod
    def of(cls, modules: dict[str, Any]) -> _Buffers:
        means, variances, layers = [torch.empty(0)], [], {}
        for name, each in modules.items():
            mean, variance, count = each.running_mean, each.running_var, each.num_batches_tracked
            if mean is not None and variance is not None and count is not None and mean.ndim == 1:
                means.append(mean.cpu())
                variances.append(variance.cpu())
                layers[name] = mean.numel(), count.item(), torch.finfo(variance.dtype).eps
        values = torch.cat(means + variances).detach().numpy().astype(float)
        return cls(values.reshape(2, values.size // 2), layers)


def _batches(modules: dict[str, Any], before: _Buffers, after: _Buffers) -> dict[str, Values]:
    """Return a step's batch mean and variance, and the running mean from before it, as rows.

    A layer is missing if it has not used batch statistics, or if rounding hides them.
    """
    if before.layers.keys() != after.layers.keys() or not np.isfinite(after.values).all():
        return {}
    (shares, roundings), spans, end = np.ones_like(after.values), {}, 0
    for name, (channels, total, rounding) in after.layers.items():
        layer, calls, end = modules[name], total - before.layers[name][1], end + channels
        if layer.training and calls > 0 and total:
            momentum = layer.momentum
            share = calls / total if momentum is None else 1 - (1 - float(momentum)) ** calls
            if share > rounding:
                spans[name] = span = slice(end - channels, end)
                shares[span], roundings[span] = share, rounding
    mean, variance = before.values + (after.values - before.values) / shares
    # Too small a variance would magnify the channel, so only a negligible one counts as zero.
    least = before.values[1] * roundings / shares
    variance = np.where(variance < least, least * (least > 2 * EPSILON), variance)
    rows = np.array((mean, variance, before.values[0]))
    return {name: rows[:, span] for name, span in spans.items()}
