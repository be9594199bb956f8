"""Starts a task's Adam from the fleet's second moment, and summarises its gradients for the fleet.

The optimiser stays PyTorch's own, and only its state is written. That happens in a hook before its
step, so it reaches each optimiser of a task, with the gradients as the task has accumulated or
clipped them. Tensors that are ``local``, have no gradient or have two optimisers keep their own
state.
"""

from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache
from inspect import unwrap
from math import inf, isfinite, isnan, sqrt
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn, optim
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from hetertrain._task import COMPILED
from hetertrain_core.learning.layout import ParameterLayout
from hetertrain_core.learning.moments import (
    Factors,
    decode_summary,
    encode_summary,
    plan_summary,
    summary_size,
)
from hetertrain_core.learning.recipe import RECIPE, SecondMoment
from hetertrain_vehicle.trainer.optimizer.step_hooks import with_gradients

OPTIMIZERS = (optim.Adam, optim.AdamW, optim.NAdam, optim.RAdam)
"""RMSprop is not among them: a fresh one begins with long steps, on which some tasks depend."""
_STEPS = frozenset(unwrap(each.step) for each in OPTIMIZERS)
MOMENTUM_RATES_MAX = 3.0
"""After seeding, the momentum from before moves a value by at most this many learning rates."""
BIAS_MIN = 0.1
"""A first moment whose bias towards zero is below this share is no longer corrected."""

Entries = dict[str, Any]
"""An optimiser's parameter group, or its state for one parameter."""
Means = NDArray[np.floating]


class SharedMoment:
    """One trainer's use of the fleet's second moment. It does nothing until ``follow``."""

    def __init__(self, model: nn.Module, layout: ParameterLayout) -> None:
        plan = plan_summary(layout.places)
        named = ((name.replace(COMPILED, ""), each) for name, each in model.named_parameters())
        self._factors: dict[Tensor, Factors] = {p: plan[name] for name, p in named if name in plan}
        self._own = np.full(summary_size(plan), np.nan, np.float32)
        self._fleet: Means | None = None
        self._content, self._gain, self._has_news = b"", 0.0, False
        self._is_compiled = False
        self._young: dict[Tensor, int] = {}
        """The number of gradients in each seeded first moment that still has a bias."""
        self._marks: dict[Tensor, tuple[int, float]] = {}
        """Each state's step count and mean ``exp_avg_sq`` when its tensor was last measured."""
        self._has_fitted = False
        """Whether most tensors' gradients have ever been far below their second moments."""
        self.rules = RECIPE.second_moment
        self.restart()

    def restart(self) -> None:
        """Measure each tensor's next gradient, and seed its state again."""
        self._pending, self._steps, self._num_fitted = set(self._factors), 0, 0
        self._optimizers: dict[Tensor, Optimizer] = {}
        self._settled: set[Optimizer] = set()
        """Optimisers whose steps need nothing more until the next restart."""
        self._own[:] = np.nan

    def follow(self, summary: bytes, gain: float, *, is_new: bool = False) -> None:
        """Prepare for an order.

        Args:
            summary: the fleet's; if it is empty or malformed, optimisers keep their own moments.
            gain: the factor on steps with the fleet's moment; 0 turns off the summaries too.
            is_new: whether the order starts from a new version. Later gradients would be too small,
                because the model has adapted to the node's data by then.
        """
        if (summary and not self._content) or (is_new and self._steps >= self.rules.seed_steps):
            self.restart()
        if summary != self._content:
            self._content, self._fleet = summary, decode_summary(summary, self._own.size)
        self._gain = gain

    def applied(self) -> AbstractContextManager[object]:
        """Return the context for one step of the task."""
        self._steps += 1
        if not self._gain or self._is_compiled:
            return nullcontext()
        return register_optimizer_step_pre_hook(self._before_step)

    def pop_summary(self) -> bytes:
        """Return the summary of the newest gradients; empty if none was measured since the last."""
        has_news, self._has_news = self._has_news, False
        return encode_summary(self._own) if has_news else b""

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        if torch.compiler.is_compiling():  # Each step's hook would make it compile again.
            self._is_compiled = True
        if self._is_compiled or optimizer in self._settled or not _is_supported(optimizer):
            return None
        return with_gradients(lambda: self._prepare(optimizer), args, kwargs)

    def _prepare(self, optimizer: Optimizer) -> None:
        if getattr(optimizer, "found_inf", False):  # A GradScaler has a fused step skipped.
            return
        is_settled = True
        for group in optimizer.param_groups:
            shared = [p for p in group["params"] if p in self._factors]
            trained = [each for each in shared if _takes_moment(group, each)]
            for parameter in trained:
                self._claim(optimizer, parameter)
                if parameter in self._pending:
                    self._start(optimizer, group, parameter)
            self._correct_bias(optimizer, group, trained)
            is_settled &= not any(each in self._young or each in self._pending for each in shared)
        if is_settled:
            self._settled.add(optimizer)

    def _claim(self, optimizer: Optimizer, parameter: Tensor) -> None:
        """Give up a tensor that a second optimiser trains, because each loss has its own scale."""
        if self._optimizers.setdefault(parameter, optimizer) is not optimizer:
            factors = self._factors.pop(parameter)
            self._pending.discard(parameter)
            self._own[factors.start : factors.end] = np.nan

    @torch.no_grad()
    def _start(self, optimizer: Optimizer, group: Entries, parameter: Tensor) -> None:
        """Summarise a parameter's gradient, and give its state the fleet's second moment."""
        factors, rules = self._factors[parameter], self.rules
        own = _means(_gradient(optimizer, group, parameter).float().square(), factors)
        if not 0 < (level := _level(own, factors)) < inf:  # One of LoRA's factors begins at zero.
            return
        self._pending.remove(parameter)
        state, beta = optimizer.state.get(parameter, {}), float(group["betas"][1])
        recent, remembered = self._recall(parameter, state, beta)
        self._num_fitted += (is_fitted := remembered > rules.fitted_factor * level)
        self._has_fitted |= 2 * self._num_fitted > len(self._marks)
        reported = own
        if recent > rules.steady_factor * level:  # Near a fit, a few batches set the mean.
            reported = _means(state["exp_avg_sq"].float(), factors)
            reported *= recent / _level(reported, factors)
        self._own[factors.start : factors.end], self._has_news = reported, True
        if self._fleet is None:
            return
        fleet = self._fleet[factors.start : factors.end]
        if isnan(usual := _level(fleet, factors)):
            return
        # A fleet that is further below has started again, because its loss has changed.
        is_current = 0 < remembered < rules.outlier_factor * usual
        keeps_own = is_current and (self._has_fitted or (is_fitted and parameter.numel() > 1))
        if level > rules.own_scale_factor * usual:
            moment = _product(own, factors, parameter)
        else:
            moment = _product(fleet / (1.0 if keeps_own else self._gain**2), factors, parameter)
            if not isfinite(mean := float(moment.mean())):
                return
            moment += max(0.0, level / rules.step_rates_max**2 - mean)
        if keeps_own:
            moment = moment.maximum(state["exp_avg_sq"] / (1 - beta ** int(state["step"])))
        steps = _seed(optimizer, group, parameter, moment, rules)
        filled = 1 - beta**rules.prior_steps
        self._marks[parameter] = rules.prior_steps, filled * float(moment.mean())
        if steps < rules.prior_steps and not isinstance(optimizer, optim.NAdam):
            self._young[parameter] = steps

    def _recall(self, parameter: Tensor, state: Entries, beta: float) -> tuple[float, float]:
        """Read two mean squared gradients from a tensor's ``state``: that of the steps since its
        last measurement, and its whole second moment. Either is 0 if it is not known.
        """
        count = int(state.get("step", 0))
        total = float(state["exp_avg_sq"].mean()) if count else 0.0
        marked, before = self._marks.get(parameter, (0, 0.0))
        self._marks[parameter] = count, total
        if count <= marked:
            return 0.0, 0.0
        kept, rounding = beta ** (count - marked), torch.finfo(parameter.dtype).eps * total
        added = total - kept * before
        recent = added / (1 - kept) if added > (count - marked) * rounding else 0.0
        return recent, total / (1 - beta**count)

    def _correct_bias(self, optimizer: Optimizer, group: Entries, trained: list[Tensor]) -> None:
        """Scale young first moments so that they have only the bias of ``rules.warm_up``.

        The raised step count turns off Adam's own correction, and a turn would end before its steps
        had reached their full length.
        """
        beta, alike = float(group["betas"][0]), defaultdict[tuple[int, int], list[Tensor]](list)
        for parameter in trained:
            if (steps := self._young.pop(parameter, None)) is not None:
                # A lower count shows a state that was reset since it was seeded.
                count = int(optimizer.state[parameter].get("step", 0))
                if beta ** (steps + 1) >= BIAS_MIN and count >= self.rules.prior_steps:
                    self._young[parameter] = steps + 1
                    alike[steps, count].append(parameter)
        for (steps, count), parameters in alike.items():
            before, after = (_boost(beta, steps + i, count + i, self.rules) for i in (0, 1))
            moments = [optimizer.state[each]["exp_avg"] for each in parameters]
            gradients = [_gradient(optimizer, group, each) for each in parameters]
            torch._foreach_mul_(moments, after / before)
            torch._foreach_add_(moments, gradients, alpha=(after - 1) * (1 - beta) / beta)


def _boost(beta: float, steps: int, count: int, rules: SecondMoment) -> float:
    """Return the factor on a first moment of ``steps`` gradients whose state says ``count``."""
    warmed = 1 - min(beta, rules.warm_up) ** steps
    return warmed * (1 - beta**count) / (1 - beta**steps) if steps else 1.0


def _is_supported(optimizer: Optimizer) -> bool:
    """Accept a subclass only with PyTorch's own step, because another may need other state. An
    optimiser's own hooks run after ours, and may still change the gradients.
    """
    has_hooks = getattr(optimizer, "_optimizer_step_pre_hooks", None)
    return _is_own_step(type(optimizer).step) and not has_hooks


@lru_cache(maxsize=64)
def _is_own_step(step: Callable[..., Any]) -> bool:
    return unwrap(step) in _STEPS


def _takes_moment(group: Entries, parameter: Tensor) -> bool:
    """Tell whether a tensor has a gradient, and a state that can take any moment. The fleet's may
    be zero, which needs an ``eps``, or beyond the range of float16.
    """
    is_dense = parameter.grad is not None and not parameter.grad.is_sparse
    return is_dense and bool(group["eps"]) and parameter.dtype != torch.float16


def _gradient(optimizer: Optimizer, group: Entries, parameter: Tensor) -> Tensor:
    """Return the gradient as it will enter the moments; it must not be written to."""
    assert parameter.grad is not None, "the parameter is trained"
    gradient = -parameter.grad if group.get("maximize") else parameter.grad
    if (scale := getattr(optimizer, "grad_scale", None)) is not None:
        gradient = gradient / float(scale)
    is_decoupled = group.get("decoupled_weight_decay", isinstance(optimizer, optim.AdamW))
    if group["weight_decay"] and not is_decoupled:
        gradient = gradient + group["weight_decay"] * parameter.detach()
    return gradient.detach() if gradient.requires_grad else gradient


def _means(squares: Tensor, factors: Factors) -> Means:
    """Return a tensor's part of a summary."""
    matrix = squares.reshape((*squares.shape, 1)[0], -1)
    rows, columns = matrix.mean(1).view(factors.rows, -1), matrix.mean(0).view(factors.columns, -1)
    return torch.cat((rows.mean(1), columns.mean(1))).cpu().numpy()


def _level(means: Means, factors: Factors) -> float:
    """Return a tensor's mean square. Rounding makes its rows and its columns disagree a little."""
    rows, columns = means[: factors.rows], means[factors.rows :]
    return float(rows.sum(dtype=float) / rows.size + columns.sum(dtype=float) / columns.size) / 2


def _product(means: Means, factors: Factors, parameter: Tensor) -> Tensor:
    """Return the moment of rank one that has these means, to be broadcast over a parameter."""
    roots = torch.from_numpy(means / sqrt(_level(means, factors))).to(parameter.device)
    moment = torch.outer(roots[: factors.rows], roots[factors.rows :])
    return moment.view((*moment.shape, *[1] * parameter.ndim)[: parameter.ndim])


def _seed(
    optimizer: Optimizer, group: Entries, parameter: Tensor, moment: Tensor, rules: SecondMoment
) -> int:
    """Make a state look as if ``rules.prior_steps`` gradients had led to this second moment, and
    return the step count that it had.
    """
    state = optimizer.state[parameter]
    first_beta, second_beta = map(float, group["betas"])
    seconds = ("exp_avg_sq", "max_exp_avg_sq") if group.get("amsgrad") else ("exp_avg_sq",)
    if not state:
        device = parameter.device if group.get("fused") or group.get("capturable") else "cpu"
        state["step"] = torch.zeros((), dtype=torch.float32, device=device)
        state.update({key: torch.zeros_like(parameter) for key in ("exp_avg", *seconds)})
        if isinstance(optimizer, optim.NAdam):
            state["mu_product"] = torch.ones_like(state["step"])
    if steps := int(state["step"]):
        filled = 1 - first_beta**rules.prior_steps
        if not isinstance(optimizer, optim.NAdam):  # Its bias correction does not read the count.
            state["exp_avg"].mul_(_boost(first_beta, steps, rules.prior_steps, rules))
        # A rare row keeps its momentum for a while, but the fleet may have no scale for it.
        bound = moment.sqrt().mul_(MOMENTUM_RATES_MAX * filled).to(parameter)
        state["exp_avg"].clamp_(-bound, bound)
    state["step"].fill_(rules.prior_steps)
    for key in seconds:
        state[key].copy_(moment * (1 - second_beta**rules.prior_steps))
    return steps
