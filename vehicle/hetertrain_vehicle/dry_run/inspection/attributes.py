"""Finds the values that a vehicle's model and task hold outside the tensors of a release."""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import dataclass, replace
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch import nn

from hetertrain._sandbox.scoring import is_of_loss
from hetertrain._task import Task
from hetertrain._task.attributes import ITEMS_MAX, TORCH_ATTRIBUTES, leaves_of
from hetertrain._task.device import map_tensors
from hetertrain._task.lightning.task import LightningTask

MISSING: Any = object()
COPIED_VALUES_MAX = 1 << 16
"""A larger tensor of a task is data, and only its replacement is noticed."""
OBJECT_DEPTH = 3
"""Estimators are searched to this depth, because a pipeline or an ensemble holds others."""
_MACHINERY = (nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler)


@dataclass(frozen=True, slots=True, eq=False)
class Attribute:
    """An attribute or a buffer that has another value in a release than in a vehicle."""

    name: str
    holder: dict[str, Any]
    """The dict in which an evaluation of the rebuilt model finds it, under ``key``."""
    key: str
    trained: Any
    rebuilt: Any
    """Either value may be ``MISSING``."""
    is_suspect: bool = True
    """False for what only serves the scoring, such as a list for outputs or a loss's weights."""


@contextmanager
def with_values(attributes: Iterable[Attribute], trained: Collection[Attribute]) -> Iterator[None]:
    """Give the attributes their rebuilt values within the block, except the ``trained`` ones."""
    before = [(each, each.holder.get(each.key, MISSING)) for each in attributes]
    try:
        for each, _ in before:
            _set(each, each.trained if each in trained else each.rebuilt)
        yield
    finally:
        for each, value in before:
            _set(each, value)


def _set(attribute: Attribute, value: Any) -> None:
    if value is MISSING:
        attribute.holder.pop(attribute.key, None)
    else:
        attribute.holder[attribute.key] = value


def model_attributes(trained: nn.Module, rebuilt: nn.Module) -> list[Attribute]:
    """Compare a vehicle's model with one that has only its version's tensors."""
    found, others = [], dict(rebuilt.named_modules())
    for path, module in trained.named_modules():
        if (other := others.get(path)) is None or hasattr(module, "update_count"):
            continue  # Each evaluation resets the objects of torchmetrics.
        pairs: list[tuple[Any, Any]] = [(vars(module), vars(other))]
        if not isinstance(module, torch.jit.ScriptModule):
            pairs += [(module._buffers, other._buffers), (module._modules, other._modules)]
        for own, holder in pairs:
            for key in sorted(own.keys() - TORCH_ATTRIBUTES):
                value, built = own[key], holder.get(key, MISSING)
                if key.startswith("_hetertrain") or not _differs(value, built):
                    continue
                name = f"{path}.{key}".lstrip(".")
                is_suspect = bool(_numbers(value)) and not is_of_loss(name, module)
                found.append(Attribute(name, holder, key, value, built, is_suspect))
    return found


def with_stand_in(attribute: Attribute) -> Attribute:
    """Give an attribute that a release lacks other values, which show what depends on it.

    Integers are sizes or labels, and keep their values. An object stays missing.
    """
    if attribute.rebuilt is not MISSING and attribute.rebuilt is not None:
        return attribute
    if any(map(_is_record, leaves_of(attribute.trained))):
        return attribute

    def alter(value: Any) -> Any:
        is_real = isinstance(value, float) or "float" in str(getattr(value, "dtype", ""))
        return 2 * value + 1 if is_real else value

    return replace(attribute, rebuilt=map_tensors(alter, attribute.trained, alter))


def weighs_a_term(attribute: Attribute, loss: Callable[[], float]) -> bool:
    """Tell whether an attribute is the weight of one of a loss's terms, as an annealed beta is.

    The loss is then linear in it. It ignores a threshold, and is curved in a centre or a scale.
    """
    losses = []
    with suppress(Exception):  # The value may be no number, or a divisor.
        if np.ndim(attribute.trained):
            return False
        for factor in (0, 1, 2):
            with with_values([replace(attribute, rebuilt=factor * attribute.trained)], ()):
                losses.append(loss())
        without, once, twice = losses
        is_linear = abs(without - 2 * once + twice) < 0.01 * abs(twice - without)
        return is_linear and without != 0
    return False


class TaskValues:
    """The numbers that a task object holds now. It also holds its data, so only their change in
    training shows which of them it has learnt.
    """

    def __init__(self, task: Task) -> None:
        self._task = task
        self._before = {name: _copied(value) for name, value in self._own().items()}

    def learnt(self, untrained: Task) -> list[Attribute]:
        """Return those that have changed since, with their values in an ``untrained`` object."""
        found = []
        for name, value in self._own().items():
            before = self._before.get(name, MISSING)
            if _numbers(value) and _differs(value, before):
                first = vars(untrained).get(name, vars(type(untrained)).get(name, before))
                found.append(Attribute(f"{name} of the task", vars(self._task), name, value, first))
        return found

    def _own(self) -> dict[str, Any]:
        return {n: value for n, value in vars(self._task).items() if not hasattr(LightningTask, n)}


def _copied(value: Any) -> Any:
    def other(each: Any) -> Any:
        is_small_array = isinstance(each, np.ndarray) and each.size <= COPIED_VALUES_MAX
        return copy(each) if is_small_array or _is_record(each) else each

    def tensor(each: torch.Tensor) -> torch.Tensor:
        is_kept = isinstance(each, nn.Parameter) or each.numel() > COPIED_VALUES_MAX
        return each if is_kept else each.detach().clone()

    if isinstance(value, list | deque) and len(value) > ITEMS_MAX:
        return value  # It is data, like a large tensor.
    with suppress(Exception):  # An object of the user's may refuse to be copied.
        return map_tensors(tensor, value, other) if _numbers(value) else value
    return value


def _differs(value: Any, other: Any) -> bool:
    """Compare two values' numbers and texts. Anything else only differs from a missing value."""
    if value is other or other is MISSING or other is None:
        return value is not other
    if isinstance(value, str):
        return value != other if isinstance(other, str) else True
    if _texts(value) != _texts(other):
        return True
    first, second = _numbers(value), _numbers(other)
    return len(first) != len(second) or not all(map(_are_equal, first, second, strict=True))


def _texts(value: Any) -> list[str]:
    return [each for each in leaves_of(value) if isinstance(each, str)]


def _numbers(value: Any, depth: int = OBJECT_DEPTH) -> list[Any]:
    """Return the numbers and arrays in a value, in its containers, and in objects such as a fitted
    scaler.
    """
    if isinstance(value, list | deque):  # Of a long collection, the newest entries are enough.
        value = list(value)[-ITEMS_MAX:]
    found: list[Any] = []
    for leaf in leaves_of(value):
        if isinstance(leaf, Number | np.ndarray | np.generic | torch.Tensor):
            found += [leaf] * (not isinstance(leaf, nn.Parameter))
        elif getattr(type(leaf), "to_numpy", None) and getattr(leaf, "ndim", 0) == 1:
            found.append(leaf.to_numpy())  # A series may be a table's means; a table is data.
        elif _is_record(leaf) and (depth == OBJECT_DEPTH or (depth and _is_estimator(leaf))):
            found += _numbers(vars(leaf), depth - 1)
    return found


def _is_estimator(value: Any) -> bool:
    return hasattr(type(value), "get_params")


def _is_record(value: Any) -> bool:
    is_data = isinstance(value, Iterable | torch.utils.data.Dataset | Mapping)
    is_data = is_data and not _is_estimator(value)  # An ensemble iterates over its members.
    has_fields = isinstance(getattr(value, "__dict__", None), dict) and not isinstance(value, type)
    return has_fields and not is_data and not isinstance(value, _MACHINERY)


def _are_equal(first: Any, second: Any) -> bool:
    if first is second:
        return True
    try:
        a, b = (e.detach().cpu().double() if torch.is_tensor(e) else e for e in (first, second))
        return np.array_equal(a, b) or np.array_equal(a, b, equal_nan=True)
    except TypeError, ValueError, RuntimeError:  # It has objects, or is sparse.
        return False
