"""Lets a hook before an optimiser's step see the gradients, also if a closure computes them."""

from collections.abc import Callable
from typing import Any

import torch

from hetertrain._task.readings import is_capturing


def with_gradients(
    action: Callable[[], None], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Call ``action`` once the gradients exist, and return the hook's result.

    ``args`` and ``kwargs`` are those of the step, which must be one that calls its closure once and
    before anything else, as SGD and Adam do.
    """
    if is_capturing():  # The action would read values.
        return None
    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    if closure is None:
        action()
        return None
    with torch.enable_grad():
        loss = closure()
    action()
    return args[:1], {"closure": lambda: loss}
