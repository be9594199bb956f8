"""Evaluates any model on held-out data, and watches the parts of it that the task calls."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import wraps
from math import isclose, isnan
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn
from torch.utils import _pytree

from hetertrain._export.verification import Call
from hetertrain._task import Node, Task, evaluate
from hetertrain._task.device import uncompiled
from hetertrain._task.failures import cause_of
from hetertrain_core.evaluation.evaluation import Headline, Result, choose_headline, summarise
from hetertrain_core.learning.metrics import EXAMPLES

WHOLE = ""
"""The name of the model itself among its parts."""
TOLERANCE = 1e-3
"""Two evaluations of the same model agree within this share."""
OUTPUTS_MAX, OUTPUT_VALUES, FIGURES_SHOWN = 16, 4096, 3
_LOSS_WORDS = ("loss", "criterion", "weight")
Handler = Callable[[str, Callable[..., Any], Call], Any]
"""Answers a call, given the name of the part and its own ``forward``."""


@dataclass(slots=True)
class Score:
    """One evaluation."""

    metrics: dict[str, float] = field(default_factory=dict)
    examples: int | None = None
    failure: str = ""
    calls: dict[str, Call] = field(default_factory=dict)
    """The first call of each part that the task has called itself, by the part's name."""
    outputs: list[NDArray[np.float64]] = field(default_factory=list)
    """The first values that these parts have returned."""

    def has_outputs_of(self, other: Score) -> bool:
        """Tell whether the model has returned the same in both evaluations, as far as they came."""
        return all(
            a.shape == b.shape and np.allclose(a, b, TOLERANCE, TOLERANCE / 100, equal_nan=True)
            for a, b in zip(self.outputs, other.outputs, strict=False)
        )


def score(task: Task, node: Node | None, model: nn.Module, handler: Handler | None = None) -> Score:
    """Evaluate a model on a node's data, or the cloud's. A ``handler`` answers the task's calls."""
    found = Score()

    def watch(name: str, forward: Callable[..., Any], call: Call) -> Any:
        if name not in found.calls:  # A model may write to its inputs.
            found.calls[name] = _pytree.tree_map_only(torch.Tensor, _copy, call)
        result = forward(*call[0], **call[1]) if handler is None else handler(name, forward, call)
        for leaf in _pytree.tree_leaves(result) if len(found.outputs) < OUTPUTS_MAX else ():
            if isinstance(leaf, torch.Tensor):
                found.outputs.append(
                    leaf.flatten()[:OUTPUT_VALUES].double().numpy(force=True).copy()
                )
        return result

    try:
        with uncompiled(), intercepted(parts_of(model), watch):
            found.metrics, found.examples = evaluate(task, model, node)
    except (Exception, SystemExit) as error:  # the user's code may raise anything
        found.failure = cause_of(error)
    found.metrics.pop(EXAMPLES, None)
    return found


def pooled(scores: Sequence[Score], examples: Sequence[int]) -> Score:
    """Join vehicles' evaluations as a job does, given their numbers of training examples."""
    results = [
        Result(
            node=str(index),
            metrics=each.metrics,
            examples=count if each.examples is None else each.examples,
            is_held_out=each.examples is not None,
        )
        for index, (each, count) in enumerate(zip(scores, examples, strict=True))
    ]
    failure = next(filter(None, (each.failure for each in scores)), "")
    held_out = sum(each.examples or 0 for each in scores)
    called = next((each for each in scores if each.calls), scores[0])
    return replace(called, metrics=summarise(results).metrics, examples=held_out, failure=failure)


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().clone()


def is_of_loss(name: str, module: nn.Module) -> bool:
    """Tell by its name or its module whether something belongs to a loss."""
    return any(word in f"{name} {type(module).__name__}".lower() for word in _LOSS_WORDS)


def parts_of(model: nn.Module) -> dict[str, nn.Module]:
    """Return a model without its compiler, and those of its submodules that have parameters."""
    return {
        name: module
        for name, module in getattr(model, "_orig_mod", model).named_modules()
        if name == WHOLE
        or (next(module.parameters(), None) is not None and not is_of_loss("", module))
    }


@contextmanager
def intercepted(parts: Mapping[str, nn.Module], handler: Handler) -> Iterator[None]:
    """Pass each call of a part to a handler, unless another part makes it. Hooks would miss a
    direct call of ``forward``.
    """
    is_inside = False

    def wrap(name: str, forward: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(forward)
        def call(*positional: Any, **named: Any) -> Any:
            nonlocal is_inside
            if is_inside:
                return forward(*positional, **named)
            is_inside = True
            try:
                return handler(name, forward, (positional, named))
            finally:
                is_inside = False

        return call

    with ExitStack() as undo:
        for name, part in parts.items():
            if (forward := getattr(part, "forward", None)) is not None:
                if (own := vars(part).get("forward")) is not None:
                    undo.callback(vars(part).__setitem__, "forward", own)
                undo.callback(vars(part).pop, "forward", None)
                vars(part)["forward"] = wrap(name, forward)
        yield


def headline_of(task: Task, metrics: Mapping[str, float]) -> Headline | None:
    """Return the metric that would choose the best version, if it is among some metrics."""
    result = Result(node="", metrics=dict(metrics))
    headline = choose_headline([result], task.headline_metric, task.headline_direction)
    return headline if headline is not None and headline.name in metrics else None


def differing(
    first: Mapping[str, float], second: Mapping[str, float], tolerance: float = TOLERANCE
) -> list[str]:
    """Name the metrics of a first evaluation that have another value in a second."""
    return [
        name
        for name, value in first.items()
        if not isnan(value)
        and not isclose(
            value, second.get(name, float("nan")), rel_tol=tolerance, abs_tol=tolerance**3
        )
    ]


def figures(
    task: Task, names: Sequence[str], first: Score, second: Score, where: Sequence[str]
) -> str:
    """Give some metrics of two evaluations, the headline first. ``where`` names the two."""
    if second.failure:
        return f"evaluate works {where[0]}, and fails {where[1]} ({second.failure})"
    headline = headline_of(task, first.metrics)
    shown = sorted(names, key=lambda name: headline is None or name != headline.name)
    return "; ".join(
        f"{name} is {first.metrics[name]:.4g} {where[0]}, and "
        f"{second.metrics.get(name, float('nan')):.4g} {where[1]}"
        for name in shown[:FIGURES_SHOWN]
    )
