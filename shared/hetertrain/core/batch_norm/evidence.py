"""What nodes' batches say about one layer: whether nodes differ, and the fleet's statistics.

Each function takes the samples in their order of arrival. No single node decides a result.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median, median_low

import numpy as np

from hetertrain.core.batch_norm.reports import EPSILON, Batches, Values, mean_ratio
from hetertrain.core.recipe import BatchNorm

NEIGHBOURS = 3
NODES_MIN = 3
"""Of two nodes that differ, either could be faulty."""
VARIANCE_MAX = 1e30


@dataclass(frozen=True, slots=True)
class Sample:
    """One report on one layer."""

    node: str
    batches: Batches
    threshold: float
    """From this ratio on, it counts as unlike the others."""


def unlike_ratio(samples: Sequence[Sample], rules: BatchNorm) -> float:
    """Return the variance between nodes over that within one, as a median of the unlike samples.

    The result is 0 if they are too few, or come from one node.
    """
    ratios = ((s, _ratio(samples, i)) for i, s in enumerate(samples) if s.threshold < np.inf)
    unlike = [(sample.node, ratio) for sample, ratio in ratios if ratio > sample.threshold]
    counts = Counter(node for node, _ in unlike).values()
    total = sum(min(each, rules.unlike_reports // 2) for each in counts)
    return median(ratio for _, ratio in unlike) if total >= rules.unlike_reports else 0.0


def _ratio(samples: Sequence[Sample], index: int) -> float:
    """Compare a sample with the nodes that are nearest in time, whose weights were most alike."""
    own, nearest = samples[index].batches, dict[str, Batches]()
    for place in sorted(range(len(samples)), key=lambda each: abs(each - index)):
        nearest.setdefault(samples[place].node, samples[place].batches)
    # Chance explains the mean of the two noises. As much again is a margin for small batches.
    ratios = [
        mean_ratio((own.mean - other.mean) ** 2, own.variance + other.variance)
        - (own.noise + other.noise)
        for other in list(nearest.values())[1 : 1 + NEIGHBOURS]
    ]
    return median_low(ratios) if len(nearest) >= NODES_MIN else 0.0


def fleet_statistics(samples: Sequence[Sample], rules: BatchNorm) -> tuple[Values, Values]:
    """Return the mean and the variance that a batch of all nodes' data would have.

    Running statistics would not do. They follow the last few nodes, and lack the variance between
    nodes, so an input that is constant in each vehicle would be divided by almost zero.
    """
    newest = {each.node: each.batches for each in samples}.values()
    means, variances = np.stack([(each.mean, each.variance) for each in newest], axis=1)
    spreads = variances + (means - np.median(means, axis=0)) ** 2
    ranked = np.sort(spreads, axis=0)
    is_usual = spreads <= rules.outlier_factor * ranked[-max(2, len(ranked) // 4) :][0]
    mean = np.mean(means, axis=0, where=is_usual)
    variance = np.mean(variances + (means - mean) ** 2, axis=0, where=is_usual)
    # A channel that is constant in most nodes may still vary in a few, or in another season.
    is_constant = variance < EPSILON * (0.01 + EPSILON * mean**2)
    second_widest = ranked[-2:][0]
    variance[is_constant] = np.maximum(1 + mean**2, second_widest)[is_constant]
    return mean, np.minimum(variance, VARIANCE_MAX)
