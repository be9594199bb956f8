"""Each release's production error: its present status, and its history.

The leader's ``Rollouts`` writes both. Requests, alerts and scrapes only read them, so that none of
them has to go through the fleet's records.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import datetime, timedelta
from math import isnan

from sqlalchemy import delete, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.origin import Origin
from hetertrain_cloud.control.db.tables import ProductionSample, Release
from hetertrain_cloud.control.jobs.groups import VALUES_MAX
from hetertrain_cloud.control.releases.rollout.rollout import fresh_windows, without_fallback
from hetertrain_cloud.control.releases.rollout.rollout_state import Fleet, Rollout
from hetertrain_cloud.control.releases.shortfall import find_shortfall
from hetertrain_cloud.decisions.lifecycle import ENDED, OFFERED, Phase
from hetertrain_cloud.schemas.production_error import (
    GROUPS_MAX,
    OUTLIERS_NAMED,
    FieldState,
    FieldStatus,
    GroupFigures,
)
from hetertrain_core.releases.canary.production_error import (
    FRESH_SECONDS,
    ProductionVerdict,
    Window,
    judge_production,
    summarise,
)
from hetertrain_core.releases.record import ReleaseRecord, usual_metric
from hetertrain_core.releases.release import WatchRule
from hetertrain_core.releases.standing import Standing

SAMPLES_MAX = 500
"""Of one release. Beyond that, every second one of the older half is deleted."""
SAMPLE_SHARE, SAMPLE_PERIOD_MAX = 0.02, timedelta(hours=12)
"""The time between samples is this share of the release's age, up to the maximum."""


def status_of(release: Release) -> FieldStatus:
    """Return a release's stored status."""
    status = FieldStatus.model_validate(release.field or {}, strict=False)
    is_gone = release.state == Phase.SUPERSEDED and release.tally is not None
    if release.state in ENDED or is_gone:  # The leader may not have noticed yet.
        return FieldStatus(state="ended", metric=status.metric, has_decayed=status.has_decayed)
    return status


def watched(transaction: Transaction) -> Iterator[tuple[str, str, FieldStatus]]:
    """Yield the name, job and status of each release that vehicles are meant to use."""
    query = select(Release.name, Release.job, Release.field).order_by(Release.job, Release.number)
    query = query.where(Release.state.in_(OFFERED), Release.tally.is_(None))
    for name, job, stored in transaction.execute(query):
        if (status := FieldStatus.model_validate(stored or {}, strict=False)).state != "ended":
            yield name, job, status


def degraded_jobs(transaction: Transaction) -> dict[str, datetime]:
    """Return the jobs that have a decayed release in use, with the time of the latest decay."""
    found = [(s.decayed_at, job) for _, job, s in watched(transaction) if s.decayed_at is not None]
    return {job: at for at, job in sorted(found)}


def assess(
    rollout: Rollout,
    later: Sequence[Rollout],
    fleet: Fleet,
    records: Mapping[str, ReleaseRecord],
    before: FieldStatus,
    now: datetime,
    *,
    origin: Origin,
) -> FieldStatus:
    """Return a release's new status.

    Args:
        rollout: the release.
        later: the releases that were created after it.
        fleet: the active vehicles.
        records: the release's, by vehicle.
        before: its last status.
        now: the present time.
        origin: has the release's held-out figures.
    """
    rule = WatchRule.parse(rollout.watch) if rollout.watch else None
    windows = fresh_windows(rollout, fleet, records, now.timestamp())
    if rule and rule.bounds_disagreement:  # Only an application's own metric is an error.
        windows = {n: w for n, w in windows.items() if w.limit is not None} or windows
        is_own = any(each.limit is not None for each in windows.values())
        rule = rule if is_own or usual_metric(records.values()) == rule.metric else None
    metric = rule.metric if rule else usual_metric(records.values(), before.metric)
    sign = rule.sign if rule else ""
    is_replaced = any(each.job == rollout.job and each.state == Phase.COMPLETE for each in later)
    own = without_fallback(rollout, later, fleet) if rollout.state in OFFERED else []
    if rollout.state == Phase.SUPERSEDED:  # It matters only where vehicles still run it.
        own = [node for node in own if node in records and records[node].state == Standing.IN_USE]
        is_replaced = True
    if rollout.state not in OFFERED or (is_replaced and not own):
        return FieldStatus(state="ended", metric=metric, has_decayed=before.has_decayed)
    if rule is None:  # Applications may differ in their first metric.
        windows = {
            n: w for n, w in windows.items() if next(iter(records[n].metrics), metric) == metric
        }
    # Vehicles that have failed it, or have a successor, will never send a window.
    num_vehicles = sum(node not in records or not records[node].is_against for node in own)
    was_decayed = before.decayed_at is not None and bool(own or windows)
    verdict = judge_production(windows, sign, num_vehicles=num_vehicles, was_decayed=was_decayed)
    named = {node: windows[node].value for node in verdict.outliers[:OUTLIERS_NAMED]}
    sound = {node: windows[node] for node in windows.keys() - set(verdict.outliers)}
    passed = (n for n, each in records.items() if each.is_good and each.state == Standing.IN_USE)
    groups = _groups(sound, fleet, sign)
    labels = {key for node in sound for key in fleet[node]}
    since = now.timestamp() - FRESH_SECONDS
    using = {
        node: each
        for node, each in records.items()
        if node in fleet and each.state == Standing.IN_USE and each.heard_at >= since
    }
    return FieldStatus(
        **asdict(verdict.error),
        state=_state(verdict) if rule else "unwatched",
        metric=metric,
        sign=sign,
        decayed_at=(before.decayed_at or now) if verdict.is_decayed else None,
        has_decayed=before.has_decayed or verdict.is_decayed,
        silent=sum(node in fleet and node not in windows for node in passed),
        outliers={node: None if isnan(value) else value for node, value in named.items()},
        num_outliers=len(verdict.outliers),
        groups=groups,
        ungrouped=sorted(labels - {name.partition("=")[0] for name in groups}),
        kept=before.kept,
        shortfall=find_shortfall(origin, (metric, sign), windows, using, num_vehicles),
    )


def _state(verdict: ProductionVerdict) -> FieldState:
    if verdict.is_decayed:
        return "decayed"
    return "unknown" if verdict.breaks is None else "uncertain" if verdict.breaks else "holds"


def _groups(windows: Mapping[str, Window], fleet: Fleet, sign: str) -> dict[str, GroupFigures]:
    groups = by_label(windows, fleet).items()
    return {label: GroupFigures(**asdict(summarise(own, sign))) for label, own in groups}


def by_label[T](figures: Mapping[str, T], fleet: Fleet, groups_max: int = 0) -> dict[str, list[T]]:
    """Group vehicles' figures by KEY=VALUE. Keys with few values, so large groups, come first."""
    by_key: defaultdict[str, defaultdict[str, list[T]]] = defaultdict(lambda: defaultdict(list))
    for node, figure in figures.items():
        for key, value in fleet[node].items():
            by_key[key][value].append(figure)
    found: dict[str, list[T]] = {}
    for key, values in sorted(by_key.items(), key=lambda each: (len(each[1]), each[0])):
        if len(values) <= VALUES_MAX and len(found) + len(values) <= (groups_max or GROUPS_MAX):
            found |= {f"{key}={value}": own for value, own in sorted(values.items())}
    return found


def store(change: Change, name: str, status: FieldStatus) -> None:
    """Write a release's status, add it to the history if a sample is due, and audit a decay."""
    release = change.find(Release, name)
    before = status_of(release)
    release.field = status.model_dump(mode="json")
    is_turn = (before.decayed_at is None) != (status.decayed_at is None)
    if is_turn and status.state in ("decayed", "holds"):
        action = "release_recovered" if status.decayed_at is None else "release_decayed"
        change.note(action, release, after={"value": status.value, "limit": status.limit})
    if status.vehicles:
        _sample(change, release, status, is_urgent=is_turn)


def _sample(change: Change, release: Release, status: FieldStatus, *, is_urgent: bool) -> None:
    transaction, mine = change.transaction, ProductionSample.release == release.name
    times = transaction.scalars(
        select(ProductionSample.at).where(mine).order_by(ProductionSample.at)
    ).all()
    period = min(SAMPLE_SHARE * (change.now - release.created_at), SAMPLE_PERIOD_MAX)
    if times and (change.now <= times[-1] or (change.now < times[-1] + period and not is_urgent)):
        return
    fleet = status.model_dump(include={*GroupFigures.model_fields, "state"})
    groups = {label: each.model_dump() for label, each in status.groups.items()}
    transaction.add(
        ProductionSample(release=release.name, at=change.now, fleet=fleet, groups=groups)
    )
    if len(times) >= SAMPLES_MAX:
        thinned = ProductionSample.at.in_(times[1 : len(times) // 2 : 2])
        transaction.execute(delete(ProductionSample).where(mine, thinned))


def forget_labels(transaction: Transaction, labels: set[str]) -> None:
    """Delete the past and present figures of the groups with these labels, as KEY=VALUE."""
    if not labels:
        return
    for sample in transaction.scalars(select(ProductionSample)):
        if not labels.isdisjoint(sample.groups):
            sample.groups = {key: each for key, each in sample.groups.items() if key not in labels}
    for release in transaction.scalars(select(Release).where(Release.field.is_not(None))):
        stored = release.field or {}
        groups = {key: each for key, each in stored["groups"].items() if key not in labels}
        release.field = stored | {"groups": groups}


def forget_vehicle(release: Release, node: str) -> None:
    """Take a vehicle out of a release's outliers and shortfall."""
    if release.field is not None and node in (named := release.field["outliers"]):
        release.field = release.field | {"outliers": {n: v for n, v in named.items() if n != node}}
    if release.field is not None and (found := release.field.get("shortfall")):
        worst = {name: value for name, value in found["worst"].items() if name != node}
        release.field = release.field | {"shortfall": found | {"worst": worst}}
