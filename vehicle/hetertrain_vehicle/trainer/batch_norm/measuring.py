"""Measures a node's batches at each BatchNorm layer, for the cloud to compare with other nodes'.

A measured step watches the calls of ``batch_norm`` itself. That changes no module, and works in
subclasses that reshape their input. The running statistics would not show the batches: fixed ones
do not move, and rounding hides a batch in those that a faulty node has made huge.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from hetertrain._task import COMPILED
from hetertrain_core.learning.batch_norm.evidence import misfitting_channel
from hetertrain_core.learning.batch_norm.layers import FIXED, layers_of
from hetertrain_core.learning.batch_norm.reports import (
    CHANNELS_MAX,
    NO_NEWS,
    RATIO_MAX,
    LayerInputs,
    Values,
    encode_report,
    mean_ratio,
)
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_vehicle.trainer.observing import (
    BACKWARD,
    BATCH_NORM,
    CompiledCode,
    Observed,
    Repeating,
)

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
        self._measured: list[dict[str, LayerInputs]] | None = None
        """The steps of an open measurement, by layer."""
        self.report = b""
        """The ``Update.batch_norm`` for the steps since ``follow``."""

    def follow(self, command: TrainCommand) -> None:
        """Prepare for an order, whose model is loaded already."""
        were_fixed, self.are_fixed = self.are_fixed, any(map(_is_marked, self.modules.values()))
        if were_fixed != self.are_fixed:  # The cloud now needs a new report from most nodes.
            self._measured = None
            self.restart()
        self.report = NO_NEWS if command.reports_batch_norm and self.modules else b""
        if not self.report:
            self._measured = None
        elif command.has_start and self._measured is None and self._steps >= self._due_at:
            self._measured = []

    def restart(self) -> None:
        """Measure on the next version, as after the start of a vehicle."""
        self._steps = self._due_at = 0

    def observe(self, step: Callable[[], float], repeating: Repeating) -> float:
        """Make a ``step``, measure it if that is due, and return its loss."""
        self._steps += 1
        if self._measured is None:
            return step()
        inputs, compiled = _Inputs(self.modules, are_fixed=self.are_fixed), CompiledCode()
        with repeating() as repeat, Observed({BATCH_NORM: inputs, BACKWARD: compiled}):
            loss = step()
        if compiled.has_run and inputs.unseen:
            inputs = _Inputs(self.modules, are_fixed=self.are_fixed)
            repeat({BATCH_NORM: inputs})
        self._measured.append(inputs.batches())
        if len(self._measured) == 2:
            self.report, self._measured = self._summarise(*self._measured), None
            pause = min(max(PAUSE_SHARE * self._steps, PAUSE_STEPS_MIN), PAUSE_STEPS_MAX)
            self._due_at = self._steps + int(pause) - 2
        return loss

    def _summarise(self, first: dict[str, LayerInputs], second: dict[str, LayerInputs]) -> bytes:
        report, room = {}, CHANNELS_MAX
        for name, one in (second | first).items():
            other = second.get(name, one)  # Steps may alternate between branches.
            mean, variance = (one.mean + other.mean) / 2, (one.variance + other.variance) / 2
            if mean.size <= room:
                noise = RATIO_MAX if other is one else mean_ratio((one.mean - mean) ** 2, variance)
                report[name], room = (
                    LayerInputs(mean, variance, noise, one.is_raw),
                    room - mean.size,
                )
        if not self.are_fixed:
            return encode_report(report, self._layers)
        # Only the cloud can tell whether the variance between nodes explains a misfit.
        doubted = {name: each for name, each in report.items() if not self._fits(name, each)}
        return encode_report(doubted or dict.fromkeys(report), self._layers, is_fixed=True)

    def _fits(self, name: str, found: LayerInputs) -> bool:
        layer = self.modules[name]
        fixed = LayerInputs(_values(layer.running_mean), _values(layer.running_var))
        return misfitting_channel(found, fixed) is None


class _Inputs:
    """Notes the mean and the variance of the layers' inputs during one step."""

    def __init__(self, modules: dict[str, Any], *, are_fixed: bool) -> None:
        self._are_fixed = are_fixed
        self._names = {
            id(each.running_mean): name
            for name, each in modules.items()
            if each.running_mean is not None and _is_marked(each) == are_fixed
        }
        self._calls: dict[str, list[LayerInputs]] = {}
        self.unseen = set(self._names.values())
        """The layers that have not been called."""

    def __call__(self, _result: Tensor, *arguments: Any) -> None:
        if len(arguments) < 7:  # A task has called ``torch.batch_norm`` itself, with keywords.
            return
        inputs, _, _, running_mean, _, is_training, momentum = arguments[:7]
        if (name := self._names.get(id(running_mean))) is None or inputs.numel() <= inputs.size(1):
            return
        self.unseen.discard(name)
        is_raw = torch.is_grad_enabled() and not inputs.requires_grad
        if self._are_fixed:
            # The inputs of later layers rightly move away from fixed statistics during training.
            is_wanted = is_raw or next(iter(self._calls), name) == name
        else:
            is_wanted = bool(is_training and momentum)
        if is_wanted:
            wide = inputs.detach().to(torch.promote_types(inputs.dtype, torch.float32))
            variance, mean = torch.var_mean(wide, [0, *range(2, wide.ndim)])
            found = LayerInputs(_values(mean), _values(variance), is_raw=is_raw)
            self._calls.setdefault(name, []).append(found)

    def batches(self) -> dict[str, LayerInputs]:
        """Return each layer's mean over its calls, or nothing after a batch that is not finite."""
        found = {}
        for name, calls in self._calls.items():
            values = np.mean([(each.mean, each.variance) for each in calls], axis=0)
            if not (np.abs(values) <= np.finfo(np.float32).max).all():
                return {}
            found[name] = LayerInputs(
                values[0], values[1], is_raw=all(each.is_raw for each in calls)
            )
        return found


def _is_marked(layer: nn.Module) -> bool:
    counter = layer.num_batches_tracked
    return isinstance(counter, Tensor) and int(counter) == FIXED


def _values(tensor: Tensor) -> Values:
    return tensor.detach().cpu().double().numpy()
