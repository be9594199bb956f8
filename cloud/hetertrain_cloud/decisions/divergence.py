"""Whether a job's headline metric has become clearly worse than it was. Pure.

Each recent evaluation is compared with the best one before it. It is *bad* if it is worse by more
than a margin, or lacks a value. A job diverges when several in a row are bad, or when they keep
returning. The margin is the larger of two, so that it fits a metric of any sign and scale:

- a share of the job's progress from the untrained model to the best one;
- the metric's noise, which decides where there was little progress.

Three nodes or more are judged by their median, so that no single one raises or hides a divergence.

When the data changes, old models get worse too. That is *drift*: an evaluation is not bad unless it
is also clearly worse than the best version on the same data.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from math import isfinite, nan, sqrt

from hetertrain_core.evaluation.difference import Pair, difference_of
from hetertrain_core.evaluation.evaluation import DOMINANCE_NODES_MIN, Figure, Headline
from hetertrain_core.evaluation.names import direction_of

WINDOW = 64
"""The newest evaluations that are judged."""
SWINGS_MIN, SWINGS_SHARE = 4, 0.25
"""A job swings if this many evaluations of the window are bad, and this share of them."""
RECOVERY = 3
"""Good evaluations in a row that end a divergence."""
PROGRESS_SHARE_MIN, PROGRESS_SHARE_MAX = 0.05, 0.2
"""Of a job's progress, what it may lose."""
NOISE_FACTOR = 8.0
NOISE_VALUES_MIN = 16
"""With fewer values the noise may be underrated, so the least margin is doubled."""
ERROR_NOISE, SCORE_NOISE = (0.2, 2.0), (0.1, 0.3)
"""The least and the most that is put down to noise, as shares of the best value. Without the most,
a job that swings would hide behind its own swings."""
SCORE_SIZE_MIN = 0.5
"""A score near zero is as noisy as any other, so its shares are of at least this."""
SPAN_NODES_MIN = 10
"""In a fleet with fewer nodes, a single one can move the median far."""
_SIGNED = re.compile(
    r"r_?2|r²|r_?squared|explained|corr|pearson|spearman|kappa|mcc|likelihood|loglik|log_?prob|elbo",
    re.IGNORECASE,
)
"""Metrics that may cross zero, so that a value near it is not nearly perfect."""


@dataclass(frozen=True, slots=True)
class Point:
    """One complete evaluation's headline metric."""

    version: int
    value: float | None
    """The nodes' median, or the mean of fewer than three; None: no node has a finite value."""
    is_non_finite: bool = False
    """A node has reported NaN or infinity."""
    nodes: int = 1
    """How many have a value."""
    panel: object = None
    """Equal for evaluations that the same nodes have answered."""
    by_node: Mapping[str, float | None] = field(default_factory=dict)
    """The values of all nodes or of a sample, as long as they are kept."""
    is_pooled: bool = False
    """The value is that of all examples together, and no mean of the nodes' values."""
    rival: float | None = None
    """The best version's value on the same data; None: it is not known."""
    is_sample: bool = False
    """Other evaluations are of other nodes, so only ``rival`` can be compared with it."""


@dataclass(frozen=True, slots=True)
class FleetScore:
    """One model's headline metric over a fleet, in a form that no single node decides."""

    value: float
    """The median of three or more nodes; else, and for a pooled F1, AUC or quantile, the figure
    without a node that dominates it."""
    least: float
    most: float
    nodes: int
    is_median: bool
    values: tuple[float, ...] = ()
    """In a fleet so small that one node can move the median far, all of its values, sorted."""
    interval: tuple[float, float] | None = None
    """Of a sample: the 95 % confidence interval of the whole fleet's median."""

    def of_sample(self, values: Iterable[float | None]) -> FleetScore:
        """Add the interval, from the order statistics of the sampled nodes' values."""
        found = sorted(value for value in values if value is not None)
        if len(found) < SPAN_NODES_MIN:
            return self
        rank = int(len(found) / 2 - sqrt(len(found)))
        return replace(self, interval=(found[rank], found[-1 - rank]))

    @classmethod
    def of(cls, figure: Figure | None, values: Iterable[float | None] = ()) -> FleetScore | None:
        """Describe a figure, given its nodes' values if they are known; None: there is none."""
        if figure is None:
            return None
        score = cls.from_figure(figure)
        if score.is_median and score.nodes < SPAN_NODES_MIN:
            return replace(score, values=tuple(sorted(v for v in values if v is not None)))
        return score

    @classmethod
    def from_figure(cls, figure: Figure) -> FleetScore:
        """Describe a figure, by its median where one node could move it without bound."""
        is_unbounded = figure.pooled in ("", "rmse", "r2")
        median = figure.usual if is_unbounded and figure.nodes >= DOMINANCE_NODES_MIN else None
        value = figure.mean if is_unbounded or figure.mean_without is None else figure.mean_without
        value = value if median is None else median
        return cls(value, figure.least, figure.most, figure.nodes, median is not None)


def has_drifted(headline: Headline, first: FleetScore | None, now: FleetScore | None) -> bool:
    """Tell whether one model is clearly worse ``now`` than at ``first``, so the data has changed.

    An error must have grown by 40 %, and a score must have lost a tenth. The same must hold for the
    best or the worst node, and for the best one unless the median of as many nodes says so:
    otherwise one node that has joined or failed would pass for drift. In a small fleet, a node that
    fails moves each other node one rank up, so some rank must have got worse by more than that.
    Two samples have different nodes, so their medians must differ by more than chance instead.
    """
    if first is None or now is None:
        return False
    scale = _Scale.of(headline, [first.value], first.value)

    def is_worse(old: float, new: float, *, is_young: bool = scale.is_error) -> bool:
        return replace(scale, is_young=is_young).are_beyond_noise([Pair(new, old)])

    ranks = [sorted(s.values or (s.least, s.most), key=headline.score) for s in (first, now)]
    if now.interval is not None:
        whole = ranks[0] if first.nodes < SPAN_NODES_MIN else (first.value,)
        before = min(map(headline.score, first.interval or whole))
        has_moved = max(map(headline.score, now.interval)) < before
    else:
        (worst, *_, best), (worst_now, *_, best_now) = ([each[0], *each] for each in ranks)
        is_same_fleet = now.is_median and first.nodes == now.nodes
        has_moved = is_worse(best, best_now) or (is_same_fleet and is_worse(worst, worst_now))
        shifted = zip(ranks[0][-2::-1], ranks[1][:0:-1], strict=False)
        if first.values and now.values:
            has_moved &= any(is_worse(*each, is_young=False) for each in shifted)
    return has_moved and is_worse(first.value, now.value)


@dataclass(frozen=True, slots=True)
class Divergence:
    """The evidence that a job diverges."""

    best_version: int | None
    best: float | None
    """None: no evaluation has had a value."""
    version: int
    value: float | None
    """Of the newest bad evaluation; None: most nodes, or the cloud, have no finite value."""
    common_nodes: int | None
    """The two values are over this many nodes that evaluated both; None: over all."""
    num_bad: int
    num_judged: int
    """Of the newest evaluations."""
    is_median: bool = False
    """The two values are the nodes' medians."""


def find_divergence(
    headline: Headline,
    points: Sequence[Point],
    *,
    in_a_row: int,
    untrained: float | None = None,
    best_version: int | None = None,
) -> Divergence | None:
    """Judge a job by its evaluations; None: it does not diverge.

    Args:
        headline: the metric and its direction.
        points: those since the last rollback or change of headline, oldest first. The newest
            ``WINDOW`` are consecutive; the older ones may be a sample.
        in_a_row: how many consecutive bad evaluations are a divergence, at least 2.
        untrained: the value of version 0, which gives the metric's scale; None: the first value.
        best_version: the best by comparisons on common nodes. None, or not among the points: the
            best mean decides.
    """
    valued = [(p, p.value) for p in points if p.value is not None and isfinite(p.value)]
    if not valued:
        # A metric that was never reported is a misnamed one, which has a warning of its own.
        recent = points[-WINDOW:]
        flags = [point.is_non_finite for point in recent]
        if not _persists(flags, in_a_row):
            return None
        return Divergence(None, None, recent[-1].version, None, None, sum(flags), len(flags))
    values = [value for _, value in valued]
    scale = _Scale.of(headline, values, values[0] if untrained is None else untrained)
    (best, best_value), oldest = valued[0], points[-WINDOW:][0].version
    flags = []
    found = None
    # Against the best before it, or one lucky swing to a new best would clear all the others.
    for point in points[points.index(best) + 1 :]:
        value = point.value if point.value is not None and isfinite(point.value) else None
        if point.version >= oldest:
            is_best = point.version == best_version and value is not None
            keeps_up = (
                value is not None
                and point.rival is not None
                and not scale.is_worse(point.rival, value)
            )
            evidence = None if is_best or keeps_up else _compare(scale, best, best_value, point)
            flags.append(evidence is not None)
            found = found if evidence is None else (best.version, point, *evidence)
        if value is not None and best.version != best_version:
            is_higher = headline.score(value) >= headline.score(best_value)
            if is_higher or point.version == best_version:
                best, best_value = point, value
    if found is None or not _persists(flags, in_a_row):
        return None
    good, bad, before, now, common_nodes = found
    is_median = (common_nodes or bad.nodes) >= DOMINANCE_NODES_MIN and not bad.is_pooled
    counts = sum(flags), len(flags)
    return Divergence(good, before, bad.version, now, common_nodes, *counts, is_median)


def _persists(flags: Sequence[bool], in_a_row: int) -> bool:
    """Tell whether bad evaluations, oldest first, are more than outliers and are not over."""
    runs = [(is_bad, len(list(run))) for is_bad, run in groupby(flags)]
    num_good = runs.pop()[1] if runs and not runs[-1][0] else 0
    if not runs:
        return False
    if sum(flags) >= max(SWINGS_MIN, SWINGS_SHARE * len(flags)):
        # A swing has good phases too: only a longer one than before is a recovery.
        pauses = [length for is_bad, length in runs[1:] if not is_bad]
        return num_good < RECOVERY + max(pauses, default=0)
    return runs[-1][1] >= in_a_row and num_good < RECOVERY


@dataclass(frozen=True, slots=True)
class _Scale:
    """What a difference in one job's metric means."""

    headline: Headline
    untrained: float
    noise: float
    """How far values usually stray from their neighbours."""
    is_young: bool
    """There are too few values to rely on that."""
    is_error: bool
    """Zero is perfect, as for a loss or a negated one, so ratios have a meaning."""

    @classmethod
    def of(cls, headline: Headline, values: Sequence[float], untrained: float) -> _Scale:
        """Derive it from a job's finite values, oldest first."""
        # Zero where the curve is monotonic: neither learning nor a steady decline is noise.
        strays = sorted(
            max(min(before, after) - value, value - max(before, after), 0.0)
            for before, value, after in zip(values, values[1:], values[2:], strict=False)
        )
        noise = strays[3 * len(strays) // 4] if strays else 0.0
        is_signed = _SIGNED.search(headline.name) and direction_of(headline.name) != "min"
        is_error = max(map(headline.score, values)) <= (-SCORE_SIZE_MIN if is_signed else 0)
        return cls(headline, untrained, noise, len(values) < NOISE_VALUES_MIN, is_error)

    def is_worse(self, best: float, value: float) -> bool:
        """Tell whether a value is worse than the best by more than the margin."""
        top = self.headline.score(best)
        return top - self.headline.score(value) > max(self._progress(top), self._noise(top))

    def are_beyond_noise(self, pairs: Iterable[Pair]) -> bool:
        """Tell so of nodes' own values, for which the fleet's progress is no measure."""
        score = self.headline.score
        margins = ((self._noise(score(each.old)), score(each.old - each.new)) for each in pairs)
        return difference_of([Pair(noise + loss, noise) for noise, loss in margins]).is_worse(2.0)

    def _progress(self, top: float) -> float:
        """Return how much of its progress a job may lose, given its best score."""
        start, share = self.headline.score(self.untrained), PROGRESS_SHARE_MAX
        perfect = 0.0 if self.is_error else None
        if not self.is_error and self.headline.direction == "max" and 0 < top <= 1:
            # An untrained R² may be anywhere below zero, and would dwarf any fall.
            start, perfect = max(start, 0.0), 1.0
        if top <= start:
            return 0.0
        if perfect is not None:
            # Errors shrink by factors: this share leads to the geometric mean of first and best.
            root = sqrt((perfect - top) / (perfect - start))
            share = min(max(root / (1 + root), PROGRESS_SHARE_MIN), share)
        return share * (top - start)

    def _noise(self, top: float) -> float:
        """Return what may be chance, given a job's best score."""
        size = abs(top) if self.is_error else max(abs(top), SCORE_SIZE_MIN)
        least, most = (share * size for share in (ERROR_NOISE if self.is_error else SCORE_NOISE))
        return min(max(NOISE_FACTOR * self.noise, 2 * least if self.is_young else least), most)


def _compare(
    scale: _Scale, best: Point, best_value: float, point: Point
) -> tuple[float, float | None, int | None] | None:
    """Return the best value, a bad point's, and on how many common nodes; None if it is not bad.

    Nodes differ more than versions do, so only results of the same nodes are compared. Where most
    nodes have lost their value, the mean of the others proves nothing.
    """
    is_same_panel = point.panel == best.panel and not point.is_sample
    if not isfinite(value := nan if point.value is None else point.value):
        return best_value, None, None
    pairs = [
        Pair(nan if (now := point.by_node[node]) is None else now, before)
        for node, before in best.by_node.items()
        if before is not None and node in point.by_node
    ]
    found = difference_of(pairs)
    if found.failing > found.vehicles or (is_same_panel and 2 * point.nodes < best.nodes):
        return best_value, None, None
    # The nodes' own values of a pooled metric miss the false alarms of those without events.
    if found.old is not None and found.new is not None and not (point.is_pooled or point.is_sample):
        # Among few unlike nodes, a single one can move the median far.
        is_bad = scale.is_worse(found.old, found.new) and scale.are_beyond_noise(pairs)
        num = None if found.vehicles == best.nodes == point.nodes else found.vehicles
        return (found.old, found.new, num) if is_bad else None
    if is_same_panel:
        return (best_value, value, None) if scale.is_worse(best_value, value) else None
    is_bad = point.rival is not None and scale.is_worse(point.rival, value)
    return (point.rival or 0.0, value, point.nodes) if is_bad else None
