"""How a release compares with the model that it replaces, as a shadow and in its canary period.

Both are computed from the vehicles' records when somebody asks. A promotion, a rollback and a
retirement store them in the release's origin, without vehicles' names.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Literal

from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.tables import Json, Release
from hetertrain_cloud.control.jobs.spread import histogram
from hetertrain_cloud.control.releases import disagreements, verdicts
from hetertrain_cloud.control.releases.production_error import by_label
from hetertrain_cloud.control.releases.releases import active_vehicles, rollout_of
from hetertrain_cloud.control.releases.rollout.rollout_state import Fleet
from hetertrain_cloud.control.releases.rollout.stage_tally import is_excused
from hetertrain_cloud.decisions import canary
from hetertrain_cloud.decisions.fleet_comparison import best_evidence, fleet_difference
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.shadows import (
    HARMED_NAMED,
    ComparedVehicle,
    DifferenceShown,
    Direction,
    HarmedVehicle,
    ShadowStatus,
    VehicleComparison,
    Verdict,
)
from hetertrain_cloud.schemas.spread import NAMED_MAX
from hetertrain_core.evaluation.difference import ratio_of
from hetertrain_core.evaluation.influence import speak_for
from hetertrain_core.evaluation.names import direction_of
from hetertrain_core.releases.canary.detections import COSTS
from hetertrain_core.releases.canary.shadow import Paired, Reference
from hetertrain_core.releases.record import ReleaseRecord, usual_metric
from hetertrain_core.releases.release import WatchRule

_DIRECTIONS: dict[int, Direction] = {1: "min", -1: "max"}


def status_of(transaction: Transaction, release: Release) -> ShadowStatus | None:
    """Return a release's comparison as a shadow; None if it has never been one."""
    is_final = release.origin.promotion is not None or release.tally is not None
    kept = release.origin.shadow
    return _fuller(kept, None if is_final and kept else _present_shadow(transaction, release))


def canary_of(transaction: Transaction, release: Release) -> ShadowStatus | None:
    """Return the comparison of the canary periods so far; None if there is none."""
    return _fuller(release.origin.canary, _present_canary(transaction, release))


def _fuller(kept: Json | None, present: ShadowStatus | None) -> ShadowStatus | None:
    """Prefer the comparison that names vehicles, unless a rollback has taken some out of it."""
    if kept is None:
        return present
    stored = ShadowStatus.model_validate(kept)
    is_whole = present and present.vehicles + present.failing >= stored.vehicles + stored.failing
    return present if is_whole else stored


def _present_shadow(transaction: Transaction, release: Release) -> ShadowStatus | None:
    if release.shadow_frame is None:
        return None
    fleet, stored = _fleet_of(transaction, release), verdicts.of_release(transaction, release)
    records = {n: each for n, each in stored.items() if n in fleet}
    if _is_about_outputs(release, records):
        status = disagreements.status_of(records, fleet, rollout_of(release))
        return status.model_copy(update={"is_open": release.state == Phase.SHADOW})
    records = {node: each for node, each in records.items() if not each.disagreement}
    if release.watch:
        metric = WatchRule.parse(release.watch).metric
    else:  # Applications may differ in their first metric.
        metric = usual_metric(records.values())
        records = {n: r for n, r in records.items() if next(iter(r.metrics), metric) == metric}
    found = {n: paired for n, each in records.items() if (paired := Paired.from_bytes(each.paired))}
    if metric and metric not in COSTS:
        found = {node: each.without_counts() for node, each in found.items()}
    status = _status(best_evidence(found), fleet, metric, _worse(release, metric))
    return status.model_copy(update={"is_open": release.state == Phase.SHADOW})


def _present_canary(transaction: Transaction, release: Release) -> ShadowStatus | None:
    if not release.watch or release.frame is None or release.tally is not None:
        return None
    rule, fleet = WatchRule.parse(release.watch), _fleet_of(transaction, release)
    stored = verdicts.of_release(transaction, release).items()
    records = {node: each for node, each in stored if node in fleet or each.is_against}
    tried = {node: each for node, each in records.items() if each.has_tried and each.disagreement}
    if tried and rule.bounds_disagreement:
        status = disagreements.status_of(tried, fleet, rollout_of(release))
        return status.model_copy(update={"is_open": release.state == Phase.ROLLING_OUT})
    if not (found := best_evidence(canary.comparisons(rule, records))):
        return None
    is_open = release.state == Phase.ROLLING_OUT and any(
        records[node].is_good is None or (records[node].is_good and each.is_open)
        for node, each in found.items()
    )
    more = {"is_open": is_open, "num_excused": sum(is_excused(rule, r) for r in records.values())}
    return _status(found, fleet, rule.metric, rule.worse).model_copy(update=more)


def keep(transaction: Transaction, release: Release) -> None:
    """Store a release's comparisons, before a rollback or its retirement changes the records."""
    found = {"shadow": status_of(transaction, release), "canary": canary_of(transaction, release)}
    kept = {name: each.to_store() for name, each in found.items() if each}
    release.origin = release.origin.changed(**kept)


def of_vehicle(release: Release, record: ReleaseRecord) -> VehicleComparison | None:
    """Return a vehicle's comparison in the canary period, or else as a shadow."""
    rule = WatchRule.parse(release.watch) if release.watch else None
    if outputs := record.disagreement:
        is_meant = rule is None or rule.bounds_disagreement
        return disagreements.of_vehicle(outputs, rule) if is_meant else None
    is_canary = rule is not None and rule.limit is None and record.has_tried
    own = record.comparison(rule) if rule and is_canary else Paired.from_bytes(record.paired)
    if own is None or own.reference is Reference.LIMIT:
        return None
    worse = _worse(release, next(iter(record.metrics), ""))
    verdict = "failing" if own.has_failed else _verdict(own.side, worse)
    return VehicleComparison(verdict=verdict, ratio=_ratio(own), is_unpaired=own.is_unpaired)


def _is_about_outputs(release: Release, records: Mapping[str, ReleaseRecord]) -> bool:
    """Tell whether a shadow is shown by its disagreement. Without a rule, errors say more."""
    num = sum(bool(each.paired) for each in records.values())
    num_outputs = sum(bool(each.disagreement) for each in records.values())
    if release.watch:
        return WatchRule.parse(release.watch).bounds_disagreement and 2 * num_outputs >= num
    return num_outputs > 0 and not speak_for(num - num_outputs, num)


def _fleet_of(transaction: Transaction, release: Release) -> Fleet:
    fits = rollout_of(release).fits
    return {node: labels for node, labels in active_vehicles(transaction).items() if fits(labels)}


def _worse(release: Release, metric: str) -> int:
    """Return 1 if higher values are worse, -1 if lower ones are, and 0 if that is unknown."""
    if release.watch:
        return WatchRule.parse(release.watch).worse
    if (headline := release.origin.headline) and headline.name == metric:
        return -1 if headline.direction == "max" else 1
    return {"min": 1, "max": -1, None: 0}[direction_of(metric)]


def _status(results: Mapping[str, Paired], fleet: Fleet, metric: str, worse: int) -> ShadowStatus:
    sizes = Counter(f"{key}={value}" for labels in fleet.values() for key, value in labels.items())
    groups = by_label({node: each for node, each in results.items() if node in fleet}, fleet)
    harmed = [(node, each) for node, each in results.items() if worse * each.side > 0]
    harmed.sort(key=lambda pair: (-worse * pair[1].contrast, -_added_mistakes(pair[1])))
    named = results.items() if len(results) <= NAMED_MAX else ()
    ratios = [ratio_of(each.contrast) for each in results.values() if not each.has_failed]
    return ShadowStatus(
        **dict(_shown(results.values(), len(fleet), worse)),
        metric=metric,
        groups={label: _shown(own, sizes[label], worse) for label, own in groups.items()},
        direction=_DIRECTIONS.get(worse),
        harmed=[HarmedVehicle(name=n, ratio=_ratio(each)) for n, each in harmed[:HARMED_NAMED]],
        compared=[
            ComparedVehicle(name=node, value=None if e.has_failed else e.value, active=e.active)
            for node, e in named
        ],
        ratios=histogram(ratios, are_ratios=True),
    )


def _shown(results: Collection[Paired], num_vehicles: int, worse: int) -> DifferenceShown:
    found = fleet_difference(results, num_vehicles)
    sound, verdict = [each for each in results if not each.has_failed], _verdict(found.side, worse)
    if found.failing > canary.WORSE_SHARE_MAX * len(results):
        verdict = "failing"
    elif not sound:
        verdict = "waiting"
    sides, ratio = [each.side for each in sound], found.ratio
    lacks: Literal["vehicles", "time"] = "vehicles" if found.lacks_vehicles else "time"
    return DifferenceShown(
        verdict=verdict,
        vehicles=found.vehicles,
        failing=found.failing,
        seconds=sum(each.seconds for each in sound),
        value=found.new,
        active=found.old,
        change=ratio - 1 if sound else None,
        margin=abs(found.interval[ratio < 1] - ratio) if sound else None,
        ratio=ratio if sound else None,
        interval=list(found.interval) if sound else None,
        num_lower=sides.count(-1),
        num_higher=sides.count(1),
        num_unpaired=sum(each.is_unpaired for each in sound),
        num_outliers=len(found.outliers),
        ratio_with_outliers=ratio_of(found.overall) if sound else None,
        lacks=lacks if verdict == "undecided" and found.radius else None,
        is_pooled=bool(sound) and all(each.counts for each in sound),
        has_limit=2 * sum(each.reference is Reference.LIMIT for each in results) > len(results),
    )


def _verdict(side: int, worse: int) -> Verdict:
    if not side:
        return "undecided"
    if worse:
        return "worse" if side == worse else "better"
    return "higher" if side > 0 else "lower"


def _ratio(own: Paired) -> float | None:
    return None if own.has_failed or not (own.value or own.active) else ratio_of(own.contrast)


def _added_mistakes(own: Paired) -> float:
    return own.counts[0].mistakes - own.counts[1].mistakes if own.counts else 0.0
