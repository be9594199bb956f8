"""The recipes of earlier releases, by which their journals are replayed. No new step uses them.

Each is today's recipe with what has changed since put back.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import sqrt

import numpy as np

from hetertrain_core import codec
from hetertrain_core.aggregation.fleet_step import EARLY_NORM, VELOCITY, Apart, norm_of
from hetertrain_core.aggregation.momentum import (
    AGE,
    MOMENTUM,
    TRUST,
    TURNS,
    MatrixBlock,
    Together,
    accumulate,
    push_orthogonally,
    unit,
)
from hetertrain_core.aggregation.orthogonal import one_thread
from hetertrain_core.learning.layout import Vector
from hetertrain_core.learning.recipe import RECIPE, ServerStep
from hetertrain_core.learning.strategies import State
from hetertrain_core.protocol.events import UNNAMED_RECIPE, Attendance


@dataclass(frozen=True, slots=True)
class _StepOf09(ServerStep):
    """The orthogonal push fades out between ``stable_rank`` strong directions and twice as many."""

    stable_rank: float = 4.0

    def orthogonal_factor(self, rate: float, stable_rank: float) -> float:
        return self.orthogonal_gain * rate * unit(2 - stable_rank / self.stable_rank)

    @property
    def old_vector_drift(self) -> bool:
        return True


def _push_of_0_4(
    weights: Vector, delta: Vector, state: State, cut: Together, _blocks: Sequence[MatrixBlock]
) -> State:
    """Add Nesterov's momentum, damped by the model's early norm; arguments as ``momentum.push``."""
    if cut.is_first_pass or EARLY_NORM not in state:
        return {**state, EARLY_NORM: np.array([norm_of(weights)])}
    velocity, before = np.empty_like(delta), state.get(VELOCITY)
    for run in codec.runs(delta.size):
        velocity[run] = np.float32(cut.scale) * delta[run]
        if before is not None:
            velocity[run] += np.float32(1 - 0.2 * cut.share) * before[run]
    speed, limit = norm_of(velocity), 0.2 * float(state[EARLY_NORM][0])
    slowing = limit / speed if speed > limit else 1.0
    factor = np.float32(0.8 * cut.share * slowing * slowing)
    for run in codec.runs(delta.size):
        weights[run] += factor * velocity[run]
    return {**state, VELOCITY: velocity}


def _push_of_0_5(
    weights: Vector, delta: Vector, state: State, cut: Together, blocks: Sequence[MatrixBlock]
) -> State:
    """Push as ``momentum.push`` does, except that trust falls at most tenfold in a step, and
    that the orthogonal push and all vectors follow the support. The orthogonal push skips only
    large models with BatchNorm, after their start.
    """
    assert cut.steps is not None, "only the recipe of 0.4.0 has cuts without steps"
    rules = _StepOf09()
    state = {key: array for key, array in state.items() if key not in (VELOCITY, EARLY_NORM)}
    if cut.is_first_pass:
        return state
    velocity = np.float32(cut.scale) * delta
    if MOMENTUM not in state or len(state[TRUST]) != len(blocks):
        return state | {MOMENTUM: velocity, TRUST: np.ones(len(blocks))}
    fade = cut.share * unit((cut.steps - 1) / (rules.fade_steps - 1))
    age = state.get(AGE, 0.0) + np.array([cut.share, cut.share * cut.steps])
    young_steps = rules.young_steps_per_example * cut.examples
    youth = unit(max(rules.young_passes / age[0], young_steps / age[1]))
    trust, decay = state[TRUST].copy(), rules.decay * cut.share
    for index, block in enumerate(blocks):
        own, moved = block.of(velocity), block.of(weights)
        if (found := accumulate(own, block.of(state[MOMENTUM]), decay)) is None:
            continue
        growth = 1 + min(cut.share * (1 + found.cosine / rules.opposed), decay)
        trust[index] = max(unit(trust[index] * max(growth, 0.1)), rules.trust_min)
        rate = fade * trust[index]
        if len(own) == 1:
            moved += np.float32(rate * (1 - rules.decay) * found.support) * own
            continue
        early = unit(2 - age[1] / 50) if block.normalised_values >= 1 << 20 else 1.0
        strength = rate * youth * youth * found.support * early
        with one_thread():
            gain = push_orthogonally(moved, own, strength, cut.share, rules)
        moved += np.float32(rate * (1 - rules.decay) * found.drift - gain) * own
    return state | {MOMENTUM: velocity, TRUST: trust, AGE: age}


def _turn_step_of_0_6(weights: Vector, delta: Vector, state: State, cut: Apart) -> State:
    """Take a share of a turn's step, which falls until a random walk of all turns stays within half
    of the model's early norm. The state has their number, their mean norm, and that early norm.
    """
    norm, rate = norm_of(delta), 1.0
    count, usual, early_norm = map(float, state.get(TURNS, (0.0, norm, 0.0)))
    count, usual = count + 1, 0.9 * usual + (1 - 0.9) * norm
    if count <= 32:
        early_norm = norm_of(weights)
    elif usual:
        rate = min(max(0.5 * early_norm / (usual * sqrt(count)), 10 / cut.num_nodes, 0.25), 1.0)
    for run in codec.runs(delta.size):
        weights[run] += np.float32(rate) * delta[run]
    return {TURNS: np.array([count, usual, early_norm])}


_OF_0_10 = replace(RECIPE, name="0.10", old_lone_push=True, old_late_turns=True, old_fixing=True)
_OF_0_9 = replace(_OF_0_10, name="0.9+turns", server_step=_StepOf09(), old_ceiling=True)
_CONTINUED = replace(_OF_0_9, name="0.9", old_batch_norm_turns=True)
_OF_0_7 = replace(_CONTINUED, name="0.7", old_bounds=True)
_OF_0_6 = replace(_OF_0_7, name="0.6", old_turn_step=_turn_step_of_0_6)
_OF_0_5 = replace(_OF_0_6, name="0.5", old_push=_push_of_0_5)
_OF_0_4 = replace(
    _OF_0_6.vary(weighing={"norm_rises_at_once": False}), name="0.4", old_push=_push_of_0_4
)
RECIPES = {
    recipe.name: recipe
    for recipe in (_OF_0_4, _OF_0_5, _OF_0_6, _OF_0_7, _CONTINUED, _OF_0_9, _OF_0_10, RECIPE)
}
"""All recipes that a release's journal can name."""


def recipe_of_unnamed(attendance: Attendance | None) -> str:
    """Name the recipe of a step from before journals named them; only 0.4.0 omitted the steps."""
    return _OF_0_4.name if attendance is not None and attendance.steps is None else UNNAMED_RECIPE
