"""The admission gate for a gateway's partial: nobody sees its updates any more, so it is held to
what sums of admissible ones can be.

It names each update with its examples. From these and the statistics of the base version follow its
mass, and the norm and the weight that it counts with at most. By the triangle inequality the sums
are no longer than all of these together (``sums_norm_max``), and longer ones are shortened
(``bound``). An encoded partial brings what a codec has left out of earlier ones too; the gateway
sends no more at a time than fits. A chain has the same bound, so it moves the model no further than
its updates would one after the other.

Of a version that is *forgotten* here, only the gateway still knows what was usual then. It is
believed as far as a fleet can have changed.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from hetertrain_core.aggregation.gate import EXAMPLES_MAX, STEPS_MAX, Gate, quarantine
from hetertrain_core.aggregation.relay import read_partial
from hetertrain_core.aggregation.update import BaseGroup, Contribution, Partial
from hetertrain_core.learning.algorithm import norm_limit
from hetertrain_core.learning.policy import EXAMPLES_CAP_FIRST, Statistics
from hetertrain_core.learning.recipe import RECIPE, Recipe
from hetertrain_core.protocol.messages import PartialSums, Reason, Verdict

CHANGE_MAX = 16
"""What is usual in a fleet may have been so many times as much when a forgotten version was cut."""

Refusal = tuple[Reason, str]
"""Why a partial cannot be merged, as a code and in words."""


def examine_partial(
    sums: PartialSums,
    gate: Gate,
    version: int,
    statistics: Mapping[int, Statistics],
    recipe: Recipe = RECIPE,
) -> Partial | Verdict:
    """Return a partial that can be merged, or the verdict that refuses it.

    ``version`` is the current one; ``statistics`` are those of the versions that are remembered.

    Raises:
        FrameError: the sums do not match their head.
    """
    if len(sums.integers) != gate.integer_size:
        return quarantine(sums, Reason.LAYOUT, "its integer buffers do not fit the layout")
    partial = read_partial(sums, gate.size)
    newest = max(partial.groups, default=0)
    by_base: defaultdict[int, list[Contribution]] = defaultdict(list)
    for item in partial.contributions.values():
        by_base[newest if sums.is_chain else item.base_version].append(item)
    if (refusal := _admit(partial, by_base, version, statistics, recipe)) is not None:
        return quarantine(sums, *refusal, newest)
    return partial.as_chain(sums.node) if sums.is_chain else partial


def _admit(
    partial: Partial,
    by_base: Mapping[int, Sequence[Contribution]],
    version: int,
    statistics: Mapping[int, Statistics],
    recipe: Recipe,
) -> Refusal | None:
    """Shorten each group's sums to their bound, or say why the partial cannot be merged."""
    if not by_base or by_base.keys() != partial.groups.keys():
        return Reason.PARTIAL, "groups and contributions do not match"
    newest = max(*by_base, *(item.base_version for item in partial.contributions.values()))
    if newest > version:
        return Reason.BASE_AHEAD, f"base version {newest} is ahead of {version}"
    for base, group in partial.groups.items():
        items = by_base[base]
        usual = statistics.get(base) or _usual_then(group, statistics)
        norm_max = 1.01 * usual.value_limit * group.sums.size**0.5
        refusal = (
            _refuse_cap(base, group, usual)
            or _refuse_contributions(items, usual, norm_max)
            or _refuse_sums(base, group, len(items), usual.value_limit)
        )
        if refusal is not None:
            return refusal
        if (factor := group.shortening(items, usual, recipe)) < 1:
            group.sums = (group.sums * factor).astype(np.int64)
    return None


def sums_norm_max(
    items: Iterable[Contribution], usual: Statistics, recipe: Recipe = RECIPE
) -> float:
    """Return the norm that the sums have if all updates are at the limit and point the same way."""
    limit = norm_limit(usual.norm_median, recipe.weighing)
    return sum(item.mass for item in items) * limit / usual.examples_cap


def believable(claimed: Statistics, known: Mapping[int, Statistics]) -> Statistics:
    """Return what a gateway says was usual at a version that is forgotten here, within what can
    have been.
    """
    shown = [each for each in known.values() if each.norm_median]
    if not shown:
        return claimed
    cap = max(CHANGE_MAX * max(each.examples_cap for each in shown), EXAMPLES_CAP_FIRST)
    norm = CHANGE_MAX * max(each.norm_median for each in shown)
    return replace(
        claimed,
        examples_cap=min(claimed.examples_cap, cap),
        norm_median=min(claimed.norm_median or norm, norm),
    )


def _usual_then(group: BaseGroup, known: Mapping[int, Statistics]) -> Statistics:
    """Return what was usual at a forgotten version, as far as its sums tell."""
    return believable(Statistics(min(max(1, group.examples_cap), EXAMPLES_MAX)), known)


def _refuse_contributions(
    items: Sequence[Contribution], usual: Statistics, norm_max: float
) -> Refusal | None:
    for item in items:
        if item.examples > EXAMPLES_MAX or item.steps > STEPS_MAX:
            return Reason.COUNTS, f"{item.examples} examples, {item.steps} steps of {item.node}"
        if item.mass != min(item.examples, usual.examples_cap):
            return Reason.COUNTS, f"{item.node} counts as {item.mass} of {item.examples} examples"
        if not 0 <= item.norm <= norm_max:
            return Reason.NORM, f"norm {item.norm:g} of {item.node} is outside 0 to {norm_max:g}"
    return None


def _refuse_cap(base: int, group: BaseGroup, usual: Statistics) -> Refusal | None:
    """Insist on the cap of examples that the base version had."""
    if group.examples_cap == usual.examples_cap:
        return None
    return Reason.PARTIAL, f"a cap of {group.examples_cap} is not that of base version {base}"


def _refuse_sums(base: int, group: BaseGroup, num_updates: int, limit: float) -> Refusal | None:
    if group.peak() > num_updates * limit:
        return Reason.TOO_LARGE, f"a sum of base {base} is over {num_updates} times {limit:g}"
    return None
