"""Decides on a stage from the comparisons of its vehicles' canary periods. Pure.

``judge_stage`` holds the fleet's difference to the rule, with the test of ``over_time``. Its
planned time is over when half of the stage has driven the rule's time. An earlier stage leaves an
unclear result to the next one, which has more vehicles.

A release that merely has not failed is not yet good. The last stage also waits while
``missing_evidence`` finds that the model could still have twice the old one's error.
"""

from collections.abc import Collection, Mapping
from math import inf, sqrt
from statistics import median

from hetertrain_cloud.decisions.default_rule import for_pairs
from hetertrain_cloud.decisions.fleet_comparison import (
    FEW_SHARE,
    PAIRED_VEHICLES_MIN,
    best_evidence,
    describe_interval,
    fleet_difference,
)
from hetertrain_core.base.text import many
from hetertrain_core.evaluation.difference import (
    BROKEN_FACTOR,
    NOISE_ERRORS,
    Difference,
    contrast_of,
)
from hetertrain_core.evaluation.over_time import PATIENCE, decide
from hetertrain_core.releases.canary.shadow import Paired
from hetertrain_core.releases.changed_task import far_worse
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.release import Judgement, WatchRule

WORSE_SHARE_MAX = 0.2
"""If a release fails in more of a stage's vehicles, it is rolled back everywhere."""
OUTVOTING_VEHICLES = 3
"""Where this many vehicles can judge a release, one alone cannot take it back: it may be faulty."""
EARLY_VEHICLES, EARLY_SHARE, EARLY_TIME_SHARE = 10, 1 / 3, 1 / 8
"""A comparison ends a stage early only if this many vehicles break the rule (or most of the stage),
they are this share of those that have run the release, and have done so for this share of the
rule's time. The first minutes of all trips resemble each other."""
CHANCE_SHARE = 0.5
"""A miss may be chance within this share of the interval's radius, or of the vehicles' scatter. Any
retrained model suits some vehicles less, so a few can be just beyond the limit."""
PROOF_FACTOR = 2.0
"""The interval of a complete release excludes this multiple of the old error."""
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
        is_default: it is a ``default_rule``, which asks more of pairs.

    Returns:
        False for a rollback, None if the stage must wait, and True if nothing speaks against it.
    """
    used = best_evidence(results := comparisons(rule, records))
    num_unpaired = sum(each.is_unpaired for each in used.values())
    rule = for_pairs(rule) if is_default and not num_unpaired else rule
    found = fleet_difference(used.values(), num_fleet)
    if not found.vehicles or _are_few(results, records):
        return Judgement(True, "")
    old = found.old or 1.0
    granted = rule.worse * contrast_of(rule.limit_for(old), old) * (rule.limit is None)
    excess = rule.worse * found.contrast - granted
    breaking = [e for e in used.values() if e.counts or not rule.allows(e.value, e.active)]
    counts = [count for each in used.values() for count in each.counts or ()]
    may_fail = len(breaking) > (num_able >= OUTVOTING_VEHICLES)
    may_fail &= excess > CHANCE_SHARE * found.scatter * (rule.limit is None)
    may_fail &= not counts or any(each.size for each in counts)
    judged = [node for node in used if records[node].is_good is not None]
    keeping = [used[node] for node in judged if records[node].is_good]
    # Vehicles without pairs can make a stage due while those whose pairs decide have hardly driven.
    if is_due and len(judged) >= min(PAIRED_VEHICLES_MIN, len(used) / 2, len(results) - len(used)):
        progress = 1.0 if 2 * sum(each.is_open for each in keeping) >= len(judged) else PATIENCE
        if not is_last and found.lacks_vehicles and found.vehicles < PAIRED_VEHICLES_MIN:
            progress = PATIENCE
    else:
        num_tried = sum(each.has_tried for each in records.values()) * len(used) / len(results)
        least = max(min(EARLY_VEHICLES, num_able // 2 + 1), EARLY_SHARE * num_tried)
        progress, awaits_pairs = 0.0, 0 < num_unpaired < (1 - FEW_SHARE) * len(used)
        may_fail &= len(breaking) >= least and not awaits_pairs
        may_fail = (
            may_fail and median(e.seconds for e in breaking) >= EARLY_TIME_SHARE * rule.seconds
        )
    radius = found.radius if may_fail else inf
    # Parked vehicles widen the fleet's interval, but are no evidence for the release.
    chance = CHANCE_SHARE * fleet_difference(used.values()).radius
    # A stage that waits for evidence is looked at again and again, so a miss must be clearer.
    overtime = rule.progress(median(each.seconds for each in used.values())) / PATIENCE
    chance = chance * min(max(1.0, overtime), 1 / CHANCE_SHARE) - max(0.0, granted)
    chance = max(0.0, chance) * (rule.limit is None) if is_last and may_fail else inf
    is_good = decide(excess, radius, progress, lead=found.radius * is_last, chance=chance)
    if may_fail and progress and not keeping:
        is_good = len(judged) < (1 if is_last else OUTVOTING_VEHICLES) and is_good
    why = _describe(rule, found, used.values())
    return Judgement(is_good, f"more driving is needed: {why}" if is_good is None else why)


def missing_evidence(rule: WatchRule, records: Mapping[str, ReleaseRecord], num_more: int) -> str:
    """Say why a release could still have twice the old error; return "" if that is excluded.

    Nothing is missing if vehicles have nothing to compare it with. ``num_more`` further vehicles
    may yet compare, and are waited for while two broken sensors could be all the evidence.
    """
    if _are_few(results := comparisons(rule, records), records):
        return ""
    # An absurd error on a single vehicle is outvoted, like any single failure.
    absurd = {
        node
        for node, each in results.items()
        if rule.worse * each.contrast > contrast_of(BROKEN_FACTOR, 1.0)
        if each.side or records[node].is_against
    }
    if num_more and len(results) - len(absurd) < OUTVOTING_VEHICLES:
        return "a third vehicle must compare it, because two can have broken sensors"
    used = best_evidence({n: each for n, each in results.items() if n not in absurd}).values()
    if (found := fleet_difference(used)).old is None:
        return ""
    counts = [each.counts for each in used if each.counts]
    if counts and not any(new.hits or old.hits for new, old in counts):
        return f"no vehicle has had a true positive for {rule.metric} yet"
    old = found.old or float(rule.worse > 0)  # The median vehicle may have made no error.
    limits = far_worse(rule.metric, old, rule.worse, PROOF_FACTOR), rule.limit_for(old)
    limit = max(rule.worse * contrast_of(each, old) for each in limits)
    # Two broken sensors can hide a bad model, so they outvote no vehicle on which it is bad.
    harmed = (e for e in used if rule.worse * e.side > 0 and rule.worse * e.contrast > limit / 2)
    num_harmed = sum(not rule.allows(each.value, each.active) for each in harmed)
    # Few events may show no difference by luck. Twice the error would have at least this noise.
    least = sqrt(limit / sum(max(new.size, old.size) for new, old in counts)) if counts else 0.0
    is_excluded = rule.worse * found.contrast + NOISE_ERRORS * max(found.noise, least) <= limit
    if is_excluded and (not num_harmed or len(used) - num_harmed >= OUTVOTING_VEHICLES):
        return ""
    return f"twice the old error is not yet excluded: {_describe(rule, found, used)}"


def _are_few(results: Collection[str], records: Mapping[str, ReleaseRecord]) -> bool:
    """Tell whether most verdicts rest on no comparison, as under a fixed limit."""
    return not results or 2 * len(results) < sum(r.is_good is not None for r in records.values())


def _describe(rule: WatchRule, found: Difference, used: Collection[Paired]) -> str:
    vehicles = many(found.vehicles, "vehicle")
    if rule.limit is not None:
        asked = f"the rule requires {rule.sign} {rule.limit_for(0):.4g}"
        return f"the pooled {rule.metric} of {vehicles} is {found.new:.4g}, and {asked}"
    text = (
        f"on {vehicles}, the ratio of its {rule.metric} to the previous model's is "
        f"{found.ratio:.3f} ({describe_interval(*found.interval)}), and the rule requires "
        f"{rule.sign} {rule.factor:g}"
    )
    sides = [each.side for each in used if not (each.is_unpaired or each.has_failed)]
    if sides:
        num_worse = sides.count(rule.worse)
        text += f"; on the same inputs, it is clearly worse on {num_worse:,} of {len(sides):,}"
    return f"{text}; {WEATHER}" if len(sides) < found.vehicles else text
