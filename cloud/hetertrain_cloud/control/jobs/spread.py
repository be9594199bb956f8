"""The distribution of a value over vehicles, in a size that does not grow with the fleet."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection
from itertools import pairwise
from math import floor, inf, log10

from hetertrain_cloud.schemas.spread import NAMED_MAX, Bin, Spread
from hetertrain_cloud.store.history import JobHistory
from hetertrain_core.evaluation.evaluation import Headline
from hetertrain_core.evaluation.names import direction_of
from hetertrain_core.releases.canary.production_error import VALUE_MAX

BINS = 16
RATIO_BOUND_MAX = 3.0
TAIL_SHARE = 0.02
"""This share at each end may go into an open bin, so that outliers do not squeeze the others."""
SPAN_SHARE_MIN = 0.01
"""Bins span at least this share of the values' size, so four digits tell their bounds apart."""


def histogram(values: Collection[float], *, are_ratios: bool = False) -> list[Bin]:
    """Count finite values in about ``BINS`` bins with round bounds.

    If the values ``are_ratios``, 1 is a bound, so that no bin mixes better and worse vehicles.
    """
    if not (ranked := sorted(values)):
        return []
    tail = int(TAIL_SHARE * len(ranked))
    low, high = (max(-VALUE_MAX, min(ranked[i], VALUE_MAX)) for i in (tail, -1 - tail))
    if are_ratios:
        low, high = min(low, 1.0), min(max(high, 1.0), RATIO_BOUND_MAX)
    width = max(high - low, SPAN_SHARE_MIN * max(abs(low), abs(high)), 1 / VALUE_MAX) / BINS
    power = 10.0 ** floor(log10(width)) if low or high else 1.0
    step = next(each * power for each in (1, 2, 5, 10) if each * power >= width)
    places = range(floor(low / step) - 1, floor(high / step) + 3)
    bounds = [float(f"{place * step:.12g}") for place in places]
    bounds = bounds[bisect_right(bounds, low) - 1 : bisect_right(bounds, high) + 1]
    counts = Counter(bisect_right(bounds, value) for value in ranked)
    return [
        Bin(start=start, end=end, vehicles=counts[place])
        for place, (start, end) in enumerate(pairwise([None, *bounds, None]))
        if counts[place] or None not in (start, end)
    ]


def read_spread(
    history: JobHistory, headline: Headline | None, version: int, metric: str | None
) -> Spread:
    """Describe the results behind a version's fleet metric; without a name, the headline's."""
    record = history.evaluations([version], "nodes").get(version)
    if record is None:
        return Spread(metric=metric or (headline.name if headline else ""))
    summary, left_out = record.summary, set(record.left_out)
    metric = metric or (headline.name if headline else next(iter(summary.figures), ""))
    values = {
        each.node: None if each.differing and not summary.differing else each.value(metric)
        for each in history.results(version)
        if each.node not in left_out
        and (summary.sample is None or summary.sample.counts(each.node))
    }
    direction = headline.direction if headline and headline.name == metric else direction_of(metric)
    ranked = sorted(value for value in values.values() if value is not None)
    last, fleet = len(ranked) - 1, summary.sample.fleet if summary.sample else 0

    def rank(node: str) -> float:
        if (value := values[node]) is None:
            return inf
        if direction is None:
            return -abs(value - ranked[last // 2])
        return -value if direction == "min" else value

    return Spread(
        metric=metric,
        direction=direction,
        vehicles=len(ranked),
        missing=len(values) - len(ranked),
        sampled_from=fleet if fleet > summary.answered else None,
        # Halved first, because the sum of two large values overflows.
        median=ranked[last // 2] / 2 + ranked[(last + 1) // 2] / 2 if ranked else None,
        worst={node: values[node] for node in sorted(values, key=rank)[:NAMED_MAX]},
        percentiles=[ranked[round(share * last)] for share in (0, 0.1, 0.9, 1) if ranked],
        bins=histogram(ranked),
    )
