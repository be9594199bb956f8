"""The default strategy, ``auto``: a server step that follows how the fleet attends.

*Together*, it is Nesterov's momentum whose clock is the share of the fleet that was heard, so many
small cuts act like a few large ones::

    v ← (1 - FADE f) v + Δ Z / W        f: the cut's share of the fleet's mass W; Z: its divisor
    x ← x + Δ + PUSH b f v              b = min(1, (BRAKE R / ‖v‖)²), R: the model's early norm

*Apart*, each step is one vehicle's turn, and mostly noise. The rate falls so that a random walk of
all turns stays within the model's early norm::

    x ← x + η Δ                         η = min(1, max(REACH R / (L √k), PASS_TURNS / n, RATE_MIN))

``k`` counts turns, ``L`` is the running mean of ‖Δ‖, and ``n`` the nodes heard lately.

Journals name this strategy and not its constants: other numbers need another name, or a replay
would give other models.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt

import numpy as np

from hetertrain import codec
from hetertrain.core.layout import Vector
from hetertrain.core.strategies import State

FADE, PUSH = 0.2, 0.8
BRAKE = 0.2
"""A velocity beyond this share of the model's norm means that the learning rate is high already."""
REACH, RATE_MIN = 0.5, 0.25
PASS_TURNS = 10
"""A pass over the fleet counts as so many whole turns at least: a small fleet has few turns a day,
and needs them all to learn."""
EARLY_TURNS = 32
"""So many turns count in full, and give the model its early norm."""
SMOOTHING = 0.9
VELOCITY, EARLY_NORM, TURNS = "velocity", "early_norm", "turns"
"""Keys of the state; the last has k, L and R."""


@dataclass(frozen=True, slots=True)
class Together:
    """A cut of a fleet that trains continuously."""

    share: float
    """f: the cut's mass over the fleet's."""
    scale: float
    """Z / W: turns the cut's delta into its part of the fleet's mean."""
    is_first_pass: bool
    """Many of the nodes are heard for the first time."""
    steps: int | None = None
    """As in ``Attendance``."""


@dataclass(frozen=True, slots=True)
class Apart:
    """A cut of turns."""

    num_nodes: int
    """Those heard within ``max_lag`` versions, this cut's included."""


Phase = Together | Apart | None
"""None: the plain step, as with nodes that send work twice, whose overshoot momentum multiplies."""


def fleet_step(weights: Vector, delta: Vector, state: State, phase: Together | Apart) -> State:
    """Move a model's parameters in place.

    Args:
        weights: the parameters, shape ``(size,)``.
        delta: the cut's weighted mean, of the same shape.
        state: what the step before returned, or empty; it is not written to.
        phase: how the fleet attends.

    Returns:
        The next state.
    """
    if isinstance(phase, Together):
        return state | _push(weights, delta, state, phase)
    return _anneal(weights, delta, state, phase)


def without_momentum(state: State) -> State:
    """Return the state after a plain step: a velocity is out of date by the time it could apply."""
    return {TURNS: state[TURNS]} if TURNS in state else {}


def _push(weights: Vector, delta: Vector, state: State, cut: Together) -> State:
    weights += delta
    if cut.is_first_pass or EARLY_NORM not in state:
        return {EARLY_NORM: np.array([_norm(weights)])}
    velocity, before = np.empty_like(delta), state.get(VELOCITY)
    for run in codec.runs(delta.size):
        velocity[run] = np.float32(cut.scale) * delta[run]
        if before is not None:
            velocity[run] += np.float32(1 - FADE * cut.share) * before[run]
    speed, limit = _norm(velocity), BRAKE * float(state[EARLY_NORM][0])
    slowing = limit / speed if speed > limit else 1.0
    # A node's optimiser remembers about ten steps. With fewer in an update, momentum on top of it
    # filters what is already filtered, and the model oscillates.
    fade = 1.0 if cut.steps is None else min(1.0, (cut.steps - 1) / 9)
    factor = np.float32(PUSH * cut.share * slowing * slowing * fade)
    for run in codec.runs(delta.size):
        weights[run] += factor * velocity[run]
    return {VELOCITY: velocity}


def _anneal(weights: Vector, delta: Vector, state: State, cut: Apart) -> State:
    norm = _norm(delta)
    count, usual, early_norm = map(float, state.get(TURNS, (0.0, norm, 0.0)))
    count, usual = count + 1, SMOOTHING * usual + (1 - SMOOTHING) * norm
    rate = 1.0
    if count <= EARLY_TURNS:
        early_norm = _norm(weights)
    elif usual:
        wanted = REACH * early_norm / (usual * sqrt(count))
        rate = min(max(wanted, PASS_TURNS / cut.num_nodes, RATE_MIN), 1.0)
    for run in codec.runs(delta.size):
        weights[run] += np.float32(rate) * delta[run]
    return {TURNS: np.array([count, usual, early_norm])}


def _norm(vector: Vector) -> float:
    """The codec's norm is rounded, so that all machines agree."""
    return codec.Decoded(vector.size, vector).norm()
