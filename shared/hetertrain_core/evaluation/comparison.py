"""By how much one model beats another on the same held-out data, and whether that is enough for a
release. These are pure functions of evaluation results.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import fsum, isnan
from statistics import median_low
from typing import Literal

from hetertrain_core.evaluation.evaluation import (
    DOMINANCE_NODES_MIN,
    Headline,
    PooledComparison,
    Result,
    bounded_weights,
    compare_pooled,
    perfect_value,
    scores_by_node,
)
from hetertrain_core.evaluation.influence import num_trimmed

EXAMPLES_TOLERANCE = 0.1
"""A node's data has changed between two evaluations if their examples differ by this share."""
ERROR_FLOOR = 0.1
"""A node's error counts as at least this share of the median: near zero, noise is a large gain."""
Method = Literal["lowest", "median", "trimmed_mean", "pooled", "pooled_with_failures"]


@dataclass(frozen=True, slots=True)
class Gain:
    """How much better one model is than another."""

    share: float
    """The share by which the error is smaller, from -1 to 1. The error of a score, such as
    accuracy, is its distance from the perfect value."""
    nodes: int
    """How many nodes evaluated both models on the same data."""
    is_of_one_node: bool = False
    """The share is a single node's: the only one, or the less favourable of two. It is false for
    the cloud's own data."""
    method: Method | None = None
    """How the nodes' results were combined; None for the cloud's own data, and in older records."""
    perfect: float | None = None
    """The value from which errors are measured; None in older records."""
    num_ranked: int = 0
    """How many nodes can rank the two models by their own values; 0 if they were not counted."""
    num_worse: int | None = None
    """On how many of those the model is worse, by however little, or has failed."""

    def reaches(self, margin: float) -> bool:
        """Tell whether the gain is at least ``margin``, a share. A tie never is."""
        return self.share > 0 and self.share >= margin - 1e-12


def has_same_data(one: Result, other: Result) -> bool:
    """Tell whether a node's two results of one round can be of the same data.

    A vehicle may be switched off between two evaluations, and record more trips before the second.
    """
    most = max(one.examples, other.examples)
    return abs(one.examples - other.examples) <= EXAMPLES_TOLERANCE * most


def gain_over(
    headline: Headline, candidate: Mapping[str, Result], released: Mapping[str, Result]
) -> Gain | None:
    """Return how much better a candidate is than a released model.

    Each node's gain is the relative decrease of its own error, so the size of a node's values gives
    it no weight. Of three or more nodes, the highest and the lowest gain are left out, and the rest
    are averaged by examples. One faulty node therefore cannot move the result outside the range of
    the sound ones. Of two nodes the lower gain counts. Where only the candidate lacks a finite
    value, the gain is -1, and where only the released model's is NaN or infinite, it is 1.

    A pooled F1, IoU, mAP, AUC or R² has one gain for all nodes: see ``compare_pooled``.

    Args:
        headline: the metric to compare.
        candidate: the new model's results, by node.
        released: the released model's results from the same round, by node.

    Returns:
        The gain, or None if too few nodes have comparable results, or none of them has events.
    """
    paired = {
        node
        for node in candidate.keys() & released.keys()
        # A stored result without a request is of the node's own copy of a version.
        if None not in (candidate[node].request, released[node].request)
        and not released[node].failure
        and (candidate[node].failure or has_same_data(candidate[node], released[node]))
    }
    ours, theirs = ({node: side[node] for node in paired} for side in (candidate, released))
    new, old = scores_by_node(headline, ours), scores_by_node(headline, theirs)
    pooled = compare_pooled(headline, ours, theirs)
    repaired = {node for node in new if theirs[node].is_non_finite(headline.name)}
    num_nodes = len(old) + len(repaired) if pooled is None else pooled.nodes
    num_with_data = sum(bool(each.examples) or not each.is_held_out for each in candidate.values())
    least = 2 if len(candidate) >= DOMINANCE_NODES_MIN else 1
    if num_nodes < max(least, num_with_data / 2):
        return None
    if pooled is None:
        gains = (_gains(headline, new, old) if old else {}) | dict.fromkeys(repaired, 1.0)
        gain = _combined_gain(gains, released, _perfect(headline, old or new))
    elif isnan(pooled.gain):
        return None
    else:
        gain = _pooled_gain(headline, pooled, new, old)
    is_on_nodes = any(each.request for each in ours.values())
    return gain if is_on_nodes else Gain(gain.share, gain.nodes, perfect=gain.perfect)


def _combined_gain(
    gains: Mapping[str, float], released: Mapping[str, Result], perfect: float
) -> Gain:
    num, num_worse = len(gains), sum(each < 0 for each in gains.values())
    gain = Gain(min(gains.values()), num, perfect=perfect, num_ranked=num, num_worse=num_worse)
    if num < DOMINANCE_NODES_MIN:
        return replace(gain, is_of_one_node=True, method="lowest")
    trimmed = num_trimmed(num)
    kept = sorted(gains, key=lambda node: (gains[node], node))[trimmed:-trimmed]
    weights = bounded_weights({node: max(released[node].examples, 1) for node in kept})
    share = fsum(weights[node] * gains[node] for node in kept) / sum(weights.values())
    # Two bounded weights are equal, so four nodes also give their median.
    return replace(gain, share=share, method="median" if len(kept) <= 2 else "trimmed_mean")


def _pooled_gain(
    headline: Headline, pooled: PooledComparison, new: Mapping[str, float], old: Mapping[str, float]
) -> Gain:
    # Without events, a node has no score, or an F1 of 0 however many false alarms it gets.
    scored = [node for node in new.keys() & old.keys() if new[node] or old[node]]
    num_ranked = len(scored) + pooled.lost + pooled.repaired
    return Gain(
        pooled.gain,
        pooled.nodes,
        is_of_one_node=pooled.nodes == 1,
        method="pooled" if pooled.paired == pooled.nodes else "pooled_with_failures",
        perfect=float(headline.direction == "max"),
        num_ranked=num_ranked,
        num_worse=sum(new[n] < old[n] for n in scored) + pooled.lost if num_ranked else None,
    )


def gain_between(headline: Headline, new: float, old: float) -> Gain:
    """Return how much better one value of a metric is than another. It compares no nodes."""
    ours, theirs = {"": headline.score(new)}, {"": headline.score(old)}
    return Gain(_gains(headline, ours, theirs)[""], 0, perfect=_perfect(headline, theirs))


def _perfect(headline: Headline, scores: Mapping[str, float]) -> float:
    if headline.direction == "min":
        return 0.0
    return perfect_value(headline.name, median_low(scores.values()), is_maximised=True)


def _gains(
    headline: Headline, new: Mapping[str, float], old: Mapping[str, float]
) -> dict[str, float]:
    """Return the gain, from -1 to 1, of each node in ``old``. Higher scores are better."""
    perfect = _perfect(headline, old)
    # Halved, because the difference of the largest floats overflows.
    errors = {node: abs(score / 2 - perfect / 2) for node, score in old.items()}
    floor = ERROR_FLOOR * median_low(errors.values())
    gains = dict.fromkeys(old, -1.0)
    for node in old.keys() & new.keys():
        change = new[node] / 2 - old[node] / 2
        size = max(errors[node], floor, abs(change))
        gains[node] = change / size if size else 0.0
    return gains
