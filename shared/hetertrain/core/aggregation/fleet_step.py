"""The default strategy, ``auto``: a server step that follows how the fleet attends.

*Together*, the plain step is followed by a push (``momentum``).

*Apart*, each step is one vehicle's turn, and mostly noise. The rate falls so that a random walk of
all turns stays within the model's early norm::

    x ← x + η Δ                         η = min(1, max(REACH R / (L √k), PASS_TURNS / n, RATE_MIN))

``k`` counts turns, ``L`` is the running mean of ‖Δ‖, and ``n`` the nodes heard lately.

Journals name this strategy and not its constants: other numbers need a mark in the record of a cut,
or a replay would give other models.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt

import numpy as np

from hetertrain import codec
from hetertrain.core.aggregation.momentum import AGE, Block, Together, push
from hetertrain.core.layout import Vector
from hetertrain.core.strategies import State

REACH, RATE_MIN = 0.5, 0.25
PASS_TURNS = 10
"""A pass over the fleet counts as so many whole turns at least: a small fleet has few turns a day,
and needs them all to learn."""
EARLY_TURNS = 32
"""So many turns count in full, and give the model its early norm."""
SMOOTHING = 0.9
VELOCITY, EARLY_NORM, TURNS = "velocity", "early_norm", "turns"
"""Keys of the state; only 0.4.0 wrote the first two, and the last has k, L and R."""


@dataclass(frozen=True, slots=True)
class Apart:
    """A cut of turns."""

    num_nodes: int
    """Those heard within ``max_lag`` versions, this cut's included."""


Phase = Together | Apart | None
"""None: the plain step, as with nodes that send work twice, whose overshoot momentum multiplies."""


def fleet_step(
    weights: Vector,
    delta: Vector,
    state: State,
    phase: Together | Apart,
    blocks: Sequence[Block] = (),
) -> State:
    """Move a model's parameters in place.

    Args:
        weights: the parameters, shape ``(size,)``.
        delta: the cut's weighted mean, of the same shape.
        state: what the step before returned, or empty; it is not written to.
        phase: how the fleet attends.
        blocks: the parameters that get momentum.

    Returns:
        The next state.
    """
    if isinstance(phase, Apart):
        return without_momentum(state) | _anneal(weights, delta, state, phase)
    weights += delta
    if phase.steps is None:
        return state | _push_of_0_4(weights, delta, state, phase)
    state = {key: array for key, array in state.items() if key not in (VELOCITY, EARLY_NORM)}
    return state | push(weights, delta, state, phase, blocks)


def without_momentum(state: State) -> State:
    """Return the state after a plain step: a velocity is out of date by the time it could apply."""
    return {key: state[key] for key in (TURNS, AGE) if key in state}


def _push_of_0_4(weights: Vector, delta: Vector, state: State, cut: Together) -> State:
    """Repeat a cut in a journal of 0.4.0: Nesterov's momentum, damped by the model's early norm."""
    if cut.is_first_pass or EARLY_NORM not in state:
        return {EARLY_NORM: np.array([_norm(weights)])}
    velocity, before = np.empty_like(delta), state.get(VELOCITY)
    for run in codec.runs(delta.size):
        velocity[run] = np.float32(cut.scale) * delta[run]
        if before is not None:
            velocity[run] += np.float32(1 - 0.2 * cut.share) * before[run]
    speed, limit = _norm(velocity), 0.2 * float(state[EARLY_NORM][0])
    slowing = limit / speed if speed > limit else 1.0
    factor = np.float32(0.8 * cut.share * slowing * slowing)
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
