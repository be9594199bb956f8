"""Decides on a stage from the comparisons of its vehicles' canary periods. Pure.

1. Until half of the stage has driven the rule's time, only a very clear miss rolls a release back.
2. Then the interval decides as soon as it lies on one side of the rule's limit.
3. When most vehicles have stopped comparing, the estimate decides. An earlier stage leaves that to
   the next one, which has more vehicles.

These boundaries are checked by simulation (``bench month``), and not proven to be anytime-valid.
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median

from hetertrain_cloud.decisions.default_rule import for_pairs
from hetertrain_cloud.decisions.fleet_comparison import (
    FEW_SHARE,
    PAIRED_VEHICLES_MIN,
    FleetDifference,
    best_evidence,
    difference_of,
)
from hetertrain_core.protocol.rules.comparison import holds
from hetertrain_core.releases.canary.shadow import Paired, contrast_of
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.release import Judgement, WatchRule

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


def comparisons(rule: WatchRule, records: Mapping[str, ReleaseRecord]) -> dict[str, Paired]:
    """Return the comparisons of the vehicles that have run a release, by vehicle."""
    tried = ((node, each.comparison(rule)) for node, each in records.items() if each.has_tried)
    return {node: each for node, each in tried if each is not None}


def judge_stage(
    rule: WatchRule,
    records: Mapping[str, ReleaseRecord],
    *,
    num_able: int,
    num_fleet: int,
    is_due: bool,
    is_last: bool,
    is_default: bool = False,
) -> Judgement:
    """Judge a release by its vehicles' comparisons.

    Args:
        rule: the release's.
        records: by vehicle, without those that cannot compare.
        num_able: the stage's vehicles that can compare.
        num_fleet: the same for all stages.
        is_due: enough vehicles have driven the rule's time for the stage to end.
        is_last: no later stage can add evidence.
        is_default: it is a ``default_rule``, which asks more of pairs, and awaits no event.

    Returns:
        False for a rollback, None if the stage must wait, and True if only the vehicles' own
        verdicts can still hold it up.
    """
    if is_default:
        used = best_evidence(comparisons(rule, records)).values()
        rule = rule if any(each.is_unpaired for each in used) else for_pairs(rule)
    evidence = _Evidence(rule, records, num_able, num_fleet)
    found, judged = evidence.found, evidence.judged
    num_judged = sum(each.is_good is not None for each in records.values())
    if found.contrast is None or 2 * evidence.num_results < num_judged:
        return Judgement(True, "")
    # Vehicles without pairs can make a stage due while those whose pairs decide have hardly driven.
    num_unused = evidence.num_results - len(evidence.used)
    if is_due and len(judged) >= min(PAIRED_VEHICLES_MIN, len(evidence.used) / 2, num_unused):
        is_good = evidence.verdict(is_last=is_last)
    else:
        is_good = False if evidence.fails_early() else None
    if is_good is not False and evidence.lacks_events and not is_default:
        return Judgement(None, f"no vehicle has had a true positive for {rule.metric} yet")
    why = _describe(rule, found)
    return Judgement(is_good, f"more driving is needed: {why}" if is_good is None else why)


class _Evidence:
    """A stage's comparison, measured against its rule."""

    def __init__(
        self, rule: WatchRule, records: Mapping[str, ReleaseRecord], num_able: int, num_fleet: int
    ) -> None:
        self._rule, self._records, self._num_able = rule, records, num_able
        results = comparisons(rule, records)
        self.num_results, self.used = len(results), best_evidence(results)
        self.judged = [node for node in self.used if records[node].is_good is not None]
        self.found = found = difference_of(used := self.used.values(), num_fleet)
        counts = [count for each in used for count in each.counts or ()]
        self.lacks_events = bool(counts) and not any(each.hits for each in counts)
        self._limit = tolerance = 0.0
        if rule.limit is None:
            old = found.active or 1.0
            self._limit = contrast_of(rule.limit_for(old), old)
            tolerance = SCATTER_SHARE * found.scatter
        self._breaking = [r for r in used if r.counts or not rule.allows(r.value, r.active)]
        self._may_fail = (
            len(self._breaking) > (num_able >= OUTVOTING_VEHICLES)
            and not self._meets(tolerance)
            and (not counts or any(each.size for each in counts))
        )

    def _meets(self, allowance: float) -> bool:
        """Tell whether the contrast meets the rule once it is better by an ``allowance``."""
        contrast = (self.found.contrast or 0.0) - self._rule.worse * allowance
        return holds(contrast, self._rule.sign, (self._limit,))

    def fails_early(self) -> bool:
        """Tell whether the release is clearly bad, by vehicles that are typical of the stage."""
        found, breaking = self.found, self._breaking
        num_tried = sum(each.has_tried for each in self._records.values())
        awaits_pairs = 0 < found.unpaired < (1 - FEW_SHARE) * found.vehicles
        return (
            self._may_fail
            and not self._meets(EARLY_RADII * found.radius)
            and not awaits_pairs
            and len(breaking) >= min(EARLY_VEHICLES, self._num_able // 2 + 1)
            and len(breaking) >= EARLY_SHARE * num_tried * len(self.used) / self.num_results
            and median(each.seconds for each in breaking) >= EARLY_TIME_SHARE * self._rule.seconds
        )

    def verdict(self, *, is_last: bool) -> bool | None:
        """Decide on a stage that is due; return None if further driving can still tell more."""
        found, keeping = self.found, [n for n in self.judged if self._records[n].is_good]
        is_rejected = not keeping and len(self.judged) >= (1 if is_last else OUTVOTING_VEHICLES)
        if self._may_fail and (is_rejected or not self._meets(found.radius)):
            return False
        if self._meets(-found.radius if is_last else 0):
            return True
        if not is_last and found.lacks_vehicles and found.vehicles < PAIRED_VEHICLES_MIN:
            return True
        if 2 * sum(self.used[node].is_open for node in keeping) >= len(self.judged):
            return None
        return not (is_last and self._may_fail) or self._is_chance()

    def _is_chance(self) -> bool:
        """Tell whether noise can explain the miss of a model that is as good as the old one.

        Parked vehicles widen the fleet's interval, but are no evidence for the release.
        """
        allowance = FINAL_RADII * difference_of(self.used.values()).radius
        granted = max(0.0, self._rule.worse * self._limit)
        return self._rule.limit is None and self._meets(allowance - granted)


def _describe(rule: WatchRule, found: FleetDifference) -> str:
    vehicles = f"{found.vehicles:,} vehicle{'s' * (found.vehicles != 1)}"
    if rule.limit is not None:
        asked = f"the rule requires {rule.sign} {rule.limit_for(0):.4g}"
        return f"the pooled {rule.metric} of {vehicles} is {found.value:.4g}, and {asked}"
    text = (
        f"on {vehicles}, the ratio of its {rule.metric} to the previous model's is "
        f"{found.describe()}, and the rule requires {rule.sign} {rule.factor:g}"
    )
    if num_paired := found.vehicles - found.unpaired:
        num_worse = found.higher if rule.worse > 0 else found.lower
        text += f"; on the same inputs, it is clearly worse on {num_worse:,} of {num_paired:,}"
    return f"{text}; {WEATHER}" if found.unpaired else text
