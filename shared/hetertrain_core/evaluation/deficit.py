"""Whether a model is clearly worse than another on held-out data, and not by chance. Pure.

``comparison`` says by how much a model wins. A refusal needs more: few nodes, few examples, a
broken sensor or a search through many groups all make an equally good model lose now and then.

The measure is the *contrast* of two errors, which is their difference over their mean. A model is
clearly worse if the nodes' trimmed mean exceeds a tolerance by several standard errors.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import isnan, sqrt
from statistics import NormalDist, fmean, median, median_low

from hetertrain_core.evaluation.comparison import ERROR_FLOOR
from hetertrain_core.evaluation.evaluation import (
    Headline,
    Result,
    compare_pooled,
    perfect_value,
    scores_by_node,
    statistics_by_node,
)
from hetertrain_core.evaluation.influence import num_trimmed
from hetertrain_core.evaluation.pooling import COUNTED, Kind

TOLERANCE, GROUP_TOLERANCE = 1.1, 1.25
"""This multiple of the old error is never clearly worse. Retraining commonly moves some error from
one group to another."""
CHANCE = 0.005
"""How often chance alone may carry a model at the tolerance beyond it, in all comparisons."""
NODE_NOISE, CLOUD_NOISE = 0.15, 0.05
"""The least standard deviation of a contrast. A vehicle's examples are from only a few drives."""
BROKEN_FACTOR = 5.0
"""A node may have a broken sensor if both models have this many times a sound node's error."""
BLOCK_MISTAKES = 30
"""Nodes are merged until both models together make this many mistakes on them."""
EVENT_SHARE = 0.1
"""The share of examples that is taken to decide an F1 or the like, if no statistic tells it."""
CONTRAST_MAX = 2.0
_SIGMA_PER_DEVIATION, _MEDIAN_NOISE = 1.4826, 1.25
_GRADED = re.compile(
    r"r_?2|r²|r_?squared|explained|corr|pearson|spearman|ssim|cos|iou|jaccard|dice"
)
_OF_EVENTS = re.compile(r"f_?1|recall|precision|au[cpr]|(?<![a-z])m?a[pr](?![a-z])")
_RATE = re.compile(r"rate|err|f[pn]r|[wc]er|miss")


@dataclass(frozen=True, slots=True)
class Deficit:
    """How a new model compares with an old one."""

    new: float | None
    old: float
    """The metric on the median node, or pooled; None: the new model mostly has no finite value."""
    contrast: float
    """Positive if the new model is worse: about 0.1 for 10 % more error, and 2/3 for twice."""
    noise: float
    """The contrast's standard error."""
    nodes: int = 0
    """How many nodes it rests on; 0: it compares two figures."""

    def is_clear(self, factor: float, comparisons: int = 1) -> bool:
        """Tell whether the error is beyond doubt over ``factor`` times the old one, although this
        is one of so many ``comparisons``.
        """
        return self.contrast > _contrast(factor, 1.0) + errors_needed(comparisons) * self.noise


@dataclass(frozen=True, slots=True)
class Deficits:
    """How a new model compares with an old one in a fleet, and in its groups."""

    fleet: Deficit
    groups: Mapping[str, Deficit] = field(default_factory=dict)

    def is_worse(self, tolerance: float = TOLERANCE) -> bool:
        """Tell whether the new model is clearly worse in the fleet."""
        return self.fleet.is_clear(tolerance)

    def worse_groups(self, tolerance: float = TOLERANCE) -> dict[str, Deficit]:
        """Return the groups in which it is clearly worse, the worst first."""
        factor, num = max(GROUP_TOLERANCE, tolerance), len(self.groups)
        ranked = sorted(self.groups.items(), key=lambda pair: (-pair[1].contrast, pair[0]))
        return {label: each for label, each in ranked if each.is_clear(factor, num)}


def deficits_of(
    headline: Headline,
    new: Mapping[str, Result],
    old: Mapping[str, Result],
    groups: Mapping[str, set[str]],
) -> Deficits | None:
    """Compare two models' results by node, also in ``groups`` of nodes; None: that is impossible.

    A single node is no group, because it may have a broken sensor.
    """

    def among(nodes: set[str]) -> Deficit | None:
        return _deficit_of(headline, {n: new[n] for n in nodes}, {n: old[n] for n in nodes})

    sound = _without_broken(headline, new, old)
    if (fleet := among(sound)) is None:
        return None
    parts = {label: among(nodes & sound) for label, nodes in groups.items() if not nodes >= sound}
    return Deficits(fleet, {n: each for n, each in parts.items() if each and each.nodes > 1})


def errors_needed(comparisons: int) -> float:
    """Return how many standard errors are beyond chance in one of so many comparisons."""
    return -NormalDist().inv_cdf(CHANCE / comparisons)


def deficit_between(
    headline: Headline, new: float, old: float, *, examples: int, nodes: int
) -> Deficit:
    """Compare two figures, each of so many examples on so many nodes; 0 nodes: in the cloud."""
    scale = ErrorScale.of(headline, [(new, examples), (old, examples)])
    contrast, variance = scale.unit(new, old, examples * _deciding_share(headline.name))
    least = NODE_NOISE * _MEDIAN_NOISE / sqrt(nodes) if nodes else CLOUD_NOISE
    return Deficit(new, old, contrast, max(sqrt(variance), least))


def _without_broken(
    headline: Headline, new: Mapping[str, Result], old: Mapping[str, Result]
) -> set[str]:
    """Return the nodes that have both results, without a few on which both models are far off.

    On a broken sensor's data, it is chance which of two sound models has the greater error.
    """
    both = {node for node in new.keys() & old.keys() if not old[node].failure}
    ours, theirs = (_values(headline, side, both) for side in (new, old))
    both -= {node for node in both - theirs.keys() if old[node].is_non_finite(headline.name)}
    if not (valued := ours.keys() & theirs.keys()):
        return both
    scale = ErrorScale.of(headline, [(theirs[node], old[node].examples) for node in valued])
    errors = {node: min(scale.error(ours[node]), scale.error(theirs[node])) for node in valued}
    ranked, most = sorted(errors, key=lambda n: (-errors[n], n)), 1 + num_trimmed(len(errors))
    others = [errors[node] for node in ranked[min(most, len(ranked) - 1) :]]
    # A few mistakes are many times none.
    sound = max(median_low(others), 0.05 * (scale.perfect or 1.0) * scale.is_counted)
    return both - {node for node in ranked[:most] if errors[node] > BROKEN_FACTOR * sound > 0}


def _deficit_of(
    headline: Headline, new: Mapping[str, Result], old: Mapping[str, Result]
) -> Deficit | None:
    """Compare two models' results on the same nodes; None: they have no values to compare.

    A node on which only the new model fails counts as much against it as any node can.
    """
    ours, theirs = (_values(headline, side, set(new)) for side in (new, old))
    if not theirs:
        return None
    scale = ErrorScale.of(headline, [(theirs[node], old[node].examples) for node in theirs])
    # A score may well be NaN without events, if its statistic is there.
    failed = [n for n in theirs.keys() - ours.keys() if _has_failed(headline, new[n])]
    nodes = sorted(ours.keys() & theirs.keys())
    values = [median(side[n] for n in nodes or side) if side else None for side in (ours, theirs)]
    if scale.is_counted:
        nodes = sorted({*nodes, *(n for n in new if new[n].statistic(headline.name))})
        units, values = _blocks(scale, nodes, new, old, values)
    else:
        floor = ERROR_FLOOR * median_low(map(scale.error, theirs.values()))
        units = [scale.unit(ours[n], theirs[n], _examples(old[n]), floor) for n in nodes]
    num = len(nodes) + len(failed)
    units += [(CONTRAST_MAX, 0.0)] * round(len(failed) * (len(units) or 1) / (len(nodes) or 1))
    if not units or values[1] is None:
        return None
    contrast, noise = _estimate(units)
    value = None if len(failed) >= len(nodes) else values[0]
    least = NODE_NOISE * _MEDIAN_NOISE / sqrt(num)
    return Deficit(value, values[1], contrast, max(noise, least), num)


@dataclass(frozen=True, slots=True)
class ErrorScale:
    """How a metric's values become errors."""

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
        """Return a value's distance to the perfect one."""
        return abs(value - self.perfect)

    def unit(
        self, new: float, old: float, examples: float, floor: float = 0.0
    ) -> tuple[float, float]:
        """Return the contrast of two values, and the variance that few examples give it."""
        # Halved, because a sum of the largest floats overflows.
        size = max(self.error(new) / 2 + self.error(old) / 2, floor)
        loss = self.headline.score(old / 2 - new / 2)
        contrast = 2 * (loss / size) if size else 0.0
        if self.is_counted and examples:
            # Two models share some of their mistakes; if they shared none, this would be 2.
            return contrast, 1.5 / max(examples * size / (self.perfect or 1.0), 0.5)
        return contrast, 1 / examples if examples else 0.0


def _blocks(
    scale: ErrorScale,
    nodes: Sequence[str],
    new: Mapping[str, Result],
    old: Mapping[str, Result],
    medians: list[float | None],
) -> tuple[list[tuple[float, float]], list[float | None]]:
    """Return the contrasts of blocks of nodes with enough mistakes, and the values of all nodes."""
    headline, trials = scale.headline, _trials(scale.headline.name, old)

    def values(block: Sequence[str]) -> tuple[float, float] | None:
        sides = [{node: side[node] for node in block} for side in (new, old)]
        if pooled := compare_pooled(headline, *sides):
            errors = pooled.new_error, pooled.old_error
            ours, theirs = (1 - each if scale.perfect else each for each in errors)
            return None if isnan(pooled.gain) else (ours, theirs)
        found = [_values(headline, side, set(block)) for side in sides]
        if not (both := sorted(found[0].keys() & found[1].keys())):
            return None
        weights = [max(old[node].examples, 1) for node in both]
        ours, theirs = (fmean([side[node] for node in both], weights) for side in found)
        return ours, theirs

    if not nodes or (whole := values(nodes)) is None:
        return [], medians
    mistakes = sum(trials[n] for n in nodes) * sum(map(scale.error, whole)) / (scale.perfect or 1.0)
    num = min(len(nodes), max(1, int(mistakes / BLOCK_MISTAKES))) if mistakes else len(nodes)
    blocks = (nodes[start::num] for start in range(num))
    units = [
        scale.unit(*found, sum(trials[node] for node in block))
        for block in blocks
        if (found := values(block))
    ]
    return units, [*whole]


def _trials(name: str, results: Mapping[str, Result]) -> dict[str, float]:
    """Return how many examples decide each node's score. Of rare events, only these do."""
    found = {node: _examples(each) * _deciding_share(name) for node, each in results.items()}
    for node, part in statistics_by_node(name, results.values()).items():
        if part.kind in COUNTED:
            # The error of an F1 is its mistakes over these, in which each hit counts twice.
            found[node] = min(part.count, float(part.numbers.sum() + part.numbers[::2].sum()))
        elif part.kind in (Kind.AUC, Kind.LABEL_AUC):
            found[node] = min(min(e.argument, e.count - e.argument) for e in part.labels or [part])
        elif part.kind is Kind.MAP:
            found[node] = part.count
    return found


def _deciding_share(name: str) -> float:
    return EVENT_SHARE if _OF_EVENTS.search(name.lower()) else 1.0


def _estimate(units: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Return the trimmed mean of contrasts with variances, and its standard error. It leaves out
    two at each end, or a fifth. Of two contrasts, the more favourable counts.
    """
    contrasts, num = sorted(contrast for contrast, _ in units), len(units)
    trimmed = min((num - 1) // 2, max(2, num // 5))
    centre = contrasts[0] if num == 2 else fmean(contrasts[trimmed : num - trimmed])
    middle = median(contrasts)
    spread = _SIGMA_PER_DEVIATION * median(abs(each - middle) for each in contrasts) * (num > 2)
    own = sqrt(median(variance for _, variance in units))
    return centre, max(_MEDIAN_NOISE * spread, own) / sqrt(num)


def _values(headline: Headline, results: Mapping[str, Result], nodes: set[str]) -> dict[str, float]:
    scores = scores_by_node(headline, {node: results[node] for node in nodes})
    return {node: headline.score(score) for node, score in scores.items()}


def _has_failed(headline: Headline, result: Result) -> bool:
    is_undefined = result.is_non_finite(headline.name) and not result.statistic(headline.name)
    return bool(result.failure) or is_undefined


def _examples(result: Result) -> int:
    return result.examples if result.is_held_out else 0


def _contrast(new: float, old: float) -> float:
    return 2 * (new - old) / (new + old)
