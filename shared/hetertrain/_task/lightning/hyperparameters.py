"""Lets what a module's hooks write into the optimiser's parameter groups last.

Each synchronisation builds the optimiser again. The node's trainer carries the rate over together
with the schedulers, because it also restarts a rate that has run out. The other values of a group
are a part of the task's declared state, except those that the optimiser's own step changes.

``on_train_epoch_start`` runs again after a restart or a rewind, for the sake of the module's
attributes. It then gets the values that it got the first time, so a relative change is made once.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy, deepcopy
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from hetertrain._export.signatures import parameters_of

KEEPS_RATES = "_hetertrain_keeps_rates"
"""An optimiser with this attribute has any rate carried over, and not only a decay."""
_USUAL = frozenset(("lr", "momentum", "betas", "eps", "weight_decay"))

Values = dict[tuple[int, str], Any]
"""Plain values, by the index of their parameter group and their key."""


class Hyperparameters:
    """The changes to the parameter groups of one node's successive optimisers."""

    def __init__(self) -> None:
        self._optimizer: Optimizer | None = None
        self._schedulers: Sequence[object] = ()
        self._built: Values = {}
        self._arguments: frozenset[str] = _USUAL
        self._left_alone: set[str] = set()
        """The keys that a scheduler or the optimiser itself maintains."""
        self._changes: Values = {}
        """Each changed value, after the one that it was built with."""
        self._at_start: Values | None = None
        """The values before and after this epoch's start hook; None if it has not run."""
        self._since_start: set[tuple[int, str]] = set()
        self._before_update: Values = {}

    def adopt(self, optimizer: Optimizer, schedulers: Sequence[object]) -> None:
        """Take a new optimiser, which stays as it was built until ``load`` or ``stepping``."""
        self._optimizer, self._schedulers, self._built = optimizer, schedulers, values_of(optimizer)
        self._arguments = _USUAL.union(parameters_of(type(optimizer).__init__))
        self._left_alone.add("lr")
        if any(key == "max_momentum" for _, key in self._built):
            self._left_alone |= {"momentum", "betas"}
        # PyTorch's schedulers wrap ``step``. One that is hidden begins again, as must its rate.
        vars(optimizer)[KEEPS_RATES] = "step" not in vars(optimizer)

    def save(self) -> dict[str, Any]:
        """Return the entries for the task's declared state, which most modules do not need."""
        state: dict[str, Any] = {}
        if self._changes:
            state["hyperparameters"] = _rows(self._changes)
        if self._at_start is not None:
            state["epoch_start"] = [_rows(self._at_start), sorted(map(list, self._since_start))]
        return state

    def load(self, state: Mapping[str, Any]) -> None:
        """Continue from a state that has the entries of ``save``, or none of them."""
        self._changes = _values(state.get("hyperparameters", ()))
        at_start, since = state.get("epoch_start", (None, ()))
        self._at_start = None if at_start is None else _values(at_start)
        self._since_start = set(map(tuple, since))
        kept = {
            at: each for at, each in values_of(self._optimizer).items() if at[1] in self._left_alone
        }
        _restore(self._optimizer, self._built | kept | self._lasting())

    def start_epoch(self, hook: Callable[[], object]) -> None:
        """Call ``on_train_epoch_start``, for the first time in this epoch or again."""
        _write(self._optimizer, self._lasting())
        present, earlier = values_of(self._optimizer), self._at_start or {}
        # A value that the job has replaced since does not contain the hook's change any more.
        _write(self._optimizer, {at: a for at, (a, b) in earlier.items() if present.get(at) == b})
        before, positions = values_of(self._optimizer), _positions(self._schedulers)
        hook()
        changed = _changed(before, values_of(self._optimizer))
        if self._at_start is not None:
            has_stepped = _move_back(positions)
            changed = {
                at: each
                for at, each in changed.items()
                if not has_stepped and at not in self._since_start
            }
            _restore(self._optimizer, present | changed)
        self._at_start = earlier | {at: [before.get(at, v), v] for at, v in changed.items()}
        self._note(values_of(self._optimizer))

    def end_epoch(self) -> None:
        """Let the next call of the start hook count as a first one."""
        self._at_start, self._since_start = None, set()

    @contextmanager
    def stepping(self) -> Iterator[None]:
        """Give a step the values that have lasted, and record those that it changes."""
        _write(self._optimizer, self._lasting())
        before = values_of(self._optimizer)
        yield
        self._note(after := values_of(self._optimizer))
        if self._at_start is not None:
            self._since_start.update(_changed(before, after))

    def before_update(self) -> None:
        """Note the values just before the optimiser updates the weights."""
        self._before_update = values_of(self._optimizer)

    def after_update(self) -> None:
        """Recognise the optimiser's own state, such as a count of steps, which must not last."""
        if before := self._before_update:
            changed = {key for _, key in _changed(before, values_of(self._optimizer))}
            self._left_alone |= changed - self._arguments
            self._before_update = {}

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Undo what the block does to the parameter groups and the schedulers."""
        values, positions = values_of(self._optimizer), _positions(self._schedulers)
        record = self._changes, self._at_start
        try:
            yield
        finally:
            _restore(self._optimizer, values)
            _move_back(positions)
            self._changes, self._at_start = record

    def _note(self, values: Values) -> None:
        self._changes = {
            at: [self._built.get(at), value]
            for at, value in _changed(self._built, values).items()
            if at[1] not in self._left_alone
        }

    def _lasting(self) -> Values:
        """Return the changes. A module that builds its optimiser with another value means that."""
        return {at: new for at, (old, new) in self._changes.items() if self._built.get(at) == old}


def values_of(optimizer: Optimizer | None) -> Values:
    """Return a copy of the plain values in an optimiser's parameter groups."""
    return {
        (index, key): plain
        for index, group in enumerate(optimizer.param_groups if optimizer else ())
        for key, value in group.items()
        if key not in ("params", "param_names") and (plain := _plain(value)) is not NotImplemented
    }


def holder(optimizer: Optimizer) -> Callable[[], None]:
    """Return a function that gives an optimiser its present values again."""
    values = values_of(optimizer)
    return lambda: _write(optimizer, values)


def _write(optimizer: Optimizer | None, values: Values) -> None:
    groups = optimizer.param_groups if optimizer else []
    for (index, key), value in values.items():
        if index >= len(groups):
            continue
        present = groups[index].get(key, NotImplemented)
        if _plain(present) == value:
            continue
        if isinstance(present, torch.Tensor) and isinstance(value, int | float):
            present.detach().fill_(value)
        else:
            is_tuple = isinstance(present, tuple) and isinstance(value, list)
            groups[index][key] = tuple(value) if is_tuple else deepcopy(value)


def _restore(optimizer: Optimizer | None, values: Values) -> None:
    """Write values, and delete the other plain ones."""
    if optimizer is not None:
        for index, key in values_of(optimizer).keys() - values.keys():
            del optimizer.param_groups[index][key]
        _write(optimizer, values)


def _plain(value: Any) -> Any:
    """Return a value as a number, a string, None or a list of these, or else ``NotImplemented``."""
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, list | tuple):
        items = [_plain(each) for each in value]
        return NotImplemented if any(each is NotImplemented for each in items) else items
    is_scalar = isinstance(value, torch.Tensor) and value.numel() == 1
    return value.item() if is_scalar or isinstance(value, np.generic) else NotImplemented


def _changed(before: Values, after: Values) -> Values:
    return {at: value for at, value in after.items() if at not in before or before[at] != value}


def _rows(values: Values) -> list[list[Any]]:
    return [[*at, value] for at, value in values.items()]


def _values(rows: Sequence[Sequence[Any]]) -> Values:
    return {(index, key): value for index, key, value in rows}


def _positions(schedulers: Sequence[object]) -> list[tuple[dict[str, Any], dict[str, Any]]]:
    """Pair the attributes of each scheduler, and of its parts, with a copy of them."""
    positions = []
    for own in map(vars, schedulers):
        positions.append((own, {k: copy(v) if type(v) is list else v for k, v in own.items()}))
        positions += _positions(own.get("_schedulers", ()))
    return positions


def _move_back(positions: list[tuple[dict[str, Any], dict[str, Any]]]) -> bool:
    """Restore the schedulers' attributes, and tell whether any had changed."""
    has_moved = False
    for own, before in positions:
        has_moved |= any(_plain(own.get(key)) != _plain(value) for key, value in before.items())
        own.update(before)
    return has_moved
