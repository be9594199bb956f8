"""Measures a node's batches at each BatchNorm layer, for the cloud to compare with other nodes'.

A step's batch statistics follow from how it moves the running ones. That needs no hook, so it works
in compiled models, and in subclasses that reshape their input.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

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
        """The steps of an open measurement, as ``_batch`` returns them for each layer."""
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
        tracking = {name: each for name, each in self.modules.items() if _has_buffers(each)}
        before = {name: _buffers(each) for name, each in tracking.items()}
        loss = step()
        batches = {name: _batch(each, *before[name]) for name, each in tracking.items()}
        self._measured.append({name: each for name, each in batches.items() if each is not None})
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


def _has_buffers(layer: Any) -> bool:
    buffers = layer.running_mean, layer.running_var, layer.num_batches_tracked
    return all(each is not None for each in buffers)


def _buffers(layer: Any) -> tuple[Values, int]:
    """Copy a layer's running mean and variance, shape ``(2, channels)``, and its counter."""
    both = torch.stack((layer.running_mean, layer.running_var)).detach().cpu()
    return both.double().numpy().reshape(2, -1), int(layer.num_batches_tracked)


def _batch(layer: Any, before: Values, count: int) -> Values | None:
    """Return a step's batch mean and variance, and the running mean from ``before`` it, as rows.

    The result is None if the layer has not used batch statistics, or if rounding hides them.
    """
    if not layer.training or not _has_buffers(layer):
        return None
    after, total = _buffers(layer)
    if (calls := total - count) <= 0 or not total or not np.isfinite(after).all():
        return None
    share = calls / total if layer.momentum is None else 1 - (1 - float(layer.momentum)) ** calls
    if share <= (rounding := torch.finfo(layer.running_var.dtype).eps):
        return None
    mean, variance = before + (after - before) / share
    # Too small a variance would magnify the channel, so only a negligible one counts as zero.
    least = before[1] * rounding / share
    variance = np.where(variance < least, least * (least > 2 * EPSILON), variance)
    return np.stack((mean, variance, before[0]))
