"""Releases: which models are on their way to work in vehicles, and how they do there."""

from __future__ import annotations

from dataclasses import asdict
from datetime import UTC, datetime
from math import isnan
from typing import Annotated, Any

from fastapi import APIRouter, Path, Query
from pydantic import Base64Bytes, Field
from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain.core.frames import unpack_as
from hetertrain.errors import HetertrainError
from hetertrain.ota.field_error import Window
from hetertrain.ota.lifecycle import OFFERED, UNDER_WAY, Phase
from hetertrain.ota.messages import Publishers
from hetertrain.ota.messages import Release as SignedRelease
from hetertrain.ota.packages import check_release, digest_of
from hetertrain.ota.record import Record
from hetertrain.ota.shadow import Paired
from hetertrain.ota.standing import Standing
from hetertrain_cloud.control.api.convention import Caller, Limit, NameCursor, Plane, needs, page_of
from hetertrain_cloud.control.api.evaluations import evaluation_shown
from hetertrain_cloud.control.coverage.result import caution, coverage_of
from hetertrain_cloud.control.db import origin as stored
from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.problems import ProblemError, conflict, not_found
from hetertrain_cloud.control.db.tables import Job, Release, ReleaseVerdict
from hetertrain_cloud.control.ota import cautions, shadows, verdicts
from hetertrain_cloud.control.ota import releases as rules
from hetertrain_cloud.control.ota.evidence import check_carried, evidence_for
from hetertrain_cloud.control.ota.fallback import aftermath, fallback_text
from hetertrain_cloud.control.ota.field import status_of
from hetertrain_cloud.control.ota.improvement import (
    check_better,
    check_coverage,
    check_none_under_way,
)
from hetertrain_cloud.control.ota.released_versions import model_of, releases_of, taken_back
from hetertrain_cloud.control.ota.succession import succession_of
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.questions.job_results import JobResults
from hetertrain_cloud.control.training.doubts import figure_doubts, release_doubts, reversed_rule
from hetertrain_cloud.control.training.groups import check_worst, worse_groups
from hetertrain_cloud.control.training.jobs import promote
from hetertrain_cloud.control.training.models import model_file
from hetertrain_cloud.key_holders import KeyHolders
from hetertrain_cloud.schemas.evaluations import HeadlineShown
from hetertrain_cloud.schemas.fields import Body, LongLine, Name, like
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.releases import (
    CONTRIBUTORS_MAX,
    VERSIONS_COUNTED,
    RecentShown,
    ReleaseShown,
    ReleaseStory,
    VehicleShown,
)
from hetertrain_cloud.store.checkpoints import metadata_of

router = APIRouter(prefix="/api/v1", tags=["releases"])
READ, WRITE = [needs("releases:read")], [needs("releases:write")]
ReleaseName = Annotated[
    str, like(r"[A-Za-z0-9][A-Za-z0-9._-]{0,75}", "MODEL-NUMBER"), Path(description="its name")
]


class NewSignature(Body):
    """A publisher's signature of a manifest."""

    publisher: Name
    publishers: Base64Bytes = Field(
        strict=False, description="the frame of the list that names the publisher"
    )
    signature: Base64Bytes = Field(strict=False)


class NewPromotion(NewSignature):
    """A publisher's signature that lets vehicles use a shadow."""

    share: float | None = Field(
        None, gt=0, le=1, description="of the vehicles in the first stage; unset: the shadow's"
    )


class WhyBack(Body):
    """Why a release is taken back."""

    reason: LongLine


@router.get("/releases", dependencies=READ)
def list_releases(
    plane: Plane,
    job: Annotated[Name | None, Query(description="filter by job")] = None,
    limit: Limit = 50,
    cursor: Annotated[int | None, Query(ge=0, le=1_000_000, description="next_cursor")] = None,
) -> Page[ReleaseShown]:
    """List releases, newest first."""
    start = cursor or 0
    query = select(Release).order_by(Release.created_at.desc(), Release.name).offset(start)
    if job is not None:
        query = query.where(Release.job == job)
    with plane.database.read() as transaction:
        rows = transaction.scalars(query.limit(limit + 1)).all()
        found, next_cursor = page_of(rows, limit, lambda _row: start + limit)
        items = [ReleaseShown.of(row, **_standing(transaction, row)) for row in found]
    return Page(items=items, next_cursor=next_cursor)


@router.post("/releases", status_code=201, dependencies=WRITE)
def create_release(body: rules.NewRelease, caller: Caller, plane: Plane) -> ReleaseStory:
    """Create a release. It is exported next, and then waits for a publisher's signature."""
    with plane.database.read() as transaction:
        job = find(transaction, Job, body.job)
        model = body.model or model_of(releases_of(transaction, job), job)
    body = body.model_copy(update={"model": model})
    if body.if_better is not None:
        if body.version is not None or body.without_metrics:
            text = "if_better judges the best version by its metrics: leave out version and "
            raise ProblemError(422, "options_contradict", f"{text}without_metrics")
        check_none_under_way(plane.stores, job, model)
    if body.version is None and job.is_changing_code:
        text = f"{job.name} is changing its code: try again in a few seconds, or name a version"
        raise conflict("code_changing", text)
    models, history = plane.stores.models(body.job), JobResults(plane.stores, job)
    version = _best(body.job, history, plane.key_holders) if body.version is None else body.version
    origin = _origin(history, version)
    digest = metadata_of(model_file(models, version))["digest"]
    warnings = _check_not_taken_back(plane, job, version, digest, is_default=body.version is None)
    evidence = evidence_for(plane.stores, job, version, digest, is_waived=body.without_metrics)
    coverage, _ = coverage_of(plane.stores, job, version)
    if body.if_better is not None:
        origin = origin.changed(
            improvement=check_better(plane.stores, job, body, version, evidence)
        )
        check_coverage(job, version, coverage)
    wanted = job.specification.get("release_metrics", ())
    if not body.without_metrics:
        check_carried(evidence, version, wanted)
    current, parent, of_line = succession_of(plane.stores, job, body, version)
    if body.worst is not None:
        check_worst(evidence.groups, body.worst, current.groups if current else None)
    span = plane.fleet.census(plane.now()).recording_span(job)
    if metadata_of(model_file(models, version, is_promoted=True))["digest"] != digest:
        raise conflict("version_changed", f"version {version} was evaluated just now: try again")
    shown, headline = evaluation_shown(evidence.record), history.headline()
    origin = origin.changed(
        digest=digest,
        metrics=evidence.metrics,
        groups=evidence.groups,
        headline=headline and HeadlineShown.of(headline).model_dump(),
        evaluation=shown and shown.model_dump(),
        caveat=evidence.caveat,
        coverage=coverage and coverage.model_dump(),
        doubts=[
            *caution(coverage),
            *reversed_rule("--watch", body.watch, headline),
            *reversed_rule("--worst", body.worst, headline),
            *warnings,
            *of_line,
            *release_doubts(history, body.job, version, best=history.best()),
            *figure_doubts(history, body.job, evidence.metrics, evidence.record, wanted),
        ],
        without_metrics=body.without_metrics,
        is_shadow=body.shadow,
        other_interface=body.other_interface,
        data=span and span.model_dump(),
        current=current,
        parent=parent,
    )
    with plane.change(caller.name) as change:
        promote(change, body.job, version)
        release = rules.create(change, body, version, origin)
    return _story(plane, release)


def _best(job: str, history: JobResults, key_holders: KeyHolders) -> int:
    if awaited := history.awaited(key_holders):
        raise conflict("evaluation_open", f"{job} has no best version yet, because {awaited}")
    if (version := history.best()) is None:
        other = f", or hetertrain version evaluate {job}" * (history.subject is not None)
        raise conflict("nothing_measured", f"{job} has no best version: name one{other}")
    return version


def _check_not_taken_back(
    plane: ControlPlane, job: Job, version: int, digest: str, *, is_default: bool
) -> list[str]:
    """Refuse a model that was taken back, or return a warning if its version was asked for."""
    with plane.database.read() as transaction:
        withdrawn = taken_back(releases_of(transaction, job)).values()
    # A rollback gives the same model another version's number.
    same = (each for each in withdrawn if version == each.version or digest == each.origin.digest)
    if (release := next(same, None)) is None:
        return []
    text = f"version {version} was taken back as {release.name} ({release.reason})"
    if is_default:
        advice = "Let the job train a better one, or name a version with --version"
        raise conflict("version_taken_back", f"the best {text}. {advice}")
    return [text]


def _origin(history: JobResults, version: int) -> stored.Origin:
    """Return what a version was made of."""
    row = history.row(version)
    if row is None:
        raise not_found("version", version)
    rows = history.after(max(0, version - VERSIONS_COUNTED), min(version, VERSIONS_COUNTED))
    shares = rules.contributors(rows)
    cost = history.costs([version]).get(version)
    return stored.Origin(
        privacy=asdict(cost) if cost else None,
        package=row["package"],
        parameters=row["parameters"] or {},
        contributors=dict(list(shares.items())[:CONTRIBUTORS_MAX]),
        num_contributors=len(shares),
    )


@router.get("/releases/{name}", dependencies=READ)
def show_release(name: ReleaseName, plane: Plane) -> ReleaseStory:
    """Show a release: what it is made of, who approved it, and how it does."""
    with plane.database.read() as transaction:
        release = find(transaction, Release, name)
    return _story(plane, release)


@router.get("/releases/{name}/vehicles", dependencies=READ)
def list_vehicles(
    name: ReleaseName, plane: Plane, limit: Limit = 50, cursor: NameCursor = None
) -> Page[VehicleShown]:
    """List the vehicles that have said how a release is getting on in them."""
    with plane.database.read() as transaction:
        release = find(transaction, Release, name)
        node, table = ReleaseVerdict.node, ReleaseVerdict.__table__
        query = select(table).where(ReleaseVerdict.release == name, node > (cursor or ""))
        rows = transaction.execute(query.order_by(node).limit(limit + 1)).mappings().all()
    page, next_cursor = page_of(rows, limit, lambda row: row["node"])
    items = [_vehicle(release, *verdicts.parse(row)[1:]) for row in page]
    return Page(items=items, next_cursor=next_cursor)


def _vehicle(release: Release, name: str, record: Record) -> VehicleShown:
    own, paired = shadows.of_vehicle(release, record), Paired.from_bytes(record.paired)
    # Older commands call any change that of a shadow.
    ratio = own.ratio if own and release.shadow_frame and not own.is_unpaired else None
    return VehicleShown.of(
        record,
        name=name,
        recent=_recent(record),
        comparison=own,
        change=None if ratio is None else ratio - 1,
        reports=paired.pairs if paired and record.state == Standing.SHADOW else record.reports,
    )


def _recent(record: Record) -> RecentShown | None:
    if (window := Window.from_bytes(record.recent)) is None or record.recent_at is None:
        return None
    value = None if isnan(window.value) else window.value
    at = datetime.fromtimestamp(record.recent_at, UTC)
    return RecentShown(value=value, limit=window.limit, at=at)


@router.put("/releases/{name}/signature", dependencies=WRITE)
def sign_release(
    name: ReleaseName, body: NewSignature, caller: Caller, plane: Plane
) -> ReleaseStory:
    """Give a release its publisher's signature, with which it begins, or waits for approval."""
    with plane.change(caller.name) as change:
        release = change.find(Release, name)
        signed = _signed(release, body, is_shadow=release.origin.is_shadow)
        rules.sign(change, release, signed, needs_approval=plane.needs_second_approval)
    return _story(plane, release)


@router.post("/releases/{name}/promote", dependencies=WRITE)
def promote_release(
    name: ReleaseName, body: NewPromotion, caller: Caller, plane: Plane
) -> ReleaseStory:
    """Begin a shadow's rollout, with the files that its vehicles have already."""
    with plane.change(caller.name) as change:
        release = change.find(Release, name)
        signed, status = _signed(release, body), shadows.status_of(change.transaction, release)
        rules.promote(
            change,
            release,
            signed,
            status.to_store() if status else {},
            share=body.share,
            needs_approval=plane.needs_second_approval,
        )
    return _story(plane, release)


def _signed(release: Release, body: NewSignature, *, is_shadow: bool = False) -> SignedRelease:
    """Return the message for vehicles, unless all would refuse its signature. Which fleet key they
    know, only they know.
    """
    signed = SignedRelease(
        manifest=release.manifest.encode(),
        publisher=body.publisher,
        publishers=body.publishers,
        signature=body.signature,
        packed=tuple((file, base, way) for file, base, way in release.packed),
    )
    try:
        names = unpack_as(Publishers, signed.publishers)
        check_release(signed, digest_of(names.fleet_key), is_shadow=is_shadow)
    except HetertrainError as error:
        raise ProblemError(422, "signature_invalid", str(error)) from error
    return signed


@router.post("/releases/{name}/approve", dependencies=WRITE)
def approve_release(name: ReleaseName, caller: Caller, plane: Plane) -> ReleaseStory:
    """Approve a release that somebody else has created."""
    with plane.change(caller.name) as change:
        release = change.find(Release, name)
        rules.approve(change, release)
    return _story(plane, release)


@router.post("/releases/{name}/take-back", dependencies=WRITE)
def take_back_release(
    name: ReleaseName, body: WhyBack, caller: Caller, plane: Plane
) -> ReleaseStory:
    """Take a release back. Its ``fallback`` says beforehand what its vehicles will then run."""
    with plane.change(caller.name) as change:
        release = change.find(Release, name)
        rules.take_back(change, release, f"{caller.name}: {body.reason}")
    return _story(plane, release)


def _standing(transaction: Transaction, release: Release) -> dict[str, Any]:
    shown = verdicts.tally(transaction, release)
    silent = release.num_vehicles - sum(shown["vehicles"].values())
    if release.state in (Phase.SHADOW, *OFFERED) and silent > 0:
        shown["vehicles"] = {"offered": silent} | shown["vehicles"]
    return shown | {"field": status_of(release)}


def _story(plane: ControlPlane, release: Release) -> ReleaseStory:
    frame, origin = release.frame or release.shadow_frame, release.origin
    signed = None if frame is None else unpack_as(SignedRelease, frame)
    current = origin.current.groups if origin.current else {}
    worse = list(worse_groups(origin.groups, current, origin.headline))
    with plane.database.read() as transaction:
        is_open = release.state == Phase.ROLLING_OUT
        step = rules.next_step(transaction, release, plane.now()) if is_open else None
        fallback, is_bare = fallback_text(transaction, release)
        warnings = [
            *origin.doubts,
            *cautions.of_groups(origin, worse),
            *cautions.warnings(transaction, release),
        ]
        is_back = release.state == Phase.TAKEN_BACK and release.tally is None
        return ReleaseStory.of(
            release,
            publisher=None if signed is None else signed.publisher,
            origin=release.origin_json,
            input=rules.input_of(release),
            waiting_for="" if step is None or step.ends_stage else step.reason,
            is_stalled=step is not None and step.is_stalled,
            warnings=warnings + [fallback] * (is_bare and release.state in UNDER_WAY),
            fallback=fallback,
            aftermath=aftermath(transaction, release) if is_back else "",
            shadow=shadows.status_of(transaction, release),
            canary=shadows.canary_of(transaction, release),
            worse_groups=[label for label, *_ in worse],
            **_standing(transaction, release),
        )
