"""How a release compares with the model that it replaces, as a shadow and in its canary period.

Both are computed from the vehicles' records when somebody asks. A promotion and a retirement store
them in the release's origin, without vehicles' names.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Literal

from pydantic import Field
from sqlalchemy.orm import Session as Transaction

from hetertrain.core.results.evaluation import denotes_error
from hetertrain.ota import canary
from hetertrain.ota.fleet_comparison import best_evidence, difference_of, ratio_of
from hetertrain.ota.lifecycle import Phase
from hetertrain.ota.record import Record
from hetertrain.ota.release import WatchRule
from hetertrain.ota.rollout_state import Fleet
from hetertrain.ota.shadow import Paired, Reference
from hetertrain.ota.stage_tally import WORSE_SHARE_MAX, is_excused
from hetertrain_cloud.control.db.fields import Body
from hetertrain_cloud.control.db.tables import Json, Release, ReleaseVerdict
from hetertrain_cloud.control.ota import verdicts
from hetertrain_cloud.control.ota.field import by_label
from hetertrain_cloud.control.ota.releases import active_vehicles, rollout_of

HARMED_NAMED = 10
Verdict = Literal["waiting", "failing", "undecided", "better", "worse", "lower", "higher"]
Direction = Literal["min", "max"]
_DIRECTIONS: dict[int, Direction] = {1: "min", -1: "max"}


class DifferenceShown(Body):
    """A release's metric beside that of the model which it replaces, in some vehicles."""

    verdict: Verdict = Field(
        description="waiting: no vehicle has enough pairs; failing: it gives no finite results in "
        "over a fifth of them; undecided: the interval includes 1; lower and higher: neither a "
        "rule nor the metric's name says which is better"
    )
    vehicles: int = Field(description="that have compared the two")
    failing: int = Field(description="further vehicles, in which the release has failed")
    seconds: float = Field(description="the powered time that all their comparisons cover")
    value: float | None = Field(
        description="the release's pooled score if `is_pooled`; else its mean on the median vehicle"
    )
    active: float | None = Field(
        description="the same for the old model, whose median vehicle can be another one"
    )
    change: float | None = Field(description="the ratio less 1", examples=[-0.05])
    margin: float | None = Field(description="from the ratio to its interval's end that faces 1")
    ratio: float | None = Field(
        None,
        description="of the release's value to the old model's, as a symmetric mean over the "
        "vehicles. Above 1 means higher, also for negative values. Null: there is no comparison, "
        "or 0.6.0 has stored it",
        examples=[0.95],
    )
    interval: list[float] | None = Field(
        None, description="the ratio's 95 % confidence interval, for all vehicles that it is for"
    )
    num_lower: int = Field(0, description="vehicles with a clearly lower value on the same inputs")
    num_higher: int = Field(0, description="those with a clearly higher one")
    num_unpaired: int = Field(0, description="those that compare different drives")
    num_outliers: int = Field(0, description="those that the ratio leaves out")
    ratio_with_outliers: float | None = None
    lacks: Literal["time", "vehicles"] | None = Field(
        None, description="what an undecided comparison has too little of"
    )
    is_pooled: bool = Field(False, description="the scores come from a detector's summed counts")
    has_limit: bool = Field(False, description="`active` is the rule's fixed limit")


class HarmedVehicle(Body):
    """A vehicle on which a release is clearly worse, on the same inputs."""

    name: str
    ratio: float | None = Field(description="null: the models differ only in false alarms")


class ShadowStatus(DifferenceShown):
    """The comparison of a shadow or of a canary period."""

    metric: str = Field(description="the rule's, else the first that vehicles report")
    groups: dict[str, DifferenceShown] = Field(description="by label, as region=north")
    direction: Direction | None = Field(None, description="min: lower is better; null: unknown")
    is_open: bool = Field(False, description="further driving can add to it before the decision")
    harmed: list[HarmedVehicle] = Field(
        [], description=f"the worst {HARMED_NAMED}, in order; a stored comparison names none"
    )
    num_excused: int = Field(
        0, description="older agents that rolled it back for a miss which two drives can explain"
    )

    def to_store(self) -> Json:
        """Return what is kept of it once it has ended."""
        return self.model_dump(exclude={"harmed", "is_open"})


class VehicleComparison(Body):
    """One vehicle's comparison of a release with the model that it replaces."""

    verdict: Verdict = Field(description="as for the fleet; different drives stay undecided")
    ratio: float | None = Field(description="null: the release has failed, or both values are 0")
    is_unpaired: bool = Field(description="it compares different drives")


def status_of(transaction: Transaction, release: Release) -> ShadowStatus | None:
    """Return a release's comparison as a shadow; None if it has never been one."""
    if (kept := release.origin.shadow) is not None:
        return ShadowStatus.model_validate(kept)
    if release.shadow_frame is None:
        return None
    fleet = _fleet_of(transaction, release)
    records = {n: each for n, each in _records_of(transaction, release).items() if n in fleet}
    if release.watch:
        metric = WatchRule.parse(release.watch).metric
    else:  # Applications may differ in their first metric; a gateway names none.
        metric = next((name for each in records.values() for name in each.metrics), "")
        records = {n: r for n, r in records.items() if next(iter(r.metrics), metric) == metric}
    found = {n: paired for n, each in records.items() if (paired := Paired.from_bytes(each.paired))}
    status = _status(best_evidence(found), fleet, metric, _worse(release, metric))
    return status.model_copy(update={"is_open": release.state == Phase.SHADOW})


def canary_of(transaction: Transaction, release: Release) -> ShadowStatus | None:
    """Return the comparison of the canary periods so far; None if there is none."""
    if (kept := release.origin.canary) is not None:
        return ShadowStatus.model_validate(kept)
    if not release.watch or release.frame is None or release.tally is not None:
        return None
    rule, fleet = WatchRule.parse(release.watch), _fleet_of(transaction, release)
    stored = _records_of(transaction, release).items()
    records = {node: each for node, each in stored if node in fleet or each.is_against}
    if not (found := best_evidence(canary.comparisons(rule, records))):
        return None
    is_open = release.state == Phase.ROLLING_OUT and any(
        records[node].is_good is None or (records[node].is_good and each.is_open)
        for node, each in found.items()
    )
    more = {"is_open": is_open, "num_excused": sum(is_excused(rule, r) for r in records.values())}
    return _status(found, fleet, rule.metric, rule.worse).model_copy(update=more)


def keep(transaction: Transaction, release: Release) -> None:
    """Store a release's comparisons, before its retirement deletes the vehicles' records."""
    found = {"shadow": status_of(transaction, release), "canary": canary_of(transaction, release)}
    kept = {name: each.to_store() for name, each in found.items() if each}
    release.origin = release.origin.changed(**kept)


def of_vehicle(release: Release, record: Record) -> VehicleComparison | None:
    """Return a vehicle's comparison in the canary period, or else as a shadow."""
    rule = WatchRule.parse(release.watch) if release.watch else None
    is_canary = rule is not None and rule.limit is None and record.has_tried
    own = record.comparison(rule) if rule and is_canary else Paired.from_bytes(record.paired)
    if own is None or own.reference is Reference.LIMIT:
        return None
    worse = _worse(release, next(iter(record.metrics), ""))
    verdict = "failing" if own.has_failed else _verdict(_side(own), worse)
    return VehicleComparison(verdict=verdict, ratio=_ratio(own), is_unpaired=own.is_unpaired)


def _fleet_of(transaction: Transaction, release: Release) -> Fleet:
    fits = rollout_of(release).fits
    return {node: labels for node, labels in active_vehicles(transaction).items() if fits(labels)}


def _records_of(transaction: Transaction, release: Release) -> dict[str, Record]:
    rows = verdicts.read(transaction, ReleaseVerdict.release == release.name)
    return {node: record for _, node, record in sorted(rows, key=lambda row: row[1])}


def _worse(release: Release, metric: str) -> int:
    """Return 1 if higher values are worse, -1 if lower ones are, and 0 if that is unknown."""
    if release.watch:
        return WatchRule.parse(release.watch).worse
    if (headline := release.origin.headline) and headline.name == metric:
        return -1 if headline.direction == "max" else 1
    return int(denotes_error(metric))


def _status(results: Mapping[str, Paired], fleet: Fleet, metric: str, worse: int) -> ShadowStatus:
    sizes = Counter(f"{key}={value}" for labels in fleet.values() for key, value in labels.items())
    groups = by_label({node: each for node, each in results.items() if node in fleet}, fleet)
    harmed = [(node, each) for node, each in results.items() if worse * _side(each) > 0]
    harmed.sort(key=lambda pair: (-worse * pair[1].contrast, -_added_mistakes(pair[1])))
    return ShadowStatus(
        **dict(_shown(results.values(), len(fleet), worse)),
        metric=metric,
        groups={label: _shown(own, sizes[label], worse) for label, own in groups.items()},
        direction=_DIRECTIONS.get(worse),
        harmed=[HarmedVehicle(name=n, ratio=_ratio(each)) for n, each in harmed[:HARMED_NAMED]],
    )


def _shown(results: Collection[Paired], num_vehicles: int, worse: int) -> DifferenceShown:
    found = difference_of(results, num_vehicles)
    sound = [each for each in results if not each.has_failed]
    verdict: Verdict
    if found.failing > WORSE_SHARE_MAX * len(results):
        verdict = "failing"
    elif found.interval is None:
        verdict = "waiting"
    else:
        verdict = _verdict(int(found.interval[0] > 1) - int(found.interval[1] < 1), worse)
    lacks = "vehicles" if found.lacks_vehicles else "time"
    return DifferenceShown.of(
        found,
        verdict=verdict,
        interval=found.interval and list(found.interval),
        num_lower=found.lower,
        num_higher=found.higher,
        num_unpaired=found.unpaired,
        num_outliers=len(found.outliers),
        ratio_with_outliers=None if found.overall is None else ratio_of(found.overall),
        lacks=lacks if verdict == "undecided" and found.radius else None,
        is_pooled=bool(sound) and all(each.counts for each in sound),
        has_limit=any(each.reference is Reference.LIMIT for each in results),
    )


def _verdict(side: int, worse: int) -> Verdict:
    if not side:
        return "undecided"
    if worse:
        return "worse" if side == worse else "better"
    return "higher" if side > 0 else "lower"


def _side(own: Paired) -> int:
    return own.side if own.reference is Reference.SAME_INPUTS and not own.has_failed else 0


def _ratio(own: Paired) -> float | None:
    return None if own.has_failed or not (own.value or own.active) else ratio_of(own.contrast)


def _added_mistakes(own: Paired) -> float:
    return own.counts[0].mistakes - own.counts[1].mistakes if own.counts else 0.0
