"""Lets a task's learning rate schedulers continue when its optimiser is built again.

``Task.optimizer`` runs at each synchronisation and each start, and builds new schedulers. Their
state is carried over as plain data: the attributes that stepping has changed. A scheduler that was
built differently, for example with another base rate, is stepped to the same position instead.

Beyond ``REPLAY_STEPS_MAX``, or if ``step()`` takes an argument, its present rate is scaled to the
new base rate. A job that is created again or restored begins its schedule again if the version
number has fallen to half or less.
"""

from __future__ import annotations

import json
import warnings
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from numbers import Real
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from hetertrain.logging import get_logger

DEPTH_MAX, ITEMS_MAX = 3, 1024
"""The search for schedulers goes this deep, and skips larger collections, which hold data."""
REPLAY_STEPS_MAX = 200_000
"""Replaying this many steps takes seconds. A longer schedule is scaled to its new base rate."""
SPENT_SHARE = 0.01
"""A schedule has run out when its rates are below this share of their base rates."""
_SCHEDULED = ("lr", "momentum", "betas", "weight_decay")
"""Other keys of a parameter group may be the optimiser's state, which must be reset."""

Values = dict[str, Any]


@dataclass(frozen=True, slots=True)
class SchedulerState:
    """The position of one scheduler, as plain data."""

    steps: int
    is_replayable: bool
    """Whether all calls of ``step`` were without an argument, such as a metric."""
    origin: int
    """A checksum of the scheduler as it was built, and of the job's parameters."""
    first_rates: list[float]
    changes: list[Values]
    """The changed values of each parameter group, and then of the scheduler and its parts."""

    @property
    def is_spent(self) -> bool:
        """Whether the schedule has lowered the rate of each parameter group to almost nothing."""
        groups = zip(self.first_rates, self.changes, strict=False)
        shares = [(changed.get("lr", first) or 0) / first for first, changed in groups if first]
        return max(shares, default=1.0) < SPENT_SHARE


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a node has trained in a job."""

    steps: int = 0
    run_id: str = ""
    version: int = 0
    schedulers: Mapping[str, SchedulerState] = field(default_factory=dict)

    def applies_to(self, run_id: str, version: int) -> bool:
        """Tell whether a version continues this training, as a rollback or a restore does. New code
        does not, nor does a job that was created again, whose versions count from 0.
        """
        if not self.run_id or run_id in ("", self.run_id):
            return True
        has_same_code = run_id.partition("-")[2] == self.run_id.partition("-")[2]
        return has_same_code and 2 * version > self.version


class Schedules:
    """The schedulers of one trainer, by the attribute that holds each."""

    def __init__(self) -> None:
        self._found: dict[str, _Schedule] = {}
        self._pending: Mapping[str, SchedulerState] | None = None
        self._warned: set[str] = set()

    def __len__(self) -> int:
        return len(self._found)

    @property
    def state(self) -> Mapping[str, SchedulerState]:
        """The schedulers' positions. A value that is set takes effect with ``resume``."""
        if self._pending is not None:
            return self._pending
        return {name: each.state() for name, each in self._found.items()}

    @state.setter
    def state(self, state: Mapping[str, SchedulerState]) -> None:
        self._pending = state

    def adopt(self, owners: Mapping[str, object], parameters: str) -> None:
        """Let the schedulers that ``owners`` hold now take the place of the earlier ones."""
        self._pending = self.state
        known = {id(each.scheduler): each for each in self._found.values()}
        seen = {id(each) for each in owners.values()}
        found = dict(pair for name in owners for pair in _search(owners[name], name, seen))
        inner = {id(part) for each in found.values() for part in _parts(each)[1:]}
        self._found = {
            name: known.get(id(each)) or _Schedule(each, parameters)
            for name, each in found.items()
            if id(each) not in inner
        }

    def restart_spent(self) -> None:
        """Let the schedules that have run out begin again with the next step."""
        state = self.state
        if spent := sorted(name for name, each in state.items() if each.is_spent):
            self._pending = {name: each for name, each in state.items() if name not in spent}
            get_logger().info("schedule_restarted", schedulers=spent)

    def resume(self) -> None:
        """Bring the schedulers to their positions before a step, and log those that have ended."""
        pending, self._pending = self._pending, None
        if pending is not None:
            for each in self._found.values():  # These come first, as two may share an optimiser.
                each.rewind()
        for name, each in self._found.items():
            if pending is not None and name in pending:
                each.resume(pending[name])
            if each.ending and name not in self._warned:
                self._warned.add(name)
                get_logger().warning("schedule_ended", scheduler=name, reason=each.ending)


class _Schedule:
    """One scheduler, whose ``step`` is wrapped to count calls and to outlast the schedule's end."""

    def __init__(self, scheduler: Any, parameters: str) -> None:
        self.scheduler, self.ending = scheduler, ""
        self._groups: list[Values] = list(scheduler.optimizer.param_groups)
        self._steps, self._is_replayable = 0, True
        self._first = self._read()
        self._first_rates = [float(g.get("initial_lr", g["lr"]) or 0) for g in self._groups]
        self._origin = zlib.crc32(json.dumps([parameters, self._first]).encode())
        self._own_step, scheduler.step = scheduler.step, self._step

    def state(self) -> SchedulerState:
        changes = [
            {key: value for key, value in now.items() if key not in first or first[key] != value}
            for first, now in zip(self._first, self._read(), strict=False)
        ]
        return SchedulerState(
            self._steps, self._is_replayable, self._origin, self._first_rates, changes
        )

    def rewind(self) -> None:
        self._write(self._first)
        self._steps, self._is_replayable = 0, True

    def resume(self, state: SchedulerState) -> None:
        fits = (len(state.first_rates), len(state.changes)) == (len(self._groups), len(self._first))
        can_replay = state.is_replayable and state.steps <= REPLAY_STEPS_MAX
        if fits and (state.origin == self._origin or not can_replay):
            changes = [dict(each) for each in state.changes]
            for group, old, new in zip(changes, state.first_rates, self._first_rates, strict=False):
                if old and group.get("lr"):
                    group["lr"] *= new / old
            self._write(changes)
        elif state.is_replayable:
            self._replay(state)
        self._steps, self._is_replayable = state.steps, state.is_replayable

    def _replay(self, state: SchedulerState) -> None:
        steps = state.steps
        for own in state.changes[len(state.first_rates) :][:1]:
            if "last_epoch" in own:  # The task may have advanced the new scheduler itself.
                steps = int(own["last_epoch"] - getattr(self.scheduler, "last_epoch", 0))
        with warnings.catch_warnings(action="ignore"):  # PyTorch expects optimiser steps between.
            for _ in range(min(steps, state.steps, REPLAY_STEPS_MAX)):
                self._step()

    def _step(self, *arguments: Any, **options: Any) -> Any:
        before, result = self._read_groups(), None
        self._steps += 1
        self._is_replayable &= not (arguments or options)
        try:
            result = self._own_step(*arguments, **options)
        except (ValueError, LookupError, ArithmeticError, StopIteration) as error:
            if self._steps == 1:  # A schedule that never worked has a fault, not an end.
                raise
            self.ending = f"the last rate stays, after {error!r}"
            self._write(before)
        rates = [_plain(group["lr"]) or 0 for group in self._groups]
        if not all(isinstance(rate, int | float) and rate >= 0 for rate in rates):
            self.ending = "the last rate stays, because the next one is negative or not real"
            self._write(before)
        elif not any(rates) and any(group["lr"] for group in before):
            self.ending = "the rate has reached 0, at which this node learns nothing"
        return result

    def _read_groups(self) -> list[Values]:
        return [{key: _plain(g[key]) for key in _SCHEDULED if key in g} for g in self._groups]

    def _read(self) -> list[Values]:
        return [
            {key: plain for key, value in each.items() if _is_plain(plain := _plain(value))}
            for each in (*self._read_groups(), *map(vars, _parts(self.scheduler)))
        ]

    def _write(self, values: list[Values]) -> None:
        targets = (*self._groups, *map(vars, _parts(self.scheduler)))
        for target, own in zip(targets, values, strict=False):
            for key, value in own.items():
                if key not in target or _plain(target[key]) != value:
                    target[key] = _like(target.get(key), value)


def _plain(value: Any) -> Any:
    """Convert scalars of PyTorch and NumPy to Python's, and copy short sequences as lists."""
    if isinstance(value, list | tuple) and len(value) <= ITEMS_MAX:
        return [_plain(each) for each in value]
    is_scalar = isinstance(value, torch.Tensor) and value.numel() == 1
    return value.item() if is_scalar or isinstance(value, np.generic) else value


def _is_plain(value: object) -> bool:
    if isinstance(value, list):
        return len(value) <= ITEMS_MAX and all(map(_is_plain, value))
    return value is None or isinstance(value, int | float | str)


def _like(present: Any, value: Any) -> Any:
    """Return a plain value in the type of the one that it replaces."""
    if isinstance(present, torch.Tensor) and isinstance(value, Real):
        present.detach().fill_(float(value))
        return present
    return tuple(value) if isinstance(present, tuple) and value else _plain(value)


def _is_scheduler(value: object) -> bool:
    """Recognise a scheduler by its shape, since those of timm have another base class."""
    kind = type(value)
    if not (hasattr(kind, "step") and hasattr(kind, "state_dict")) or hasattr(kind, "zero_grad"):
        return False
    return isinstance(getattr(value, "__dict__", {}).get("optimizer"), Optimizer)


def _parts(scheduler: object) -> list[object]:
    """Return a scheduler and those that it consists of, as ``SequentialLR`` does."""
    parts = [scheduler]
    for part in parts:
        for value in vars(part).values():
            for each in value[:ITEMS_MAX] if isinstance(value, list | tuple) else (value,):
                if _is_scheduler(each) and each not in parts:
                    parts.append(each)
    return parts


def _search(owner: object, path: str, seen: set[int], depth: int = 1) -> Iterator[tuple[str, Any]]:
    """Yield the schedulers among an object's attributes or items, each once and with its path."""
    members = owner if isinstance(owner, dict | list | tuple) else getattr(owner, "__dict__", {})
    if len(members) > ITEMS_MAX or isinstance(owner, type | ModuleType):
        return
    items = members.items() if isinstance(members, dict) else enumerate(members)
    for index, (key, value) in enumerate(items):
        if isinstance(value, int | float | str | torch.Tensor) or id(value) in seen:
            continue
        name = f"{path}.{key if isinstance(key, str) else index}"
        if _is_scheduler(value):
            seen.add(id(value))
            yield name, value
        elif depth < DEPTH_MAX:
            yield from _search(value, name, seen, depth + 1)
