"""What the lab's own tasks share."""

import math
from contextlib import suppress

import torch

from hetertrain._task import Node, Task
from hetertrain_core.base.errors import TaskError


class BuiltInTask(Task):
    """Its headline belongs to its ``evaluate``: users' subclasses return other metrics."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if "evaluate" in vars(cls):
            cls.headline_metric = vars(cls).get("headline_metric")
            cls.headline_direction = vars(cls).get("headline_direction")


def num_arrived(node: Node, total: int) -> int:
    """Count the examples that a node holds by its label ``arrived``; one at least."""
    return max(1, math.ceil(total * _share(node, "arrived", 1.0)))


def arrived(node: Node, trait: torch.Tensor) -> torch.Tensor:
    """Return the indices of the examples that a node holds; later ones only add to them.

    ``trait`` has a value for each example. With the label ``drift`` at 1 they arrive from the
    lowest to the highest, at 0 in random order.
    """
    total, drift = len(trait), _share(node, "drift", 0.0)
    rank = trait.argsort(stable=True).argsort() / total
    chance = torch.rand(total, generator=torch.Generator().manual_seed(node.seed))
    order = (drift * rank + (1 - drift) * chance).argsort(stable=True)
    return order[: num_arrived(node, total)].sort().values


def _share(node: Node, label: str, default: float) -> float:
    text = node.labels.get(label, default)
    with suppress(ValueError):
        if 0 <= (share := float(text)) <= 1:
            return share
    raise TaskError(f"node {node.id!r} has {label}={text!r}; expected a number from 0 to 1")
