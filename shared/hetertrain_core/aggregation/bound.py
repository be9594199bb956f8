"""How far any work may move the model, whichever way it takes.

One update counts with at most the clipping threshold of ``Statistics``, and the sum or the chain of
several updates with at most that many thresholds. Work that exceeds this is shortened and not
refused, because a sum also holds the work of healthy nodes.

Work passes the bound by its base version's statistics when it is admitted. Late work passes it
again at the cut, by the newest statistics: the early updates of a job are large enough to ruin the
trained model. That step sees only merged sums, so its result is the same on every route.
"""

from enum import StrEnum
from math import inf

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.aggregation.fleet_step import norm_of
from hetertrain_core.learning.layout import Vector
from hetertrain_core.learning.policy import Statistics, SyncPolicy
from hetertrain_core.learning.recipe import RECIPE, Recipe

NORM_SLACK = 1.001
"""Clipped updates can exceed the bound by this factor, because their norms are rounded."""
TRAINED_SHARE = 1 / 128
"""A run's first update may move a trained model by this share of its norm."""
_VARIANCE_MIN = np.finfo(np.float32).tiny


class Start(StrEnum):
    """How much a run's first model has to lose."""

    RANDOM = "random"
    PARTLY_TRAINED = "partly_trained"
    """It has trained weights beside a new head or an adapter, or nothing is known of it."""
    TRAINED = "trained"


def shortening(norm: float, updates: float, usual: Statistics, recipe: Recipe = RECIPE) -> float:
    """Return the factor, from 0 to 1, that brings a sum or a chain within the bound.

    Args:
        norm: its L2 norm.
        updates: the sum of its updates' weights before clipping, or a chain's number of updates.
        usual: the statistics whose threshold applies.
        recipe: has the threshold's factor.
    """
    factor = usual.clip(norm / updates, recipe)
    return factor if factor * NORM_SLACK < 1 else 1.0


def first_statistics(
    vector: Vector,
    policy: SyncPolicy,
    earlier: Statistics | None = None,
    start: Start = Start.RANDOM,
) -> Statistics:
    """Return the statistics of a run's first version, which no update has shown yet.

    Their threshold is the model's own norm, or 1 if that is more. A faulty node thus cannot throw
    the model far away by being the first. A model of zeros has no scale, and gets no threshold.

    Args:
        vector: that version, shape ``(size,)``.
        policy: that of the job. A baseline keeps its definition, and gets no threshold either.
        earlier: the newest statistics of the run that is rolled back, which apply if they are less.
        start: a model that is not random gets ``TRAINED_SHARE`` of that threshold.
    """
    norm = norm_of(vector)
    if not (0 < norm < inf and policy.awaits_merge):
        return Statistics()
    share = 1.0 if start is Start.RANDOM else TRAINED_SHARE
    median = share * max(norm, 1.0) / RECIPE.weighing.norm_limit_medians
    return Statistics(norm_median=min(median, (earlier and earlier.norm_median) or inf))


def keep_variances(
    vector: Vector,
    before: Vector,
    variances: NDArray[np.intp] | None,
    recipe: Recipe = RECIPE,
    *,
    is_late: bool = False,
) -> None:
    """Keep the running variances of a new version above zero, in place.

    Nodes that lower a variance without knowing of each other take it below zero together. At zero,
    BatchNorm would multiply its channel by hundreds. One such value shows that the step overshoots,
    and others may have ended just above zero. Each then keeps at least half of its value, and more
    the further below zero it would be: such a step was made for a variance that is long gone.

    Args:
        vector: the version after the server step, shape ``(size,)``.
        before: the version before it.
        variances: the indices of the running variances, if the layout is known.
        recipe: that of the step.
        is_late: whether the step has work on older versions. That can end just above zero by
            chance, so each variance then keeps an eighth of its value in any case.
    """
    if variances is None:
        return
    after, held = vector[variances], np.maximum(before[variances], _VARIANCE_MIN)
    if (after > 0).all():
        if is_late and not recipe.old_bounds:
            vector[variances] = np.maximum(after, held / 8)
        return
    fit = held / np.maximum(held - after, held)
    least = np.maximum(held * (1 - fit * fit / 2), _VARIANCE_MIN)
    vector[variances] = np.maximum(after, 0.0 if recipe.old_bounds else least)
