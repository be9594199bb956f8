"""Decides on a stage from the comparisons of its vehicles' canary periods. Pure.

1. Until half of the stage has driven the rule's time, only a very clear miss rolls a release back.
2. Then the interval decides as soon as it lies on one side of the rule's limit.
3. When most vehicles have stopped comparing, the estimate decides. An earlier stage leaves that to
   the next one, which has more vehicles.

These boundaries are checked by simulation (``bench month``), and not proven to be anytime-valid.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from statistics import median

from hetertrain.core.rules.comparison import holds
from hetertrain.ota.fleet_comparison import Difference, best_evidence, difference_of
from hetertrain.ota.record import Record
from hetertrain.ota.release import Judgement, WatchRule
from hetertrain.ota.shadow import Paired, contrast_of

OUTVOTING_VEHICLES = 3
"""Where this many vehicles can judge a release, one alone cannot take it back: it may be faulty."""
EARLY_VEHICLES, EARLY_SHARE, EARLY_TIME_SHARE = 10, 1 / 3, 1 / 8
"""A comparison ends a stage early only if this many vehicles break the rule (or most of the stage),
they are this share of those that have run the release, and have done so for this share of the
rule's time. The first minutes of all trips resemble each other."""
EARLY_RADII, FINAL_RADII = 1.3, 0.5
"""In radii of the 95 % interval: how far a release must be beyond the limit for an early rollback,
and how much worse than the old model for a rollback when no further evidence will come."""
SCATTER_SHARE = 0.5
"""A rollback against ``current`` needs a miss by this share of the vehicles' ``scatter``. Any
retrained model suits some vehicles less, and a few can be just beyond the limit by chance."""
WEATHER = "different drives are compared, so a change of weather can mislead"


def comparisons(rule: WatchRule, records: Mapping[str, Record]) -> dict[str, Paired]:
    """Return the comparisons of the vehicles that have run a release, by vehicle."""
    tried = ((node, each.comparison(rule)) for node, each in records.items() if each.has_tried)
    return {node: each for node, each in tried if each is not None}


def judge_stage(
    rule: WatchRule,
    records: Mapping[str, Record],
    *,
    num_able: int,
    num_fleet: int,
    is_due: bool,
    is_last: bool,
) -> Judgement:
    """Judge a release by its vehicles' comparisons.

    Args:
        rule: the release's.
        records: by vehicle, without those that cannot compare.
        num_able: the stage's vehicles that can compare.
        num_fleet: the same for all stages.
        is_due: enough vehicles have driven the rule's time for the stage to end.
        is_last: no later stage can add evidence.

    Returns:
        False for a rollback, None if the stage must wait, and True if only the vehicles' own
        verdicts can still hold it up.
    """
    results = comparisons(rule, records)
    judged = {node for node, each in records.items() if each.is_good is not None}
    used = best_evidence(results)
    found = difference_of(used.values(), num_fleet)
    if found.contrast is None or 2 * len(results) < len(judged):
        return Judgement(True, "")
    contrast, why, old = found.contrast, _describe(rule, found), found.active or 1.0
    limit = contrast_of(rule.limit_for(old), old) if rule.limit is None else 0.0

    def meets(radii: float, level: float = limit) -> bool:
        return holds(contrast - rule.worse * radii * found.radius, rule.sign, (level,))

    breaking = [r for r in used.values() if r.counts or not rule.allows(r.value, r.active)]
    may_fail = len(breaking) > (num_able >= OUTVOTING_VEHICLES)
    may_fail &= rule.limit is not None or not meets(
        0, limit + rule.worse * SCATTER_SHARE * found.scatter
    )
    if not is_due:
        num_tried = sum(each.has_tried for each in records.values()) * len(used) / len(results)
        may_fail &= _are_typical(rule, breaking, num_tried, num_able)
        may_fail &= found.unpaired in (0, found.vehicles)  # Else more pairs are about to arrive.
        return Judgement(False if may_fail and not meets(EARLY_RADII) else None, why)
    if may_fail and not meets(1):
        return Judgement(False, why)
    if meets(-1 if is_last else 0):
        return Judgement(True, why)
    is_open = [r.is_open and bool(records[n].is_good) for n, r in used.items() if n in judged]
    if 2 * sum(is_open) >= len(is_open):
        return Judgement(None, f"more driving is needed: {why}")
    is_chance = rule.limit is None and meets(FINAL_RADII, rule.worse * min(0, rule.worse * limit))
    return Judgement(meets(0) or is_chance or not (is_last and may_fail), why)


def _are_typical(
    rule: WatchRule, breaking: Collection[Paired], num_tried: float, num_able: int
) -> bool:
    needed = max(min(EARLY_VEHICLES, num_able // 2 + 1), EARLY_SHARE * num_tried, 1)
    if len(breaking) < needed:
        return False
    return median(each.seconds for each in breaking) >= EARLY_TIME_SHARE * rule.seconds


def _describe(rule: WatchRule, found: Difference) -> str:
    vehicles = f"{found.vehicles:,} vehicle{'s' * (found.vehicles != 1)}"
    if rule.limit is not None:
        asked = f"the rule asks for {rule.sign} {rule.limit_for(0):.4g}"
        return f"the pooled {rule.metric} of {vehicles} is {found.value:.4g}, and {asked}"
    return (
        f"on {vehicles}, the ratio of its {rule.metric} to the previous model's is "
        f"{found.describe()}, and the rule asks for {rule.sign} {rule.factor:g}"
        + f"; {WEATHER}"
        * bool(found.unpaired)
    )
