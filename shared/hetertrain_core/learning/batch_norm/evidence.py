"""What nodes' batches say about one layer: whether nodes differ, and the fleet's statistics.

Two nodes can show that the fleet differs, but only a majority sets or judges its statistics.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median, median_low
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.learning.batch_norm.reports import EPSILON, LayerInputs, Values, mean_ratio
from hetertrain_core.learning.recipe import BatchNorm

NEIGHBOURS = 3
NODES_MIN = 3
"""Of two nodes that differ, either could be faulty."""
VARIANCE_MAX = 1e30
QUIET = 10 * EPSILON
"""A channel with a lower variance hardly varies."""
FEW_NODES = 12
"""So few nodes show the variance between them poorly, so its part of the outliers' limit is
doubled. The addition falls with the square of their number."""
WIDE_FACTOR = 100.0
"""Fixed statistics do not fit if their variance is this many times the fleet's."""
NARROW_FACTOR = 1000.0
"""Nor do they if the fleet's squares around their mean are this many times their variance."""
SPARSE_SHARE = 0.2
"""A channel has rare events if it varies in some nodes' batches, but not in this share of them."""


@dataclass(frozen=True, slots=True)
class LayerSample:
    """One report on one layer."""

    node: str
    batches: LayerInputs
    threshold: float
    """From this ratio on, it counts as unlike the others."""


def unlike_ratio(samples: Sequence[LayerSample], rules: BatchNorm) -> float:
    """Return the variance between nodes over that within one, as a median of the unlike samples.

    The ``samples`` are in their order of arrival. The result is 0 if the unlike ones are too few,
    or come from one node.
    """
    ratios = ((s, _ratio(samples, i)) for i, s in enumerate(samples) if s.threshold < np.inf)
    unlike = [(sample.node, ratio) for sample, ratio in ratios if ratio > sample.threshold]
    counts = Counter(node for node, _ in unlike).values()
    total = sum(min(each, rules.unlike_reports // 2) for each in counts)
    return median(ratio for _, ratio in unlike) if total >= rules.unlike_reports else 0.0


def _ratio(samples: Sequence[LayerSample], index: int) -> float:
    """Compare a sample with the nodes that are nearest in time, whose weights were most alike."""
    own, nearest = samples[index].batches, dict[str, LayerInputs]()
    for place in sorted(range(len(samples)), key=lambda each: abs(each - index)):
        nearest.setdefault(samples[place].node, samples[place].batches)
    # Chance explains the mean of the two noises. As much again is a margin for small batches.
    ratios = [
        mean_ratio((own.mean - other.mean) ** 2, own.variance + other.variance)
        - (own.noise + other.noise)
        for other in list(nearest.values())[1 : 1 + NEIGHBOURS]
    ]
    return median_low(ratios) if len(nearest) >= NODES_MIN else 0.0


def fleet_statistics(nodes: Sequence[LayerInputs], rules: BatchNorm) -> tuple[Values, Values]:
    """Return the mean and the variance that a batch of the usual nodes' data would have.

    Running statistics would not do. They follow the last few nodes, and lack the variance between
    nodes, so an input that is constant in each vehicle would be divided by almost zero.

    Args:
        nodes: one report of each node.
        rules: say which nodes are outliers.
    """
    pool = _Pool.of(nodes, rules)
    # A channel that is constant in most nodes may still vary in a few, or in another season. Its
    # variance matters only to those few, so they may raise it.
    is_constant = pool.variance < EPSILON * (0.01 + EPSILON * pool.mean**2)
    is_quiet = (pool.variance < QUIET) & ((pool.is_outlier & (pool.variances > QUIET)).sum(0) > 1)
    num_outliers, ranked = pool.is_outlier.sum(0), np.where(pool.is_outlier, pool.squares, np.inf)
    middle = np.take_along_axis(np.sort(ranked, axis=0), (num_outliers[None] - 1) // 2, 0)[0]
    floor = np.maximum(1 + pool.mean**2, np.where(num_outliers > 1, middle, 0))
    variance = np.where(is_constant | is_quiet, floor, pool.variance)
    return pool.mean, np.minimum(variance, VARIANCE_MAX)


def misfit(nodes: Sequence[LayerInputs], fixed: LayerInputs, rules: BatchNorm) -> str:
    """Say how a layer's ``fixed`` statistics miss the usual nodes' data; empty: they do not.

    Args:
        nodes: one report of each node.
        fixed: what the model normalises by.
        rules: say which nodes are outliers.
    """
    pool = _Pool.of(nodes, rules)
    is_raw = 2 * sum(each.is_raw for each in nodes) > len(nodes)
    # Rare events leave many batches constant, and chance decides what the others measure.
    varies, is_usual = pool.variances > QUIET, ~pool.is_outlier
    is_sparse = (varies & is_usual).any(0) & ((~varies & is_usual).mean(0) >= SPARSE_SHARE)
    mean, variance = np.where(is_sparse, (fixed.mean, fixed.variance), (pool.mean, pool.variance))
    found = LayerInputs(mean, variance, is_raw=is_raw)
    if (channel := misfitting_channel(found, fixed)) is None:
        return ""
    held, seen = (
        f"{each.mean[channel]:.3g} ± {each.variance[channel] ** 0.5:.3g}" for each in (fixed, found)
    )
    return f"channel {channel} is normalised as {held}, but most vehicles measure {seen}"


def misfitting_channel(found: LayerInputs, fixed: LayerInputs) -> int | None:
    """Return a channel in which ``fixed`` statistics are far from those ``found``, if any.

    Each raw input counts by itself. After trained weights, three quarters of the channels must be
    off, because a faulty input disturbs them all, whereas training lets some grow or fade.
    """
    squares = found.variance + (found.mean - fixed.mean) ** 2
    excess = squares / (fixed.variance + EPSILON) / NARROW_FACTOR
    # A channel that hardly varies, or hardly did at the decision, has a wide variance on purpose.
    is_centred = squares < WIDE_FACTOR * found.variance
    was_constant = np.isclose(fixed.variance, 1 + fixed.mean**2) & is_centred
    is_meant = (found.variance <= QUIET) | was_constant
    wide = np.where(is_meant, 0, fixed.variance / (found.variance + EPSILON))
    excess = np.maximum(excess, wide / WIDE_FACTOR)
    channel = int(np.argsort(excess)[-1 if found.is_raw else (excess.size - 1) // 4])
    return channel if excess[channel] > 1 else None


class _Pool(NamedTuple):
    """The usual nodes' statistics by channel, and arrays of the shape ``(nodes, channels)``."""

    mean: Values
    variance: Values
    variances: Values
    squares: Values
    """Each node's mean square around the median node's mean."""
    is_outlier: NDArray[np.bool_]

    @classmethod
    def of(cls, nodes: Sequence[LayerInputs], rules: BatchNorm) -> _Pool:
        means, variances = np.stack([(each.mean, each.variance) for each in nodes], axis=1)
        between = (means - np.median(means, axis=0)) ** 2
        # The limit comes from medians alone, which no minority can move beyond the others' values.
        margin = (FEW_NODES / len(nodes)) ** 2 * np.median(between, axis=0)
        squares = variances + between
        is_usual = squares <= rules.outlier_factor * (np.median(squares, axis=0) + margin)
        mean = np.mean(means, axis=0, where=is_usual)
        variance = np.mean(variances + (means - mean) ** 2, axis=0, where=is_usual)
        return cls(mean, variance, variances, squares, ~is_usual)
