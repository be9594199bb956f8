"""Trains a model with BatchNorm's statistics held fixed."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from itertools import islice, takewhile
from math import inf, sqrt
from typing import Any

import torch
from torch import Tensor, nn, optim
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from hetertrain._task.readings import norms_of, read, scale
from hetertrain_core.learning.recipe import BatchNorm
from hetertrain_vehicle.trainer.optimizer.step_hooks import with_gradients

NORM_MIN = 6.0
"""The weights' norm counts as at least this. A tiny model's gradients would always be clipped, and
the fastest vehicle would decide what it learns."""
Step = Callable[[], float]
_FORWARD = _BatchNorm.forward


@contextmanager
def holding(
    model: nn.Module, layers: Sequence[Any], step: Step, rules: BatchNorm
) -> Iterator[Step]:
    """Let ``layers`` normalise by their running statistics, even if the task calls ``train()``.

    Batch statistics also keep training stable at high rates of SGD, and with inputs that are far
    from zero. The ``rules`` bound the steps in their place.

    Yields:
        The function to call in place of ``step``, which makes one step and returns its loss.
    """
    with ExitStack() as stack:
        for layer in layers:
            stack.callback(_Hold(layer).release)
        stack.enter_context(
            register_optimizer_step_pre_hook(_Bound(model, rules.step_share).before_step)
        )
        yield _damped(model, layers[0], step, rules.offset_ratio)


def _damped(model: nn.Module, first: Any, step: Step, ratio_max: float) -> Step:
    """Shorten the steps of the weights that feed the ``first`` layer, if its means are large.

    Those weights multiply the inputs' offset, so a usual step would shift a channel by several of
    its standard deviations, and nothing would subtract that any more.
    """
    ratio = float((first.running_mean.square() / (first.running_var + first.eps)).median())
    if not ratio > ratio_max:
        return step
    earlier = takewhile(lambda module: module is not first, model.modules())
    weights = (each for module in earlier for each in module.parameters(recurse=False))
    weight = next((w for w in weights if w.ndim > 1 and len(w) == first.num_features), None)
    if weight is None:  # The layer itself scales the inputs.
        return step

    def shortened() -> float:
        before, loss = weight.detach().clone(), step()
        weight.detach().lerp_(before, 1 - ratio_max / ratio)
        return loss

    return shortened


def is_held(module: nn.Module) -> bool:
    """Tell whether a module is one of PyTorch's own BatchNorm layers, with its statistics held."""
    return isinstance(vars(module).get("train"), _Hold) and type(module).forward is _FORWARD


class _Hold:
    """Stands in for a layer's ``train`` method, and postpones what that would do to the layer."""

    def __init__(self, layer: nn.Module) -> None:
        self._layer, self._train, self._mode = layer, layer.train, layer.training
        self._has_own_train = "train" in vars(layer)
        vars(layer).update(train=self, training=False)

    def __call__(self, mode: bool = True) -> nn.Module:
        self._train(mode)  # A subclass may contain a dropout.
        self._mode, self._layer.training = self._layer.training, False
        return self._layer

    def __deepcopy__(self, memo: dict[int, Any]) -> object:
        """Leave a copy of the layer free, because nothing would release it."""
        return deepcopy(self._train, memo)

    def release(self) -> None:
        vars(self._layer).update(train=self._train, training=self._mode)
        if not self._has_own_train:
            del vars(self._layer)["train"]


class _Bound:
    """Clips the gradients of each SGD optimiser during one order."""

    def __init__(self, model: nn.Module, share: float) -> None:
        self._model, self._share, self._limit = model, share, 0.0

    def before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        if not isinstance(optimizer, optim.SGD):
            return None
        return with_gradients(partial(self._clip, optimizer), args, kwargs)

    @torch.no_grad()
    def _clip(self, optimizer: Optimizer) -> None:
        groups, gradients, by_group = optimizer.param_groups, [], []
        if not self._limit:
            weights: list[Tensor] = [p for p in self._model.parameters() if p.is_floating_point()]
            self._limit = self._share * max(_total(read(others=weights)[2]), NORM_MIN)
        for group in groups:
            own = [g for p in group["params"] if (g := p.grad) is not None and not g.is_sparse]
            rate = float(group["lr"]) * (1 - group["dampening"]) / max(1 - group["momentum"], 0.01)
            by_group.append((rate, own))
            gradients += own
        norms = iter(norms_of(gradients))  # One transfer serves all groups.
        squares = sum((rate * _total(islice(norms, len(own)))) ** 2 for rate, own in by_group)
        # Under a GradScaler, a fused optimiser gets gradients that are still scaled.
        step = sqrt(squares) / float(getattr(optimizer, "grad_scale", None) or 1)
        if 0 < self._limit < step < inf:
            scale(gradients, self._limit / step)


def _total(norms: Iterable[float]) -> float:
    return sqrt(sum(each**2 for each in norms))
