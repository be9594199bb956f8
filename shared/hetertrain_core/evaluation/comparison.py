"""Compares two models by their held-out results, on the nodes that have evaluated both. Pure.

``compare_results`` turns the results into pairs of errors for ``difference``. Three questions rest
on it: which model is the better one (``is_better``), by how much (``gain_over``), and whether one
is worse beyond chance (``Difference.is_worse``).
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import fsum, isnan, nan, sqrt
from statistics import fmean, median_low
from typing import Literal

from hetertrain_core.evaluation.difference import (
    BROKEN_FACTOR,
    CONTRAST_MAX,
    NOISE_ERRORS,
    Difference,
    Pair,
    contrast_of,
    difference_of,
    ratio_of,
)
from hetertrain_core.evaluation.evaluation import (
    DOMINANCE_NODES_MIN,
    Headline,
    Result,
    counted_results,
    perfect_value,
    statistics_by_node,
    summarise,
)
from hetertrain_core.evaluation.influence import (
    SCORES,
    BoundedPool,
    bounded_weights,
    capped,
    num_trimmed,
)
from hetertrain_core.evaluation.pooling import COUNTED, Kind, Statistic

Results = Mapping[str, Result]
Method = Literal["lowest", "median", "trimmed_mean", "pooled", "pooled_with_failures"]
EXAMPLES_TOLERANCE = 0.1
"""A node's data has changed between two evaluations if their examples differ by this share."""
ERROR_FLOOR = 0.25
"""A node's errors count as at least this share of the median: near zero, noise is a large gain."""
NODE_NOISE, CLOUD_NOISE = 0.15, 0.05
"""The least standard deviation of a contrast. A vehicle's examples are from only a few drives."""
EVENT_SHARE = 0.1
"""The share of examples that is taken to decide an F1 or the like, if no statistic tells it."""
_GRADED = re.compile(
    r"r_?2|r²|r_?squared|explained|corr|pearson|spearman|ssim|cos|iou|jaccard|dice"
)
_OF_EVENTS = re.compile(r"f_?1|recall|precision|au[cpr]|(?<![a-z])m?a[pr](?![a-z])")
_RATE = re.compile(r"rate|err|f[pn]r|[wc]er|miss")


@dataclass(frozen=True, slots=True)
class ErrorScale:
    """How a metric's values become errors, of which less is better."""

    headline: Headline
    perfect: float
    is_counted: bool
    """The error is a share of examples that are wrong, so its noise follows from their number."""

    @classmethod
    def of(cls, headline: Headline, values: Sequence[tuple[float, int]]) -> ErrorScale:
        """Tell the scale from some values, each with its number of examples."""
        name = headline.name.lower()
        if headline.direction == "min":
            are_counts = all(0 <= v <= 1 and abs(v * n - round(v * n)) < 1e-3 for v, n in values)
            return cls(headline, 0.0, are_counts and bool(_RATE.search(name)))
        usual = median_low(value for value, _ in values)
        perfect = perfect_value(headline.name, usual, is_maximised=True)
        return cls(headline, perfect, bool(perfect) and not _GRADED.search(name))

    def error(self, value: float) -> float:
        """Return by how much a value is worse than the perfect one."""
        return self.headline.score(self.perfect - value)

    def pair(self, new: float, old: float, trials: float, least: float = 0.0) -> Pair:
        """Return the errors of two values, with the noise of so many ``trials``, or of none.

        The noise is at least the share ``least`` of the errors.
        """
        pair, unit, noise = Pair(self.error(new), self.error(old)), self.perfect or 1.0, 0.0
        size = pair.size if pair.new or pair.old else 0.0
        if trials and self.is_counted:
            # Two models share many of their mistakes; if they shared none, this factor would be 2.
            noise = unit * sqrt(1.1 * max(trials * size / unit, 1.0)) / trials
        elif trials:
            noise = size / sqrt(trials)
        return pair._replace(noise=max(noise, least * size))


@dataclass(frozen=True, slots=True)
class Comparison:
    """Two models' errors on the same nodes."""

    scale: ErrorScale
    pairs: Mapping[str, Pair]
    """The errors of each node that has a value of both models."""
    pooled: Pair | None
    """The errors of a pooled F1, IoU, mAP, AUC or R², which then stand for all ``nodes``. They are
    NaN if there are no events."""
    nodes: Sequence[str]
    """The nodes that have both models' values, or the statistics for ``pooled``."""
    lost: Sequence[str]
    """Further nodes, on which only the new model has failed."""
    repaired: Sequence[str]
    """Further nodes, on which only the old model's outputs are not finite."""

    @property
    def has_events(self) -> bool:
        """Whether the data can rank the models. Without events, a silent detector looks perfect."""
        return self.pooled is None or not isnan(self.pooled.new)

    def _floored(self) -> dict[str, Pair]:
        """Return the pairs, with both errors raised alike where they are next to zero."""
        floor = ERROR_FLOOR * median_low([abs(each.old) for each in self.pairs.values()] or [0.0])
        lifts = {n: max(0.0, floor - max(abs(p.new), abs(p.old))) for n, p in self.pairs.items()}
        return {n: Pair(p.new + lifts[n], p.old + lifts[n], p.noise) for n, p in self.pairs.items()}

    def contrasts(self) -> dict[str, float]:
        """Return each node's contrast. A model never gains by failing on difficult data."""
        pairs = dict.fromkeys(self.nodes, self.pooled) if self.pooled else self._floored()
        own = {node: contrast_of(each.new, each.old) for node, each in pairs.items()}
        failed = dict.fromkeys(self.lost, CONTRAST_MAX)
        return own | failed | dict.fromkeys(self.repaired, -CONTRAST_MAX)

    def difference(self) -> Difference:
        """Return the difference of the errors, beside the two values of the metric itself."""
        pairs = [self.pooled] * self.has_events if self.pooled else [*self._floored().values()]
        found = difference_of(pairs)
        # A few drives differ more than the number of their examples suggests. Of two nodes, the
        # interval reaches just to each.
        radius = max(found.radius, (NOISE_ERRORS if len(pairs) > 2 else 1) * found.scatter)
        found = replace(found, radius=radius, vehicles=len(self.nodes), failing=len(self.lost))
        if found.new is None or found.old is None:
            return found
        value, perfect = self.scale.headline.score, self.scale.perfect
        return replace(found, new=perfect - value(found.new), old=perfect - value(found.old))


def compare_results(headline: Headline, new: Results, old: Results) -> Comparison:
    """Pair two models' results, by node. A crash says nothing about the old model."""
    name, both = headline.name, {n for n in new.keys() & old.keys() if not old[n].failure}
    sides = [counted_results(side[node] for node in sorted(both)) for side in (new, old)]
    ours, theirs = ({r.node: v for r in s if (v := r.value(name)) is not None} for s in sides)
    parts = [statistics_by_node(name, side) for side in sides]
    examples = {node: old[node].examples * old[node].is_held_out for node in both}
    known = [(value, examples[node]) for node, value in (theirs or ours).items()]
    scale = ErrorScale.of(headline, known or [(1.0, 0)])
    trials = {node: _trials(name, examples[node], parts[1].get(node)) for node in both}
    pairs = {n: scale.pair(ours[n], theirs[n], trials[n], NODE_NOISE) for n in theirs if n in ours}
    nodes, pool = _pool(parts[0], parts[1], pairs, len(both))
    pooled = None
    if pool is not None:
        scale = replace(scale, perfect=float(headline.direction == "max"))
        total = sum(trials[node] for node in nodes)
        value, before = pool.values()
        pooled = scale.pair(value, before, total, NODE_NOISE / sqrt(len(nodes)))
        ours, theirs = ours | dict.fromkeys(parts[0], nan), theirs | dict.fromkeys(parts[1], nan)
    repaired = [n for n in ours if n not in theirs and old[n].is_non_finite(name)]
    return Comparison(scale, pairs, pooled, nodes, [n for n in theirs if n not in ours], repaired)


def _pool(
    new: Mapping[str, Statistic], old: Mapping[str, Statistic], pairs: Mapping[str, Pair], num: int
) -> tuple[list[str], BoundedPool | None]:
    """Return the compared nodes, of ``num`` in all, and the pool of their scores.

    There is no pool if the metric is no such score, if most nodes give plain numbers, or if there
    are only one or two nodes and each has events.
    """
    nodes = [node for node in old if node in new and new[node].form == old[node].form]
    if not nodes or old[nodes[0]].kind not in SCORES or len(pairs.keys() - nodes) >= len(nodes):
        return [*pairs], None
    pool = BoundedPool([new[node] for node in nodes], [old[node] for node in nodes])
    is_few = num < DOMINANCE_NODES_MIN and pool.has_only_witnesses and pairs.keys() >= set(nodes)
    return ([*pairs], None) if is_few else (nodes, pool)


def _trials(name: str, examples: int, part: Statistic | None) -> float:
    """Return how many examples decide a node's score. Of rare events, only these do."""
    if part and part.kind in COUNTED:
        # The error of an F1 is its mistakes over these, in which each hit counts twice.
        return min(part.count, float(part.numbers.sum() + part.numbers[::2].sum()))
    if part and part.kind in (Kind.AUC, Kind.LABEL_AUC):
        return min(min(each.argument, each.count - each.argument) for each in part.labels or [part])
    return examples * (EVENT_SHARE if not part and _OF_EVENTS.search(name.lower()) else 1.0)


def compare_figures(
    headline: Headline, new: float, old: float, examples: int, nodes: int = 0
) -> Comparison:
    """Pair two figures of the same data, which has so many ``examples`` on so many ``nodes``.

    The cloud's own data is on 0 nodes.
    """
    scale = ErrorScale.of(headline, [(new, examples), (old, examples)])
    least = NODE_NOISE / sqrt(nodes) if nodes else CLOUD_NOISE
    pair = scale.pair(new, old, _trials(headline.name, examples, None), least)
    return Comparison(scale, {"": pair}, None, [""], [], [])


def sound_nodes(headline: Headline, new: Results, old: Results) -> set[str]:
    """Return the nodes that have both results, without a few on which both models are far off.

    On a broken sensor's data, it is chance which of two sound models has the greater error.
    """
    found = compare_results(headline, new, old)
    errors = {node: min(abs(each.new), abs(each.old)) for node, each in found.pairs.items()}
    ranked, most = sorted(errors, key=lambda n: (-errors[n], n)), 1 + num_trimmed(len(errors))
    others = [errors[node] for node in ranked[min(most, len(ranked) - 1) :]]
    # A few mistakes are many times none.
    least = 0.05 * (found.scale.perfect or 1.0) * found.scale.is_counted
    limit = BROKEN_FACTOR * max(median_low(others or [0.0]), least)
    return (new.keys() & old.keys()) - {node for node in ranked[:most] if errors[node] > limit > 0}


def is_better(
    headline: Headline, challenger: Results, incumbent: Results, *, is_untrained: bool = False
) -> bool:
    """Tell whether a newer model replaces the best one so far, by their results on common nodes.

    A tie goes to the challenger. Without a common node or without events, nothing is known, so an
    incumbent that has a value stays. If it ``is_untrained``, it loses then too, and also if the
    challenger is better on half of the nodes, by however little.
    """
    found = compare_results(headline, challenger, incumbent)
    if not (found.has_events and (contrasts := found.contrasts())):
        ours, theirs = (summarise(s.values(), headline.name) for s in (challenger, incumbent))
        if headline.name not in ours.figures:
            return is_untrained and not (found.has_events or found.lost)
        is_unproven = is_untrained or found.repaired or headline.name not in theirs.figures
        return bool(is_unproven) and not found.lost
    if found.pooled:
        return (_trimmed(contrasts, incumbent), len(found.lost)) <= (0, len(found.repaired))
    if is_untrained and 2 * sum(each < 0 for each in contrasts.values()) >= len(contrasts):
        return True
    weights = bounded_weights({node: max(incumbent[node].examples, 1) for node in contrasts})
    balance = fsum(capped([weights[node] * each for node, each in contrasts.items()]))
    return (balance, len(found.lost)) <= (0, len(found.repaired))


def _trimmed(contrasts: Mapping[str, float], results: Results) -> float:
    """Return the mean contrast by examples, without the extreme nodes. Of two, the higher counts.

    One faulty node therefore cannot move the result outside the range of the sound ones.
    """
    ranked, num = sorted(contrasts, key=lambda n: (contrasts[n], n)), num_trimmed(len(contrasts))
    kept = ranked[num:-num] or ranked[-1:]
    weights = bounded_weights({node: max(results[node].examples, 1) for node in kept})
    return fmean([contrasts[node] for node in kept], [weights[node] for node in kept])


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
    """Tell whether a node's two results can be of the same data.

    A vehicle may be switched off between two evaluations, and record more trips before the second.
    """
    most = max(one.examples, other.examples)
    return abs(one.examples - other.examples) <= EXAMPLES_TOLERANCE * most


def gain_over(headline: Headline, candidate: Results, released: Results) -> Gain | None:
    """Return how much better a candidate is than a released model, by their results on each node.

    Returns:
        The gain, or None if too few nodes have comparable results, or none of them has events.
    """
    ours = {
        node: each
        for node, each in candidate.items()
        # A stored result without a request is of the node's own copy of a version.
        if node in released and None not in (each.request, released[node].request)
        if each.failure or has_same_data(each, released[node])
    }
    found = compare_results(headline, ours, released)
    num = len(contrasts := found.contrasts())
    num_with_data = sum(bool(each.examples) or not each.is_held_out for each in candidate.values())
    least = 2 if len(candidate) >= DOMINANCE_NODES_MIN else 1
    if num < max(least, num_with_data / 2) or not found.has_events:
        return None
    share = max(-1.0, 1 - ratio_of(_trimmed(contrasts, released)))
    gain = Gain(share, num, perfect=found.scale.perfect)
    if not any(each.request for each in ours.values()):
        return gain
    # Without events, a node has no score, or an F1 of 0 however many false alarms it gets.
    ranked = [p for p in found.pairs.values() if not (found.pooled and p.new == p.old == 1)]
    num_ranked = len(ranked) + num - len(found.nodes)
    num_worse = sum(each.new > each.old for each in ranked) + len(found.lost)
    # Two bounded weights are equal, so four nodes also give their median.
    method: Method = "lowest" if num <= 2 else "median" if num <= 4 else "trimmed_mean"
    if found.pooled:
        method = "pooled" if num == len(found.nodes) else "pooled_with_failures"
    is_one = num == 1 or method == "lowest"
    return Gain(
        share, num, is_one, method, gain.perfect, num_ranked, num_worse if num_ranked else None
    )
