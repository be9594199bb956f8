"""How the API shows releases, and what their vehicles have reported."""

import base64
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from math import isnan
from typing import Any

from sqlalchemy import func, select
from sqlalchemy.orm import Session as Transaction
from sqlalchemy.orm import load_only

from hetertrain_cloud.control.db.database import Database, find
from hetertrain_cloud.control.db.pages import page_of
from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.db.tables import Job, Node, ProductionSample, Release, ReleaseVerdict
from hetertrain_cloud.control.jobs.groups import worse_groups
from hetertrain_cloud.control.releases import disagreements, in_use, shadows, verdicts
from hetertrain_cloud.control.releases import releases as rules
from hetertrain_cloud.control.releases.confirmation import unconfirmed_vehicles
from hetertrain_cloud.control.releases.create import cautions
from hetertrain_cloud.control.releases.fallback import aftermath, fallback_text, heard_from
from hetertrain_cloud.control.releases.production_error import status_of
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.decisions.lifecycle import OFFERED, UNDER_WAY, Phase
from hetertrain_cloud.schemas.depots import DepotShown
from hetertrain_cloud.schemas.nodes import NodeRelease
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.production_error import FieldSampleShown
from hetertrain_cloud.schemas.releases import (
    Proof,
    RecentShown,
    ReleaseShown,
    ReleaseStory,
    VehicleShown,
)
from hetertrain_cloud.text import depot_text
from hetertrain_core.protocol.frames import unpack_as
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.releases.canary.production_error import Window
from hetertrain_core.releases.canary.shadow import Paired
from hetertrain_core.releases.messages import Release as SignedRelease
from hetertrain_core.releases.phrases import reworded
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.standing import Standing


def page(database: Database, job: str | None, limit: int, start: int) -> Page[ReleaseShown]:
    """List all releases or one job's, newest first, from the position ``start``."""
    query = select(Release).order_by(Release.created_at.desc(), Release.name).offset(start)
    if job is not None:
        query = query.where(Release.job == job)
    with database.read() as transaction:
        rows = transaction.scalars(query.limit(limit + 1)).all()
        found, next_cursor = page_of(rows, limit, lambda _row: start + limit)
        items = [ReleaseShown.of(row, **_standing(transaction, row)) for row in found]
    return Page(items=items, next_cursor=next_cursor)


def story(
    stores: Stores,
    release: Release,
    depots: Sequence[DepotShown] = (),
    states: Iterable[NodeState] = (),
) -> ReleaseStory:
    """Describe what a release is made of, who approved it, and how it does.

    A release that was rolled back also needs the depots' records about it, and the vehicles' last
    heartbeats.
    """
    behind = [each for each in depots if depot_text.pressing(each)]
    frame, origin = release.frame or release.shadow_frame, release.origin
    signed = None if frame is None else unpack_as(SignedRelease, frame)
    current = origin.current.groups if origin.current else {}
    worse = worse_groups(origin.groups, current, origin.headline)
    with stores.database.read() as transaction:
        is_open = release.state == Phase.ROLLING_OUT
        step = rules.next_step(transaction, release, stores.now()) if is_open else None
        fallback, is_bare = fallback_text(transaction, release)
        warnings = [
            *origin.doubts,
            *cautions.warnings(transaction, release),
        ]
        if release.state in (Phase.SHADOW, Phase.ROLLING_OUT):
            records, now = verdicts.of_release(transaction, release), stores.now().timestamp()
            warnings += disagreements.lacking_evidence(rules.rollout_of(release), records, now)
        is_back = release.state == Phase.TAKEN_BACK and release.tally is None
        result = [depot_text.who_has_not_confirmed(behind)]
        if is_back:
            result.append(aftermath(transaction, release, heard_from(transaction, states)))
        was_ordered = release.state == Phase.TAKEN_BACK
        unheard = unconfirmed_vehicles(transaction, release) if was_ordered else ()
        return ReleaseStory.of(
            release,
            publisher=None if signed is None else signed.publisher,
            origin=release.origin_json,
            eligible_labels=rules.eligible_labels(transaction, release.job),
            input=rules.input_of(release),
            interface=rules.interface_of(release),
            reach=in_use.reach(transaction, release),
            waiting_for="" if step is None or step.ends_stage else step.reason,
            is_stalled=step is not None and step.is_stalled,
            warnings=warnings + [fallback] * (is_bare and release.state in UNDER_WAY),
            fallback=fallback,
            aftermath="; ".join(filter(None, result)),
            unconfirmed_by=behind,
            unconfirmed_vehicles=len(unheard),
            is_rollback_confirmed=not (behind or unheard) if was_ordered else None,
            shadow=shadows.status_of(transaction, release),
            canary=shadows.canary_of(transaction, release),
            worse_groups=[label for label, *_ in worse],
            **_standing(transaction, release),
        )


def _standing(transaction: Transaction, release: Release) -> dict[str, Any]:
    shown: dict[str, Any] = verdicts.tally(transaction, release) | {"unfit": 0}
    silent = release.num_vehicles - sum(shown["vehicles"].values())
    if release.state in (Phase.SHADOW, Phase.ROLLING_OUT, Phase.COMPLETE) and silent > 0:
        shown["vehicles"] = {"offered": silent} | shown["vehicles"]
    if release.state in (Phase.SHADOW, *OFFERED):
        own = ReleaseVerdict.release == release.name, verdicts.IS_UNFIT, rules.IS_VEHICLE
        unfit = select(func.count()).join_from(
            ReleaseVerdict, Node, ReleaseVerdict.node == Node.name
        )
        shown["unfit"] = transaction.scalar(unfit.where(*own))
    field, last = status_of(release), None
    if not field.vehicles:
        query = select(ProductionSample).where(ProductionSample.release == release.name)
        last = transaction.scalar(query.order_by(ProductionSample.at.desc()).limit(1))
    own_job = select(Job.name).where(Job.name == release.job, Job.created_at <= release.created_at)
    shown["is_job_deleted"] = transaction.scalar(own_job) is None
    caveat = release.origin.export_caveat
    return shown | {"field": field, "last_field": last and _sample(last), "export_caveat": caveat}


def _sample(row: ProductionSample) -> FieldSampleShown:
    return FieldSampleShown(at=row.at, groups=row.groups, **row.fleet)


def vehicles(database: Database, name: str, limit: int, cursor: str | None) -> Page[VehicleShown]:
    """List what each vehicle has reported of a release, by name.

    Raises:
        ProblemError: 404.
    """
    with database.read() as transaction:
        release = find(transaction, Release, name)
        node, table = ReleaseVerdict.node, ReleaseVerdict.__table__
        query = select(table).where(ReleaseVerdict.release == name, node > (cursor or ""))
        rows = transaction.execute(query.order_by(node).limit(limit + 1)).all()
    found, next_cursor = page_of(rows, limit, lambda row: row.node)
    items = [_vehicle(release, *verdicts.parse(row)[1:]) for row in found]
    return Page(items=items, next_cursor=next_cursor)


def _vehicle(release: Release, name: str, record: ReleaseRecord) -> VehicleShown:
    own, paired = shadows.of_vehicle(release, record), Paired.from_bytes(record.paired)
    # The field ``change`` is only a shadow's.
    ratio = own.ratio if own and release.shadow_frame and not own.is_unpaired else None
    is_by_pairs = record.state == Standing.SHADOW or (record.disagreement and not record.reports)
    return VehicleShown.of(
        record,
        name=name,
        why=reworded(record.why),
        is_unfit=record.awaits_application,
        recent=_recent(record),
        comparison=own,
        change=None if ratio is None else ratio - 1,
        reports=paired.pairs if paired and is_by_pairs else record.reports,
    )


def _recent(record: ReleaseRecord) -> RecentShown | None:
    if (window := Window.from_bytes(record.recent)) is None or record.recent_at is None:
        return None
    value = None if isnan(window.value) else window.value
    at = datetime.fromtimestamp(record.recent_at, UTC)
    return RecentShown(value=value, limit=window.limit, at=at)


def of_node(database: Database, name: str) -> list[NodeRelease]:
    """List the releases that a node has reported and not replaced, newest first.

    Raises:
        ProblemError: 404.
    """
    own = ReleaseVerdict.node == name, ReleaseVerdict.state != Standing.REPLACED
    query = select(Release, ReleaseVerdict).join(ReleaseVerdict).where(*own)
    query = query.options(load_only(Release.job, Release.version))
    with database.read() as transaction:
        find(transaction, Node, name)
        return [
            NodeRelease.of(row, state=said.state, why=reworded(said.why))
            for row, said in transaction.execute(query.order_by(Release.created_at.desc()))
        ]


def production_samples(database: Database, name: str) -> list[FieldSampleShown]:
    """List a release's error in the field, oldest first.

    Raises:
        ProblemError: 404.
    """
    query = (
        select(ProductionSample)
        .where(ProductionSample.release == name)
        .order_by(ProductionSample.at)
    )
    with database.read() as transaction:
        find(transaction, Release, name)
        return [_sample(row) for row in transaction.scalars(query)]


def proof(database: Database, name: str) -> Proof:
    """Return a release's manifest, signature and sealed facts.

    Raises:
        ProblemError: 404; 409, nobody has signed it.
    """
    with database.read() as transaction:
        release = find(transaction, Release, name)
        facts = release.facts or []
    if (frame := release.frame or release.shadow_frame) is None:
        raise conflict("release_unsigned", f"nobody has signed {name}, so nothing is proven")
    signed = unpack_as(SignedRelease, frame)
    return Proof(
        manifest=release.manifest,
        publisher=signed.publisher,
        publishers=base64.b64encode(signed.publishers).decode(),
        signature=base64.b64encode(signed.signature).decode(),
        is_shadow=release.frame is None,
        facts=facts,
    )
