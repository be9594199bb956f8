"""The default strategy, ``auto``: a server step that follows how the fleet attends.

The plain step is followed by a push (``momentum``), whose clock is a pass over a fleet that is
*together*, and a version of one that is *apart*.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

from hetertrain_core import codec
from hetertrain_core.aggregation.momentum import (
    AGE,
    MOMENTUM,
    TURN_MOMENTUM,
    TURNS,
    MatrixBlock,
    Together,
    cosine,
    push,
    push_turns,
)
from hetertrain_core.learning.layout import Vector
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.learning.strategies import State

VELOCITY, EARLY_NORM = "velocity", "early_norm"
"""Keys of the state that only the recipe of 0.4.0 writes."""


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
    blocks: Sequence[MatrixBlock] = (),
    recipe: Recipe = RECIPE,
) -> State:
    """Move a model's parameters in place.

    Args:
        weights: the parameters, shape ``(size,)``.
        delta: the cut's weighted mean, of the same shape. The next state may take its memory.
        state: what the step before returned, or empty; it is not written to.
        phase: how the fleet attends.
        blocks: the parameters that get momentum.
        recipe: the numbers of the step.

    Returns:
        The next state.
    """
    if isinstance(phase, Apart) and recipe.old_turn_step is not None:
        annealed: State = recipe.old_turn_step(weights, delta, state, phase)
        return without_momentum(state) | annealed
    weights += delta
    if isinstance(phase, Apart):
        if recipe.old_batch_norm_turns and any(block.normalised_values for block in blocks):
            return without_momentum(state)
        pushed = push_turns(weights, delta, state, blocks, recipe.server_step)
        return without_momentum(state) | pushed
    if recipe.old_push is not None:
        old: State = recipe.old_push(weights, delta, state, phase, blocks)
        return old
    outdated = VELOCITY, EARLY_NORM, TURN_MOMENTUM
    state = {key: array for key, array in state.items() if key not in outdated}
    return state | push(weights, delta, state, phase, blocks, recipe.server_step)


def agreement(delta: Vector, state: State, phase: Together | Apart) -> float:
    """Return the cosine of a cut's ``delta`` and the velocity in ``state``; 0 if there is none."""
    velocity = state.get(TURN_MOMENTUM if isinstance(phase, Apart) else MOMENTUM)
    return 0.0 if velocity is None else cosine(delta, velocity)


def without_momentum(state: State) -> State:
    """Return the state after a plain step: a velocity is out of date by the time it could apply."""
    return {key: state[key] for key in (TURNS, AGE) if key in state}


def norm_of(vector: NDArray[Any]) -> float:
    """Return a vector's L2 norm, rounded so that all machines agree."""
    return codec.Decoded(vector.size, vector).norm()
