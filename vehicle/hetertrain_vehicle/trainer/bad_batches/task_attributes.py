"""Repairs the attributes of a task that a bad batch has spoiled, such as a hidden state or a meter.

The other attributes stay as they are, because they may follow the data, which has moved on.
"""

from copy import copy
from math import isfinite
from typing import Any

from torch import Tensor

from hetertrain._task.attributes import ITEMS_MAX, leaves_of
from hetertrain._task.buffer_copy import are_finite

VALUES_MAX = 1 << 16
"""A larger tensor holds data, and is not copied."""


class TaskAttributes:
    """The attributes of a task and of its meters before one step."""

    def __init__(self, task: object) -> None:
        held = list(vars(task).values())
        held += [each for value in held if isinstance(value, dict) for each in leaves_of(value, 1)]
        small = [each for each in held if type(each) is Tensor and each.numel() <= VALUES_MAX]
        self._copies = [(each, each.detach().clone()) for each in small]
        meters = [each for each in held if hasattr(type(each), "update")]
        owners = [getattr(each, "__dict__", {}) for each in (task, *meters)]
        self._owners = [(own, {k: _shallow(each) for k, each in own.items()}) for own in owners]

    def restore(self) -> None:
        """Restore the values of the small tensors, and the attributes of the meters."""
        for tensor, values in self._copies:
            if not tensor.equal(values):
                tensor.data.copy_(values)
        for attributes, before in self._owners[1:]:
            attributes.update(before)

    def restore_spoiled(self) -> None:
        """Restore or delete each attribute that has got NaN or infinity since."""
        for tensor, values in self._copies:
            if not are_finite([tensor]) and are_finite([values]):
                tensor.data.copy_(values)
        for attributes, before in self._owners:
            for name, value in list(attributes.items()):
                old = before.get(name)
                if not _are_finite(_added(value, old)) and _are_finite(_added(old, value)):
                    attributes[name] = old
                    if name not in before:
                        del attributes[name]

    def restore_tensors(self) -> None:
        """Restore each attribute of the task that has got other tensors, such as a held batch."""
        attributes, before = self._owners[0]
        for name, old in before.items():
            if any(isinstance(each, Tensor) for each in _added(attributes.get(name), old)):
                attributes[name] = old


def _shallow(value: Any) -> Any:
    return copy(value) if type(value) in (list, dict) and len(value) <= ITEMS_MAX else value


def _added(value: object, other: object) -> list[object]:
    """Return the objects in ``value`` that are not in ``other``."""
    shared = set(map(id, leaves_of(other)))
    return [each for each in leaves_of(value) if id(each) not in shared]


def _are_finite(values: list[object]) -> bool:
    numbers = (each for each in values if isinstance(each, float))
    return all(map(isfinite, numbers)) and are_finite(v for v in values if isinstance(v, Tensor))
