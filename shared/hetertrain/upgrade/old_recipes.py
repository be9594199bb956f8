"""The recipes of earlier releases, by which their journals are replayed. No new step uses them.

Each is today's recipe with what has changed since put back.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from hetertrain import codec
from hetertrain.core.aggregation.fleet_step import EARLY_NORM, VELOCITY, norm_of
from hetertrain.core.aggregation.momentum import Together
from hetertrain.core.events import UNNAMED_RECIPE, Attendance
from hetertrain.core.layout import Vector
from hetertrain.core.recipe import RECIPE
from hetertrain.core.strategies import State


def _push_of_0_4(weights: Vector, delta: Vector, state: State, cut: Together) -> State:
    """Add Nesterov's momentum, damped by the model's early norm; arguments as ``momentum.push``."""
    if cut.is_first_pass or EARLY_NORM not in state:
        return {EARLY_NORM: np.array([norm_of(weights)])}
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
    return {VELOCITY: velocity}


_OF_0_4 = replace(
    RECIPE.vary(weighing={"norm_rises_at_once": False}), name="0.4", old_push=_push_of_0_4
)
RECIPES = {recipe.name: recipe for recipe in (_OF_0_4, RECIPE)}
"""All recipes that a release's journal can name."""


def recipe_of_unnamed(attendance: Attendance | None) -> str:
    """Name the recipe of a step from before journals named them; only 0.4.0 omitted the steps."""
    return _OF_0_4.name if attendance is not None and attendance.steps is None else UNNAMED_RECIPE
