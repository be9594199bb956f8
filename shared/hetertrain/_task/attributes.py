"""Restores the plain attributes of objects, which a module's ``state_dict`` does not contain.

Ordinary code keeps state there: a recurrent layer's hidden state, a metric's sums, a list of
validation outputs. Built-in containers are searched, but objects of other classes are not, because
they may own files, threads or a whole data set.
"""

import random
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from copy import copy, deepcopy
from itertools import chain
from operator import is_
from typing import Any

import numpy as np
from torch import Generator, Tensor, nn

DEPTH_MAX, ITEMS_MAX = 4, 1024
"""Deeper or larger containers hold data, and are not searched for tensors."""
TORCH_ATTRIBUTES = frozenset(vars(nn.Module()))
_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks")
_SCALARS = frozenset((bool, int, float, str, type(None)))
_CONTAINERS = (dict, list, tuple, set, deque)
_SEARCHED = (dict, UserDict, list, tuple)
_MUTABLE = (dict, OrderedDict, defaultdict, Counter, list, set, deque)
"""Other subclasses may refuse changes, as Hugging Face's model outputs do."""
_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, Generator)


class AttributeCopy:
    """Records which objects some owners' attributes, buffers and containers refer to.

    The values of tensors are not copied. A caller that expects changes in place copies ``tensors``.
    """

    def __init__(self, owners: Iterable[object]) -> None:
        self.tensors: list[Tensor] = []
        """The tensors in plain attributes and their containers, except parameters."""
        self._contents: list[tuple[Any, Any]] = []
        self._lengths: list[tuple[list[Any], int]] = []
        self._hooks: list[dict[int, Any]] = []
        for owner in owners:
            attributes = vars(owner)
            self._hooks += [attributes[name] for name in _HOOKS if name in attributes]
            self._contents.append((attributes, attributes.copy()))
            if isinstance(buffers := attributes.get("_buffers"), dict):
                self._contents.append((buffers, buffers.copy()))
            for name in attributes.keys() - TORCH_ATTRIBUTES:
                if type(value := attributes[name]) not in _SCALARS:  # This runs before each step.
                    self._record(value, DEPTH_MAX)
        self._num_hooks = sum(map(len, self._hooks))

    def watch(self, others: Iterable[dict[str, Any]]) -> Callable[[], bool]:
        """Return a function that tells whether this record is still that of the present.

        Asking takes a small part of the time that a new record does.

        Args:
            others: further dictionaries whose values must have stayed the same objects.
        """
        containers = [*(each for each, _ in self._contents), *others]
        views = [each.values() if isinstance(each, dict) else each for each in containers]
        sized = [*containers, *(items for items, _ in self._lengths), *self._hooks]
        lengths, held = list(map(len, sized)), list(chain.from_iterable(views))

        def is_current() -> bool:
            now = chain.from_iterable(views)
            return list(map(len, sized)) == lengths and all(map(is_, now, held, strict=True))

        return is_current

    def restore(self) -> None:
        """Give each attribute and container its recorded contents, and delete new attributes.

        Nothing is restored if a module has gained a hook. Transformers installs its hooks on first
        use, and would install them again without the attribute that records this.
        """
        if sum(map(len, self._hooks)) != self._num_hooks:
            return
        for items, length in self._lengths:
            del items[length:]
        for container, before in self._contents:
            if isinstance(container, dict):  # Another thread may be reading an owner's attributes.
                for key in container.keys() - before.keys():
                    del container[key]
                for key, value in before.items():
                    container[key] = value
            else:
                container.clear()
                (container.update if isinstance(container, set) else container.extend)(before)

    def _record(self, value: Any, depth: int) -> None:
        if not isinstance(value, _CONTAINERS):
            if isinstance(value, Tensor) and not isinstance(value, nn.Parameter):
                self.tensors.append(value)
        elif len(value) > ITEMS_MAX or not depth:
            if type(value) is list:
                self._lengths.append((value, len(value)))
        else:
            if type(value) in _MUTABLE:
                self._contents.append((value, copy(value)))
            for each in value.values() if isinstance(value, dict) else value:
                self._record(each, depth - 1)


def give_copies(owner: object) -> None:
    """Give an object copies of its containers and random generators, to change as it likes."""
    attributes = vars(owner)
    for name in attributes.keys() - TORCH_ATTRIBUTES:
        if type(attributes[name]) in (list, dict, set, deque):
            attributes[name] = copy(attributes[name])
        elif isinstance(attributes[name], _GENERATORS):
            attributes[name] = deepcopy(attributes[name])


def leaves_of(value: object, depth: int = DEPTH_MAX) -> Iterator[Any]:
    """Yield a value, or all that it contains if it is a dict, list or tuple of limited size."""
    if not isinstance(value, _SEARCHED):
        yield value
    elif depth and len(value) <= ITEMS_MAX:
        for each in value.values() if isinstance(value, dict | UserDict) else value:
            yield from leaves_of(each, depth - 1)
