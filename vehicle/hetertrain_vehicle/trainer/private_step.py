"""A vehicle's local training in a private job."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import numpy as np
import torch

from hetertrain._task import COMPILED
from hetertrain._task.readings import read
from hetertrain_core.base.errors import TrainError
from hetertrain_core.learning.layout import Integers, ParameterLayout, Vector

RESERVE_SHARE, RESERVE_STEPS = 0.1, 2
"""No step begins unless this share of a turn's time, and so many of its longest steps, are left."""


class Trainable(Protocol):
    """What a private step needs of a ``Trainer``."""

    layout: ParameterLayout
    model: torch.nn.Module

    def load(self, vector: Vector, integers: Integers) -> None:
        """Continue from another model."""

    def use_sgd(self, learning_rate: float) -> None:
        """Train with plain SGD."""

    def step(self) -> float:
        """Make one step and return its loss."""

    def vector(self) -> tuple[Vector, Integers]:
        """Copy the local model."""


def private_delta(
    trainer: Trainable,
    base: Vector,
    integers: Integers,
    *,
    steps: int,
    learning_rate: float,
    step_bound: float | None = None,
    before_step: Callable[[], None] = lambda: None,
    has_time: Callable[[], bool] = lambda: True,
    step: Callable[[], float] | None = None,
) -> tuple[Vector, Exception | None]:
    """Train from ``base``; return the unclipped delta, of shape ``(size,)``, and what failed.

    Plain SGD replaces the task's optimiser: a fresh Adam moves every weight equally far, so that
    clipping leaves little of the gradient. The delta of buffers and frozen parameters is zero.
    After a failure all of it is, since whether a report is sent must not depend on the data; log
    the failure locally only.
    A loss that is not finite ends no turn early: the cloud could choose weights that overflow on a
    certain record, and time the report. ``step`` replaces the trainer's, to skip bad batches. The
    whole delta is clipped afterwards, so a skipped batch does not change the sensitivity.

    Each step is shortened to the Euclidean norm ``step_bound``, if there is one. ``has_time`` is
    called after each step, and ends the turn early, with the delta so far, if it returns False.
    """
    failure: Exception | None = None
    try:
        trainer.load(base, integers)
        trainer.use_sgd(learning_rate)
        groups = [] if step_bound is None else _groups(trainer)
        for _ in range(steps):
            before_step()
            try:
                with _bounded(groups, step_bound or math.inf):
                    (step or trainer.step)()
            except TrainError as error:
                failure = failure or error
            if not has_time():
                break
        delta = trainer.vector()[0] - base
    except Exception as error:  # the user's code may raise anything
        return np.zeros_like(base), failure or error
    if failure is not None:
        return np.zeros_like(base), failure
    delta[trainer.layout.untrained()] = 0
    return delta, None


class TurnClock:
    """Decides whether another step fits into a turn. Times are seconds of a monotonic clock."""

    def __init__(self, now: float, due_at: float | None) -> None:
        """``due_at`` is when the delta is needed; None: at no particular time."""
        self._ends_at = None if due_at is None else due_at - RESERVE_SHARE * (due_at - now)
        self._last_at, self._longest, self.num_steps = now, 0.0, 0

    def stepped(self, now: float, rest_seconds: float = 0.0) -> bool:
        """Count a step that has just ended; tell whether another fits, after a rest."""
        self._longest, self._last_at = max(self._longest, now - self._last_at), now + rest_seconds
        self.num_steps += 1
        needed = rest_seconds + RESERVE_STEPS * self._longest
        return self._ends_at is None or now + needed <= self._ends_at


def _groups(trainer: Trainable) -> list[list[torch.Tensor]]:
    """Return the personal and the shared weights, so that neither uses up the other's bound."""
    shared = {place.name for place in trainer.layout.places if place.role.travels}
    groups: list[list[torch.Tensor]] = [[], []]
    for name, weight in trainer.model.named_parameters():
        if weight.requires_grad:
            groups[name.replace(COMPILED, "") in shared].append(weight)
    return groups


@contextmanager
def _bounded(groups: Sequence[Sequence[torch.Tensor]], bound: float) -> Iterator[None]:
    """Shorten the block's change of each group of weights to the norm ``bound``. Clipping the
    gradients instead would miss a task's closures and its own optimisers.
    """
    copies = [[(each, each.detach().clone()) for each in group] for group in groups]
    yield
    with torch.no_grad():
        for pairs in copies:
            # The norm could overflow in half precision.
            distances = [torch.dist(new.float(), old.float()) for new, old in pairs]
            norm = math.hypot(*read(distances)[0])
            for new, old in pairs if norm > bound else ():
                new.sub_(old).mul_(bound / norm).add_(old)
