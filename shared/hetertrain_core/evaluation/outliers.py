"""Whether a model fits one node's data much worse than the fleet's. It cannot tell why: a broken
sensor and the only bus in a fleet of cars can look alike.

The size of an error is weak evidence, since honest nodes differ by factors of hundreds. So a node
also reports its *agreement*, 1 - error / chance error, where the chance error is that of the same
outputs matched to other examples. It is 1 for exact outputs, 0 for outputs that are unrelated to
the targets, and negative for contrary ones. For accuracy it is Cohen's kappa.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, fields
from math import inf, isfinite, sqrt
from statistics import median_high, median_low

from hetertrain_core.evaluation.average_precision import FEW_OBJECTS, OBJECTS
from hetertrain_core.evaluation.comparison import compare_results
from hetertrain_core.evaluation.evaluation import (
    Headline,
    Result,
    statistics_by_node,
)
from hetertrain_core.evaluation.influence import capped
from hetertrain_core.evaluation.pooling import Kind

AGREEMENT = "~agreement"
"""The agreement travels under this name among a result's metrics, which gateways of earlier
releases relay unchanged. It is no metric of the task."""
NODES_MIN = 3
"""With fewer there is no majority to differ from."""
USUAL_AGREEMENT_MIN = 0.25
"""Below this median the model has not learnt enough for a low agreement to mean anything."""
UNRELATED_SHARE = 0.1
WEAK_SHARE, WEAK_FACTOR = 0.5, 3.0
"""Shares of the median agreement, and a multiple of the median error."""
WEAK_USUAL_MIN = 0.75
"""Until the median is this high, a weak agreement may be of data that is yet to be learnt."""
EXTREME_FACTOR = 300.0
"""A node with this multiple of the median error does harm fast, and is judged from the start."""
ALONE_FACTOR = 10.0
"""The multiple of the median error at which a node without an agreement differs."""
GROSS_FACTOR = 1000.0
"""Beyond this multiple, such a node counts as unrelated."""
SERVED_SHARE = 0.25
"""The model serves a node whose error is below this share of the median node's chance error."""
SCORE_ERROR_MIN = 0.02
"""Of a score's ceiling: where most nodes have no error, one miss must not be a multiple of it."""
STUCK_AGREEMENT_MAX = 0.002
_REGRESSION = re.compile(r"(?<![a-z])(r?mse|mae|mape|l1|l2|huber|r_?2)(?![a-z])", re.IGNORECASE)
"""By these metrics, an agreement so close to 0 shows a constant target, and not a single class."""
_CEILINGS = (0.0, 1.0, 100.0)
"""Of a negated loss, a share or R², and a percentage."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Probed(Result):
    """A result with its agreement, as the cloud keeps it. It never travels."""

    agreement: float


@dataclass(frozen=True, slots=True, kw_only=True)
class OutlierEvidence:
    """One node's result for one version, beside the fleet's medians."""

    version: int
    metric: str
    value: float
    usual_value: float
    nodes: int
    """How many have a value, this one included."""
    agreement: float | None = None
    usual_agreement: float | None = None
    """Both None: the node sent none, or the fleet's does not say anything yet."""
    error: float = 0.0
    """The distance of ``value`` from a perfect one."""
    is_worse: bool = False
    """Its error is above the median."""
    is_stuck: bool = False
    """No training can explain its targets, because they are constant or dwarf the outputs."""
    is_gross: bool = False
    """Its error is above ``GROSS_FACTOR`` medians."""
    differs: bool = False
    is_unrelated: bool = False
    """It differs, and the model's outputs are unrelated or contrary to its targets."""


def with_agreement(result: Result) -> Result:
    """Take the agreement out of a received result's metrics; an impossible one is dropped."""
    if AGREEMENT not in result.metrics:
        return result
    plain = {each.name: getattr(result, each.name) for each in fields(Result)}
    plain["metrics"] = metrics = dict(result.metrics)
    value = metrics.pop(AGREEMENT)
    return Probed(**plain, agreement=value) if -1 <= value <= 1 else Result(**plain)


def agreement(headline: Headline, value: float, chance: float) -> float | None:
    """Return the agreement of a metric's value, from -1 to 1; None: it is not defined.

    Args:
        headline: the metric.
        value: what the model measures.
        chance: what it measures when its outputs are matched to other examples.
    """
    if not (isfinite(value) and isfinite(chance)):
        return None
    errors = _errors(headline, [value, chance])
    if errors is None or min(errors[0]) < 0 or not errors[0][1]:
        return None
    error, chance_error = errors[0]
    return round(max(1 - error / chance_error, -1.0), 3)


def compare(
    headline: Headline, results: Iterable[Result], watched: Collection[str] = ()
) -> dict[str, OutlierEvidence]:
    """Compare each node's result for one version with the fleet's medians.

    The ``watched`` nodes are judged, but are no part of the medians: in a large fleet, the known
    outliers can outnumber the sample.

    Returns:
        The evidence by node. A node without a finite value has none, and nobody has any if the
        nodes are too few or the metric has no known best value.
    """
    results = _with_own_score(headline, list(results))
    found = [(r, v) for r in results if (v := r.value(headline.name)) is not None]
    found.sort(key=lambda each: each[0].node in watched)
    count = sum(result.node not in watched for result, _ in found)
    if count < NODES_MIN or (measured := _errors(headline, [v for _, v in found], count)) is None:
        return {}
    errors, least = measured
    # Of two middle values, the one that accuses fewer nodes.
    usual_error = median_high(errors[:count])
    if max(usual_error, least) <= 0:
        return {}
    usual_value = found[errors.index(usual_error)][1]
    agreements = [r.agreement for r, _ in found[:count] if isinstance(r, Probed)]
    usual = median_low(agreements) if len(agreements) >= NODES_MIN else None
    evidence, worst_factor = {}, max(errors) / max(usual_error, least)
    for (result, value), error in zip(found, errors, strict=True):
        factor, own = error / max(usual_error, least), None
        differs, is_unrelated = factor > ALONE_FACTOR, False
        if not isinstance(result, Probed):
            is_unrelated = factor > max(GROSS_FACTOR, sqrt(worst_factor))
        elif usual is not None:
            if usual >= USUAL_AGREEMENT_MIN or factor > EXTREME_FACTOR:
                own = result.agreement
                differs, is_unrelated = _judge(headline, own, usual, factor, worst_factor)
            elif result.agreement >= USUAL_AGREEMENT_MIN:
                differs = False
        evidence[result.node] = OutlierEvidence(
            version=result.version,
            metric=headline.name,
            value=value,
            usual_value=usual_value,
            nodes=len(found),
            agreement=own,
            usual_agreement=None if own is None else usual,
            error=error,
            is_worse=factor > 1,
            is_stuck=own is not None and _is_stuck(headline, own),
            is_gross=factor > GROSS_FACTOR,
            differs=differs,
            is_unrelated=is_unrelated,
        )
    return evidence


def has_learnt(results: Iterable[Result]) -> bool:
    """Tell whether a model's outputs are related to most of these nodes' targets."""
    agreements = [each.agreement for each in results if isinstance(each, Probed)]
    return bool(agreements) and median_low(agreements) >= USUAL_AGREEMENT_MIN


def _with_own_score(headline: Headline, results: list[Result]) -> list[Result]:
    """Leave out the nodes whose F1 is 0 for an ordinary number of mistakes. One false alarm gives
    that score to a sound node without positives, and an agreement of 0 too. The same holds for a
    binary IoU, and for the mAP of a few objects.
    """
    parts = statistics_by_node(headline.name, results)
    maps = {node: each.table for node, each in parts.items() if each.kind is Kind.MAP}
    few = {node for node, table in maps.items() if table[:, OBJECTS].sum() < FEW_OBJECTS}
    parts = {n: p for n, p in parts.items() if p.form in ((Kind.F1, 0), (Kind.IOU, 1))}
    rates = [max(each.numbers[1], 1) / each.count for each in parts.values() if each.numbers[0]]
    limit = WEAK_FACTOR * median_high(rates) if rates else inf
    sound = {
        n for n, p in parts.items() if not p.numbers[0] and p.numbers[1] <= limit * p.count + 1
    }
    return [result for result in results if result.node not in sound and result.node not in few]


def error_ratio(headline: Headline, new: Mapping[str, Result], old: Mapping[str, Result]) -> float:
    """Return a model's mean error as a multiple of an older one's, from their results by node. A
    mean, because a faulty node may spoil the model for only the few of its kind. A pooled score,
    such as F1, has one error for all nodes.

    Returns:
        0 without evidence, as from fewer than two common nodes; infinity if the newer model has
        lost its finite value on half of them.
    """
    answered = {node: each for node, each in new.items() if not each.failure}
    found = compare_results(headline, answered, old)
    if found.pooled and len(found.nodes) > max(len(found.lost), 1):
        ratio = found.pooled.new / max(found.pooled.old, SCORE_ERROR_MIN)
        return ratio if isfinite(ratio) else 0.0
    pairs = [
        (new[node].value(headline.name), before)
        for node in sorted(new.keys() & old.keys())
        if not new[node].failure and (before := old[node].value(headline.name)) is not None
    ]
    if len(pairs) < NODES_MIN - 1:
        return 0.0
    finite = [(value, before) for value, before in pairs if value is not None]
    if 2 * len(finite) <= len(pairs):
        return inf
    if (measured := _errors(headline, [value for pair in finite for value in pair])) is None:
        return 0.0
    errors, least = measured
    usual = max(sum(capped(errors[1::2])), least * len(finite))
    return sum(capped(errors[::2])) / usual if 0 < usual < inf else 0.0


def _judge(
    headline: Headline, own: float, usual: float, factor: float, worst_factor: float
) -> tuple[bool, bool]:
    """Tell whether a node differs, and whether it is unrelated, by its agreement and the median,
    and by its error and the fleet's worst as multiples of the median error.
    """
    # A node with one class has no agreement, however well the model classifies it.
    is_served = (headline.direction == "max" and factor <= 1) or factor * (1 - usual) < SERVED_SHARE
    is_served &= not _is_stuck(headline, own)
    has_none = own < UNRELATED_SHARE * max(usual, USUAL_AGREEMENT_MIN) and not is_served
    is_weak = usual >= WEAK_USUAL_MIN and own < WEAK_SHARE * usual and factor > WEAK_FACTOR
    # A node that is off by orders of magnitude drags the model away from its sound peers.
    may_be_victim = own > 0 and max(factor, ALONE_FACTOR) < sqrt(worst_factor)
    return has_none or is_weak, has_none and not may_be_victim


def _is_stuck(headline: Headline, own: float) -> bool:
    return abs(own) <= STUCK_AGREEMENT_MAX and _REGRESSION.search(headline.name) is not None


def _errors(
    headline: Headline, values: list[float], count: int | None = None
) -> tuple[list[float], float] | None:
    """Return the distances from the metric's best possible value, and the least that is taken for
    usual; None: that value is unknown. The majority of the first ``count`` values decides it.
    """
    if headline.direction == "min":
        return values, 0.0
    ceiling = next((each for each in _CEILINGS if median_high(values[:count]) <= each), None)
    if ceiling is None:
        return None
    return [ceiling - value for value in values], SCORE_ERROR_MIN * ceiling
