"""Lets a task's learning rate schedulers continue when its optimiser is built again.

``Task.optimizer`` runs at each synchronisation and each start, and builds new schedulers. Their
state is carried over as plain data: the attributes that stepping has changed. A scheduler that was
built differently, for example with another base rate, is stepped to the same position instead.

Beyond ``REPLAY_STEPS_MAX``, or if ``step()`` takes an argument, its present rate is scaled to the
new base rate. A job that is created again or restored begins its schedule again if the version
number has fallen to half or less.

An object with ``step`` and ``optimizer`` but no ``state_dict`` continues too, unless it holds
tensors. It may do more than schedule, so it is never stepped or wrapped. Without any scheduler, a
rate that the task has lowered in the optimiser itself is carried over, and so is any rate that the
hooks of a Lightning module have set.
"""

import json
import warnings
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import wraps
from itertools import zip_longest
from numbers import Real
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import numpy as np
import torch
from torch.optim import Optimizer

from hetertrain._task.attributes import leaves_of
from hetertrain._task.lightning.hyperparameters import KEEPS_RATES
from hetertrain_core.base.logging import get_logger
from hetertrain_core.evaluation.collapse import COLLAPSED_SHARE, collapsed_after

DEPTH_MAX, ITEMS_MAX = 3, 1024
"""The search for schedulers goes this deep, and skips larger collections, which hold data."""
REPLAY_STEPS_MAX = 200_000
"""Replaying this many steps takes seconds. A longer schedule is scaled to its new base rate."""
SPENT_SHARE = 0.01
"""A schedule has run out when its rates are below this share of their base rates."""
_SCHEDULED = ("lr", "momentum", "betas", "weight_decay")
"""Other keys of a parameter group may be the optimiser's state, which must be reset."""

_SETTINGS = {"milestones", "_schedule_phases"}
"""The settings of PyTorch's schedulers that are not plain data."""
RATES = "rates"
"""The name of ``_Rates`` among the schedulers, whose names all have a dot."""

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
        share = max(shares, default=1.0)
        own = self.changes[-1] if self.changes else {}
        is_rates = own.keys() == {"peak", "collapsed"}
        # A rate that a hook has set far below the built one has not run out unless it has fallen.
        return share < SPENT_SHARE and (not is_rates or share < own["peak"])


@dataclass(frozen=True, slots=True)
class TrainingProgress:
    """How far a node has trained in a job."""

    steps: int = 0
    run_id: str = ""
    version: int = 0
    schedulers: Mapping[str, SchedulerState] = field(default_factory=dict)
    declared: bytes = field(default=b"", repr=False)
    """A snapshot of the task's ``state_dict``; empty for the state of a new task."""

    @property
    def rate_collapsed_after(self) -> int:
        """The number of steps after which the learning rate collapsed early, or else 0."""
        state = self.schedulers.get(RATES)
        return 0 if state is None else collapsed_after(state.steps, state.changes[-1]["collapsed"])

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
        self._rates = _Rates(None)
        self._has_stale = False
        """Whether a scheduler has stayed with an optimiser that was replaced."""
        self._pending: Mapping[str, SchedulerState] | None = None
        self._warned: set[str] = set()

    @property
    def found(self) -> dict[str, object]:
        """The schedulers, by the attribute that holds each."""
        return {name: each.scheduler for name, each in self._found.items()}

    @property
    def rates(self) -> list[float]:
        """The present learning rate of each parameter group of the task's optimiser."""
        return self._rates.read()

    @property
    def has_hidden(self) -> bool:
        """Whether the optimiser has a scheduler that does not continue after a synchronisation."""
        return self._has_stale or (self._rates.has_scheduler and not self._found)

    @property
    def state(self) -> Mapping[str, SchedulerState]:
        """The schedulers' positions. A value that is set takes effect with ``resume``."""
        if self._pending is not None:
            return self._pending
        found = {name: each.state() for name, each in self._found.items()}
        return {RATES: self._rates.state(), **found}

    @state.setter
    def state(self, state: Mapping[str, SchedulerState]) -> None:
        self._pending = state

    def adopt(self, owners: Mapping[str, object], parameters: str) -> None:
        """Let the schedulers that ``owners`` hold now take the place of the earlier ones."""
        self._pending = self.state
        known = {(id(each.scheduler), id(each.optimizer)): each for each in self._found.values()}
        seen = {id(each) for each in owners.values()}
        found = dict(pair for name in owners for pair in _search(owners[name], name, seen))
        inner = {id(part) for each in found.values() for part in _parts(each)[1:]}
        scheduled = {id(each.optimizer) for each in found.values() if _is_scheduler(each)}
        self._found = {
            name: known.get((id(each), id(each.optimizer)))
            or _Schedule(each, parameters, self._found.get(name))
            for name, each in found.items()
            if id(each) not in inner
        }
        if (optimizer := owners["optimizer"]) is not self._rates.optimizer:
            self._has_stale |= (
                id(self._rates.optimizer) in scheduled and id(optimizer) not in scheduled
            )
            self._rates = _Rates(optimizer, is_manual=not self._found)

    def note_step(self) -> None:
        """Record the learning rate after a step, and drop what has turned out to be a helper."""
        if found := self._found:
            self._found = {n: each for n, each in found.items() if not _is_helper(each.scheduler)}
        self._rates.note_step()

    def restart_spent(self) -> None:
        """Let the schedules that have run out begin again with the next step."""
        state = self.state
        if spent := sorted(name for name, each in state.items() if each.is_spent):
            kept = {n: each for n, each in state.items() if n not in (*spent, RATES)}
            if spent == [RATES]:  # A rate that the task computes in each step stays collapsed.
                kept[RATES] = replace(state[RATES], first_rates=[])
            self._pending = kept
            get_logger().info("schedule_restarted", schedulers=spent)

    def resume(self) -> None:
        """Bring the schedulers to their positions before a step, and log those that have ended."""
        pending, self._pending = self._pending, None
        if pending is not None:
            for each in self._found.values():  # These come first, as two may share an optimiser.
                each.rewind()
            self._rates.resume(pending.get(RATES))
        if not self._found:
            return
        # A replay must begin at the first rates, which the other schedules may overwrite.
        for name, each in sorted(
            self._found.items(), key=lambda i: not _is_scheduler(i[1].scheduler)
        ):
            if pending is not None and name in pending:
                each.resume(pending[name])
            if each.ending and name not in self._warned:
                self._warned.add(name)
                get_logger().warning("schedule_ended", scheduler=name, reason=each.ending)


class _Rates:
    """The rates of the task's optimiser, whatever sets them, and how long they have collapsed."""

    def __init__(self, optimizer: object, *, is_manual: bool = False) -> None:
        """If it ``is_manual``, no scheduler was found, so a decay is carried over."""
        self.optimizer, self._is_manual = optimizer, is_manual
        self._keeps_any = bool(getattr(optimizer, KEEPS_RATES, False))
        self._first_rates = [_base_rate(each) for each in self._groups]
        self._steps, self._collapsed_steps, self._peak = 0, 0, 0.0
        self._num_keys, self._has_stepped = sum(map(len, self._groups)), False
        self._shared_rates: list[float] = []
        self._latest_share = 0.0

    @property
    def _groups(self) -> list[Values]:
        return getattr(self.optimizer, "param_groups", [])

    @property
    def has_scheduler(self) -> bool:
        return any("initial_lr" in each for each in self._groups)

    def read(self) -> list[float]:
        return [_rate(each.get("lr")) for each in self._groups]

    def _share(self, rates: list[float]) -> float:
        """Return the rate as a share of the base rate, which a job may lower on purpose."""
        if rates != self._shared_rates:  # Most steps leave them as they are.
            groups = zip_longest(rates, self._first_rates, fillvalue=0.0)
            share = max((rate / (first or 1.0) for rate, first in groups), default=0.0)
            self._shared_rates, self._latest_share = rates, share
        return self._latest_share

    def note_step(self) -> None:
        share, self._has_stepped = self._share(self.read()), True
        self._steps, self._peak = self._steps + 1, max(self._peak, share)
        is_low = share < COLLAPSED_SHARE * self._peak
        self._collapsed_steps = self._collapsed_steps + 1 if is_low else 0

    def state(self) -> SchedulerState:
        # A warm-up may rely on the new optimiser's rate, and so may a task that notes its base rate
        # in the groups.
        is_lower = self._share(rates := self.read()) < self._peak
        is_decay = is_lower and sum(map(len, self._groups)) == self._num_keys
        is_carried = self._is_manual and (self._keeps_any or (is_decay and not self.has_scheduler))
        groups = zip(rates, self._first_rates, strict=False)
        changes = [{"lr": rate if is_carried else first, "own": rate} for rate, first in groups]
        own = {"peak": self._peak, "collapsed": self._collapsed_steps}
        return SchedulerState(self._steps, False, 0, self._first_rates, [*changes, own])

    def resume(self, state: SchedulerState | None) -> None:
        *changes, own = state.changes if state else [Values(peak=0.0, collapsed=0)]
        self._steps = state.steps if state else 0
        self._peak, self._collapsed_steps = own["peak"], own["collapsed"]
        if not self._is_manual or (self.has_scheduler and not self._keeps_any):
            return
        # A task that builds its optimiser with another rate means that one.
        if state is None or state.first_rates != self._first_rates:
            changes = [{} for _ in self._first_rates]
        for group, first, changed in zip(self._groups, self._first_rates, changes, strict=False):
            # A rollback on the same optimiser restores even a rate that a new one would not get.
            rate = changed.get("own" if self._has_stepped else "lr", first)
            if _rate(group.get("lr")) != rate:
                group["lr"] = _like(group.get("lr"), rate)


class _Schedule:
    """One scheduler, whose ``step`` is wrapped to count calls and to outlast the schedule's end."""

    def __init__(self, scheduler: Any, parameters: str, earlier: _Schedule | None) -> None:
        """``earlier`` is the schedule that the same attribute held before."""
        self.scheduler, self.optimizer, self.ending = scheduler, scheduler.optimizer, ""
        self._first_rates: list[float] = [_base_rate(g) for g in self.optimizer.param_groups]
        self._steps, self._is_replayable = 0, _is_scheduler(scheduler)
        self._first: list[Values] = self._read()
        self._origin: int = zlib.crc32(json.dumps([parameters, self._first]).encode())
        # If the task declares it too, loading brings back the milestones of earlier parameters.
        self._settings = [
            (vars(part), {key: vars(part)[key] for key in vars(part).keys() & _SETTINGS})
            for part in _parts(scheduler)
        ]
        own = slice(len(self._first_rates), None)
        if earlier and self._first[own] == earlier._read()[own] != earlier._first[own]:
            # The task has loaded the earlier scheduler's state, so both have the same beginning.
            self._first, self._first_rates = earlier._first, earlier._first_rates
            self._origin = earlier._origin
        if _is_scheduler(scheduler):
            _watched[id(scheduler)] = self
            _wrap_step(type(scheduler))

    @property
    def _groups(self) -> list[Values]:
        """The optimiser's ``load_state_dict`` replaces them, so they are looked up each time."""
        return list(self.optimizer.param_groups[: len(self._first_rates)])

    def state(self) -> SchedulerState:
        changes = [
            {k: v for k, v in now.items() if k not in first or first[k] != v or k == "last_epoch"}
            for first, now in zip(self._first, self._read(), strict=False)
        ]
        return SchedulerState(
            self._steps, self._is_replayable, self._origin, self._first_rates, changes
        )

    def rewind(self) -> None:
        for attributes, settings in self._settings:
            attributes.update(settings)
        self._write(self._first)
        self._steps, self._is_replayable = 0, _is_scheduler(self.scheduler)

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
                self.scheduler.step()

    def step(self, own: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        before, result = self._read_groups(), None
        self._steps += 1
        self._is_replayable &= not (arguments or options)
        try:
            result = own(self.scheduler, *arguments, **options)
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


_watched: WeakValueDictionary[int, _Schedule] = WeakValueDictionary()
"""The schedules of all trainers in this process, by the id of their scheduler."""
_wrapped: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()
"""The classes whose ``step`` is wrapped, and whether each had a ``step`` of its own."""


@contextmanager
def restoring_schedulers() -> Iterator[None]:
    """Afterwards, unwrap the scheduler classes that the trainers of this block have wrapped."""
    before = set(_wrapped)
    try:
        yield
    finally:
        for kind in set(_wrapped) - before:
            if _wrapped.pop(kind):
                kind.step = kind.step.__wrapped__
            else:
                del kind.step


def _wrap_step(kind: Any) -> None:
    """Route a class's ``step`` through ``_Schedule.step``, for the instances that trainers watch.

    A wrapper on the instance would become a part of its ``state_dict`` and of its copies.
    """
    if kind in _wrapped:
        return
    own = kind.step

    @wraps(own)
    def step(scheduler: Any, /, *arguments: Any, **options: Any) -> Any:
        # A subclass that calls ``super().step()`` has already been counted.
        if type(scheduler) is kind and (schedule := _watched.get(id(scheduler))):
            return schedule.step(own, *arguments, **options)
        return own(scheduler, *arguments, **options)

    _wrapped[kind] = "step" in vars(kind)
    kind.step = step


def _base_rate(group: Values) -> float:
    return _rate(group.get("initial_lr", group.get("lr")))


def _rate(value: object) -> float:
    """Return a group's rate as a number, or 0 if the optimiser chooses its own."""
    if type(value) is float:
        return value
    return float(plain) if isinstance(plain := _plain(value), int | float) else 0.0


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
    return hasattr(type(value), "state_dict") and _may_schedule(value)


def _may_schedule(value: object) -> bool:
    if not hasattr(type(value), "step") or hasattr(type(value), "zero_grad"):
        return False
    return isinstance(getattr(value, "__dict__", {}).get("optimizer"), Optimizer)


def _is_helper(value: object) -> bool:
    """Tell whether an object without ``state_dict`` holds tensors, which its counters may need."""
    held = () if hasattr(value, "state_dict") else leaves_of(vars(value))
    return any(isinstance(each, torch.Tensor | torch.nn.Module) for each in held)


def _parts(scheduler: object) -> list[object]:
    """Return a scheduler and those that it consists of, as ``SequentialLR`` does."""
    parts = [scheduler]
    for part in filter(_is_scheduler, parts):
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
        if _may_schedule(value) and not _is_helper(value):
            seen.add(id(value))
            yield name, value
        if depth < DEPTH_MAX and not _is_scheduler(value):
            yield from _search(value, name, seen, depth + 1)
