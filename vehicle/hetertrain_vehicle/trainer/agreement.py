"""Measures a model's agreement with this node's held-out data (``evaluation.outliers``): the
task's ``evaluate`` runs once more, while a hook hands each example another one's output.

It uses neither the training data nor the loss, so it cannot move an iterator or an optimiser.
"""

from collections import UserDict
from collections.abc import Mapping
from copy import copy
from typing import Any

import torch
from torch import nn

from hetertrain._task import Node, Task, evaluate
from hetertrain._task.attributes import AttributeCopy, give_copies
from hetertrain_core.evaluation.evaluation import Result, choose_headline
from hetertrain_core.evaluation.outliers import AGREEMENT, agreement
from hetertrain_core.learning.metrics import METRICS_MAX

SECONDS_MAX = 10.0
"""An evaluation that took longer is not repeated."""


def probe(
    task: Task, model: nn.Module, node: Node, metrics: Mapping[str, float], seconds: float
) -> dict[str, float]:
    """Return what to add to an evaluation's metrics: the agreement, or nothing where it cannot be
    measured. It never raises.

    Args:
        task: has just evaluated the model.
        model: is left as it was.
        node: whose held-out data it is.
        metrics: what the evaluation found.
        seconds: how long it took.
    """
    result = Result(node=node.id, metrics=dict(metrics))
    headline = choose_headline([result], task.headline_metric, task.headline_direction)
    value = None if headline is None else result.value(headline.name)
    if headline is None or value is None or len(metrics) >= METRICS_MAX or seconds > SECONDS_MAX:
        return {}
    mixer = _Mixer()
    attributes = AttributeCopy(model.modules())
    try:
        stand_in = copy(task)
        for owner in (stand_in, *model.modules()):
            give_copies(owner)
        with model.register_forward_hook(mixer):
            chance = evaluate(stand_in, model, node)[0][headline.name]
    except Exception:  # the user's code may raise anything, above all on mixed outputs
        return {}
    finally:
        attributes.restore()
    found = agreement(headline, value, chance) if mixer.has_mixed else None
    return {} if found is None else {AGREEMENT: found}


class _Mixer:
    """A forward hook that rotates a batch of outputs by half: neighbours are often alike."""

    has_mixed = False

    def __call__(self, _model: nn.Module, _inputs: Any, output: Any) -> Any:
        return self._mix(output)

    def _mix(self, value: Any) -> Any:
        match value:
            case torch.Tensor() if value.ndim and len(value) > 1:
                self.has_mixed = True
                return value.roll(len(value) // 2, 0)
            case dict() | UserDict():
                same = copy(value)
                for key, each in value.items():
                    same[key] = self._mix(each)
                return same
            case list() | tuple():
                mixed = [self._mix(each) for each in value]
                return type(value)(*mixed) if hasattr(value, "_fields") else type(value)(mixed)
            case _:
                return value
