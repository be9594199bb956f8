"""Lets each torchmetrics object begin an evaluation empty, as it does under Lightning."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any

from torch import nn

from hetertrain.task.attributes import leaves_of


@contextmanager
def fresh_metrics(task: object, model: nn.Module) -> Iterator[None]:
    """Reset each metric of the model or the task before its first update within the block.

    A metric that the block only reads, such as a training accuracy, keeps its value.
    """
    used = {id(each): each for each in _metrics(task, model) if each.update_count}

    def reset_once(metric: Any, *_inputs: object) -> None:
        if used.pop(id(metric), None) is not None:
            metric.reset()

    def update(metric: Any, own: Any, /, *arguments: Any, **options: Any) -> None:
        reset_once(metric)
        own(*arguments, **options)

    with ExitStack() as undo:
        for metric in used.values():
            undo.enter_context(metric.register_forward_pre_hook(reset_once))
            undo.callback(setattr, metric, "update", own := metric.update)
            metric.update = wraps(own)(partial(update, metric, own))
        yield


def _metrics(task: object, model: nn.Module) -> list[Any]:
    if (library := sys.modules.get("torchmetrics")) is None:
        return []
    held = (each for owner in (task, model) for each in leaves_of(vars(owner)))
    roots = [model, *(each for each in held if isinstance(each, nn.Module))]
    return [each for root in roots for each in root.modules() if isinstance(each, library.Metric)]
