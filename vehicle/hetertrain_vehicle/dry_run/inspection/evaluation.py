"""Finds an ``evaluate`` that ignores the model that it is given, or remembers earlier ones.

It is called with other, random weights. An unchanged value is no proof, because a coarse metric,
such as the accuracy on five examples, may be the same for all poor models. Such a value counts only
if ``evaluate`` has read none of the given weights, or has also read a full set of others.

It is then called with the first weights again. A changed value is no proof either, because the
evaluation may be random. It counts only if it changes systematically in further evaluations.
"""

from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from copy import copy
from fractions import Fraction
from itertools import pairwise
from math import isclose, isfinite
from time import monotonic
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils import _pytree

from hetertrain._task import Node, evaluate
from hetertrain._task.mixed_devices import FaithfulMode
from hetertrain_core.base.acceptance import Finding
from hetertrain_core.base.text import first_of
from hetertrain_core.evaluation.evaluation import Result, headline_name
from hetertrain_core.learning.layout import FLOATS, Integers, ParameterLayout, Role, Vector
from hetertrain_vehicle.dry_run.inspection.steps import NAMES_SHOWN, restored
from hetertrain_vehicle.trainer.trainer import Trainer

SECONDS_MAX = 60.0
"""No further evaluation begins after this time."""
NOISES = (1.0, 1.0, 0.5, 0.5, 2.0, 2.0, 4.0, 4.0)
"""Of each set of other weights, as a multiple of a tensor's root mean square."""
REPEATS, REPEATS_MIN = 8, 3
"""The length of each series that confirms a change, for quick and for slow evaluations."""
SCALE_MIN = 0.1
"""Stands in for that of a tensor near zero, such as a new adapter's."""
FEW_EXAMPLES, CLASSES_MAX, MARKED_VALUES = 32, 1000, 8

_Mark = tuple[torch.Size, tuple[float, ...]]
"""A parameter's shape and its first values."""


def inspect_evaluation(trainer: Trainer, metrics: Mapping[str, float]) -> list[Finding]:
    """Return the findings about ``evaluate``, which has just returned ``metrics`` for the trainer's
    model.
    """
    # To fail on other weights is to depend on them.
    with suppress(Exception, SystemExit), restored(trainer) as version:
        task, result = trainer.task, Result(node=trainer.node.id, metrics=dict(metrics))
        name = headline_name([result], task.headline_metric)
        value = None if name is None else result.value(name)
        if name and value is not None:
            if (is_proven := _is_ignored(trainer, version, name, value)) is not None:
                ignored = Finding(
                    "evaluation_ignores_model",
                    f"evaluate returns the same {name} ({value:.4g}) for other weights, so that "
                    "metric cannot choose the best version",
                    "Compute it from the argument 'model', not from an averaged copy, an "
                    "attribute, a checkpoint or a cache. If it is a baseline, set another "
                    'headline_metric; without held-out data, return {"examples": 0}',
                )
                return [ignored.proven_if(is_proven)]
            return _remembered(trainer, version, metrics, name)
    return []


def _remembered(
    trainer: Trainer, version: tuple[Vector, Integers], first: Mapping[str, float], headline: str
) -> list[Finding]:
    """Find the metrics that depend on earlier evaluations. Only the headline makes that an error,
    because another metric may be a counter.

    ``first`` is the result for ``version``. The trainer has just evaluated other weights.
    """
    began = monotonic()

    def results(*models: tuple[Vector, Integers]) -> list[dict[str, float]]:
        found = []
        for model in models:
            trainer.load(*model)
            found.append(_evaluate(trainer, None))
        return found

    (again,) = results(version)
    names = [n for n in first if n in again and isfinite(first[n]) and _sign(first[n], again[n])]
    repeats = REPEATS if 4 * REPEATS * (monotonic() - began) < SECONDS_MAX else REPEATS_MIN
    # What other weights have left behind fades or grows steadily, but chance does neither.
    alone = [again]
    while names and len(alone) <= repeats:
        alone += results(version)
        names = [n for n in names if not {_sign(a[n], b[n]) for a, b in pairwise(alone)} >= {-1, 1}]
    if not names:
        return []
    other = disturbed(trainer.layout, version[0], NOISES[0], np.random.default_rng(0)), version[1]
    results(*[other] * repeats)
    mixed = results(*[other, version] * repeats)[1::2]
    changes, is_proven = [], False
    for name in names:
        signs = {_sign(a[name], b[name]) for a in alone[1:] for b in mixed}
        # A running maximum changes only once.
        is_stuck = signs == {0} and not (_is_coarse(first[name]) or _is_coarse(first[name] / 100))
        if signs in ({1}, {-1}) or is_stuck:
            changes.append(f"{name} went from {first[name]:.6g} to {again[name]:.6g}")
            is_proven |= name == headline and repeats == REPEATS and not is_stuck
    found = Finding(
        "evaluation_remembers",
        "evaluate depends on earlier evaluations: for the same weights, "
        f"{first_of(changes, NAMES_SHOWN)} after other weights were evaluated. Versions and "
        "releases would show wrong metrics",
        "Reset all sums, meters and hidden states at the start of evaluate",
    )
    return [found.proven_if(is_proven)] if changes else []


def _sign(before: float, after: float) -> int:
    """Return the direction of a change, or 0 if rounding can explain it."""
    return 0 if isclose(before, after, rel_tol=1e-5) else 1 if after > before else -1


def _is_ignored(
    trainer: Trainer, version: tuple[Vector, Integers], name: str, value: float
) -> bool | None:
    """Return whether it is proven that a metric ignores the weights; None if nothing suggests it.

    The proof is a precise value without the given weights, or any value from only other weights.
    A coarse value without any weights may be the answer to a sample that is too small.
    """
    give_up_at, (vector, integers) = monotonic() + SECONDS_MAX, version
    is_precise = not (_is_coarse(value) or _is_coarse(value / 100))
    is_compiled = any(
        isinstance(each, torch.jit.ScriptModule)
        or any(getattr(each, key, None) is not None for key in ("_orig_mod", "_compiled_call_impl"))
        for each in trainer.model.modules()
    )
    random, reads, values = np.random.default_rng(0), list[set[_Mark]](), list[float]()
    for number, noise in enumerate(NOISES):
        trainer.load(disturbed(trainer.layout, vector, noise, random), integers)
        # Most tasks are cleared by the first call, which is therefore a plain one. Watching may
        # change the last digits, so the other calls are compared with each other.
        watcher = None if is_compiled or not number else _Reads(trainer)
        values.append(_evaluate(trainer, watcher)[name])
        reads += [watcher.marks] if watcher else []
        if values[0] != value or len(set(values[1:])) > 1:
            return None
        is_late = monotonic() > give_up_at
        if len(reads) > 2 - is_late and _has_others(reads):
            return reads[0] == reads[-1] and (is_precise or bool(reads[0]))
        if is_late:
            return None
    return False if is_precise else None


def disturbed(
    layout: ParameterLayout, vector: Vector, noise: float, random: np.random.Generator
) -> Vector:
    """Return other weights, with ``noise`` as a multiple of each tensor's root mean square."""
    result = vector.copy()
    for place in layout.places:
        if place.role in FLOATS and place.size and not place.tied_to:
            values = result[place.start : place.start + place.size]
            draws = random.random(place.size, np.float32)
            if place.role is Role.PARAMETER:
                scale = max(float(np.sqrt(np.square(values).mean())), SCALE_MIN)
                values += (4 * noise * scale) * (draws - 0.5)
            # Other statistics would change the result even if averaged weights are swapped in.
            elif not place.name.endswith(("running_mean", "running_var")):
                values *= draws + 0.5  # A variance must stay positive.
    return result


def _evaluate(trainer: Trainer, watcher: _Reads | None) -> dict[str, float]:
    def watched(model: nn.Module, node: Node | None) -> object:
        with watcher or nullcontext():
            return trainer.task.evaluate(model, node)

    stand_in: Any = copy(trainer.task)
    stand_in.evaluate = watched
    return evaluate(stand_in, trainer.model, trainer.node)[0]


def _has_others(reads: list[set[_Mark]]) -> bool:
    """Tell whether each shape of given weights that was read also came with constant values."""
    constant = set.intersection(*reads)
    return {shape for shape, _ in reads[-1] - constant} <= {shape for shape, _ in constant}


def _is_coarse(value: float) -> bool:
    """Tell whether a value may be a share of few examples, or that of guessing one class."""
    share = Fraction(value).limit_denominator(CLASSES_MAX)
    is_rare = min(abs(share.numerator), abs(share.denominator - share.numerator)) <= 2
    return isclose(share, value, rel_tol=1e-6) and (share.denominator <= FEW_EXAMPLES or is_rare)


class _Reads(FaithfulMode):
    """Notes the parameters that a block computes with, except the model's that no version has.
    It cannot see into compiled code.
    """

    def __init__(self, trainer: Trainer) -> None:
        self.marks: set[_Mark] = set()
        travelling = {place.name for place in trainer.layout.places if place.role in FLOATS}
        named = trainer.model.named_parameters()
        self._unshared = {id(each) for name, each in named if name not in travelling}

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if not isinstance(result, torch.device | torch.dtype | torch.Size | bool):
            for each in _pytree.tree_leaves((args, kwargs)):
                if isinstance(each, nn.Parameter) and id(each) not in self._unshared:
                    first = each.detach().flatten()[:MARKED_VALUES]
                    self.marks.add((each.shape, tuple(first.tolist())))
        return result
