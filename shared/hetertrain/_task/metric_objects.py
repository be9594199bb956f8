"""Lets each torchmetrics object begin an evaluation empty, as it does under Lightning."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any

from torch import nn

from hetertrain._task.attributes import leaves_of

_IS_STALE = "_hetertrain_is_stale"
"""Marks a metric to reset. Unlike a closure, it lets the task copy or save its model."""


@contextmanager
def fresh_metrics(task: object, model: nn.Module) -> Iterator[None]:
    """Reset each metric of the model or the task before its first update within the block.

    A metric that the block only reads, such as a training accuracy, keeps its value.
    """
    with ExitStack() as undo:
        for metric in {id(each): each for each in _metrics(task, model)}.values():
            if metric.update_count or list(metric.children()):  # A wrapper counts no updates.
                vars(metric)[_IS_STALE] = True
                undo.callback(vars(metric).pop, _IS_STALE, None)
                undo.enter_context(metric.register_forward_pre_hook(_reset_once))
                undo.callback(setattr, metric, "update", own := metric.update)
                metric.update = wraps(own)(partial(_update, metric, own))
        yield


def _reset_once(metric: Any, *_inputs: object) -> None:
    if vars(metric).pop(_IS_STALE, False):
        metric.reset()


def _update(metric: Any, own: Any, /, *arguments: Any, **options: Any) -> None:
    _reset_once(metric)
    own(*arguments, **options)


def _metrics(task: object, model: nn.Module) -> list[Any]:
    if (library := sys.modules.get("torchmetrics")) is None:
        return []
    held = (each for owner in (task, model) for each in leaves_of(vars(owner)))
    roots = [model, *(each for each in held if isinstance(each, nn.Module))]
    return [each for root in roots for each in root.modules() if isinstance(each, library.Metric)]
