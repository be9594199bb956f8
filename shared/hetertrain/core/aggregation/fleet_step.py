"""The default strategy, ``auto``: a server step that follows how the fleet attends.

*Together*, the plain step is followed by a push (``momentum``).

*Apart*, each step is one vehicle's turn, of which only a part is taken (``algorithm.turn_rate``).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hetertrain import codec
from hetertrain.core import algorithm
from hetertrain.core.aggregation.momentum import AGE, Block, Together, push
from hetertrain.core.layout import Vector
from hetertrain.core.recipe import RECIPE, Recipe, ServerStep, former_constants
from hetertrain.core.strategies import State

VELOCITY, EARLY_NORM, TURNS = "velocity", "early_norm", "turns"
"""Keys of the state. Only the recipe of 0.4.0 writes the first two; the last has the number of
turns, their mean norm, and the model's early norm."""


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
    recipe: Recipe = RECIPE,
) -> State:
    """Move a model's parameters in place.

    Args:
        weights: the parameters, shape ``(size,)``.
        delta: the cut's weighted mean, of the same shape.
        state: what the step before returned, or empty; it is not written to.
        phase: how the fleet attends.
        blocks: the parameters that get momentum.
        recipe: the numbers of the step.

    Returns:
        The next state.
    """
    if isinstance(phase, Apart):
        return without_momentum(state) | _anneal(weights, delta, state, phase, recipe.server_step)
    weights += delta
    if recipe.old_push is not None:
        old: State = recipe.old_push(weights, delta, state, phase, blocks)
        return old
    state = {key: array for key, array in state.items() if key not in (VELOCITY, EARLY_NORM)}
    return state | push(weights, delta, state, phase, blocks, recipe.server_step)


def without_momentum(state: State) -> State:
    """Return the state after a plain step: a velocity is out of date by the time it could apply."""
    return {key: state[key] for key in (TURNS, AGE) if key in state}


def _anneal(weights: Vector, delta: Vector, state: State, cut: Apart, rules: ServerStep) -> State:
    norm = norm_of(delta)
    count, usual, early_norm = map(float, state.get(TURNS, (0.0, norm, 0.0)))
    count, usual = count + 1, rules.smoothing * usual + (1 - rules.smoothing) * norm
    if count <= rules.early_turns:
        early_norm = norm_of(weights)
    rate = algorithm.turn_rate(count, usual, early_norm, cut.num_nodes, rules)
    for run in codec.runs(delta.size):
        weights[run] += np.float32(rate) * delta[run]
    return {TURNS: np.array([count, usual, early_norm])}


def norm_of(vector: Vector) -> float:
    """Return a vector's L2 norm, rounded so that all machines agree."""
    return codec.Decoded(vector.size, vector).norm()


__getattr__ = former_constants(__name__, RECIPE.server_step)
