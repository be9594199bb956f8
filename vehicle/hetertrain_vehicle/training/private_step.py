"""A vehicle's local training in a private job."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import numpy as np

from hetertrain.core.layout import Integers, ParameterLayout, Vector
from hetertrain.errors import TrainError


class Trainable(Protocol):
    """What a private step needs of a ``Trainer``."""

    layout: ParameterLayout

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
    before_step: Callable[[], None] = lambda: None,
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
    """
    failure: Exception | None = None
    try:
        trainer.load(base, integers)
        trainer.use_sgd(learning_rate)
        for _ in range(steps):
            before_step()
            try:
                (step or trainer.step)()
            except TrainError as error:
                failure = failure or error
        delta = trainer.vector()[0] - base
    except Exception as error:  # the user's code may raise anything
        return np.zeros_like(base), failure or error
    if failure is not None:
        return np.zeros_like(base), failure
    delta[trainer.layout.untrained()] = 0
    return delta, None
