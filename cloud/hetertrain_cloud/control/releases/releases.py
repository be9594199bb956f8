"""Releases: versions of jobs' models on their way to work in vehicles, stage by stage.

``decisions.lifecycle`` lists their phases. Here are the changes that people make.
From ``rolling_out`` on, ``rollout.rollout`` decides.
"""

import base64
import hashlib
import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import cache
from typing import Annotated, Any

from pydantic import AfterValidator, StringConstraints
from pydantic import Field as Of
from sqlalchemy import Text, cast, func, select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.database import once
from hetertrain_cloud.control.db.origin import Origin, Promotion, Retry
from hetertrain_cloud.control.db.problems import conflict
from hetertrain_cloud.control.db.tables import Job, Json, Node, Release, ReleaseVerdict
from hetertrain_cloud.control.jobs.groups import valid_worst
from hetertrain_cloud.control.releases import verdicts
from hetertrain_cloud.control.releases.create import defaults
from hetertrain_cloud.control.releases.disagreements import check_rule
from hetertrain_cloud.control.releases.rollout.rollout import (
    RolloutStep,
    fill_stage,
    measured_vehicles,
    step,
)
from hetertrain_cloud.control.releases.rollout.rollout_state import Fleet, Rollout, left_to
from hetertrain_cloud.decisions.lifecycle import ENDED, UNDER_WAY, Phase, PhaseCause, after
from hetertrain_cloud.schemas.acceptance import AcceptedCodes
from hetertrain_cloud.schemas.fields import VERSION_WORDS, Body, Labels, Name, VersionName
from hetertrain_cloud.schemas.releases import ReleasePreview
from hetertrain_cloud.text.labels import label
from hetertrain_core.protocol.frames import pack
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.releases.interface import compact, whole_interface
from hetertrain_core.releases.messages import Release as SignedRelease
from hetertrain_core.releases.record import ReleaseRecord
from hetertrain_core.releases.release import WATCH_CHARACTERS_MAX, Manifest, chosen_watch
from hetertrain_core.releases.standing import Standing

IS_VEHICLE = (Node.state == "active") & (Node.role == "vehicle")


class Audience(Body):
    """Whom a release is for."""

    job: Name
    labels: Labels = Of(
        {},
        description="only vehicles with all of these labels, and with the job's other "
        "eligible_labels",
        examples=[{"region": "north"}],
    )
    eligible_only: bool | None = Of(
        None,
        description="false: ignore the job's eligible_labels; true: refuse labels that contradict "
        "them; unset: they apply, except where labels has another value",
    )


class NewRelease(Audience):
    """A release that is to be created."""

    version: VersionName | None = Of(
        None, description=f"the version to release: {VERSION_WORDS}; unset: `best`"
    )
    share: float | None = Of(
        None,
        gt=0,
        le=1,
        description="share of these vehicles in the first stage; then a quarter, then all; unset: "
        "that of the release in use, or else a small one in a large fleet",
    )
    watch: (
        Annotated[
            str, StringConstraints(max_length=WATCH_CHARACTERS_MAX), AfterValidator(chosen_watch)
        ]
        | None
    ) = Of(
        None,
        description="the rule that it must meet in the vehicles to avoid a rollback; none or "
        "empty: no rule; unset: that of the release in use, or else one on the metric that "
        "applications report",
        examples=["error <= 1.05 * current for 2h"],
    )
    reports: int | None = Of(
        None,
        ge=1,
        le=1_000_000,
        description="minimum number of reports before a vehicle passes or fails it; unset: 20, "
        "unless an inherited or default rule has another number",
    )
    vehicles: int | None = Of(
        None,
        ge=1,
        le=1_000_000,
        description="minimum number of vehicles in a stage, and of results that the stage waits "
        "for, which responses call `vehicles_min`; unset: that of the release in use, or else 1",
    )
    worst: Annotated[str, StringConstraints(max_length=256), AfterValidator(valid_worst)] | None = (
        Of(
            None,
            description="what the version must have measured in the worst group of nodes",
            examples=["r2 >= 0.8 by region"],
        )
    )
    without_metrics: bool = Of(
        False,
        description="release it even though nodes evaluated it with their personal tensors",
    )
    if_better: float | None = Of(
        None,
        ge=0,
        lt=1,
        description="release the best version only if its error is smaller by this share than that "
        "of the released model, on the same held-out data; otherwise the answer is 409",
        examples=[0.03],
    )
    model: Name | None = Of(
        None,
        description="the model's name in vehicles, whose releases it succeeds; unset: that of the "
        "job's last release, or else the job's own",
    )
    other_interface: bool = Of(
        False, description="succeed a release whose inputs or outputs differ"
    )
    shadow: bool = Of(
        False,
        description="run it beside the active model in the first stage's vehicles, until it is "
        "promoted or rolled back",
    )
    accept: AcceptedCodes = Of([])


def create(change: Change, wanted: NewRelease, version: int, origin: Origin) -> Release:
    """Add a release, which is exported next.

    Raises:
        ProblemError: 409, its labels contradict the job's, or it needs a rule; 422, its rule
            cannot work.
    """
    model = wanted.model or wanted.job
    mine = Release.model == model
    number = 1 + (change.transaction.scalar(select(func.max(Release.number)).where(mine)) or 0)
    release = Release(
        name=f"{model}-{number}",
        job=wanted.job,
        model=model,
        number=number,
        version=version,
        labels=labels_for(change.transaction, wanted),
        state=Phase.EXPORTING,
        state_at=change.now,
        created_by=change.actor,
        created_at=change.now,
        origin=origin,
    )
    given = defaults.Choices(wanted.watch, wanted.reports, wanted.share, wanted.vehicles)
    chosen = defaults.choose(given, _situation(change, release))
    release.watch, release.reports_min = chosen.watch, chosen.reports
    release.shares, release.vehicles_min = chosen.shares, chosen.vehicles
    release.origin = release.origin.changed(
        has_default_rule=chosen.has_default_rule, has_default_stages=chosen.has_default_stages
    )
    if number > 1:  # Nothing is known of a first release's application.
        check_rule(chosen.watch, (each for _, each in earlier_records(change.transaction, release)))
    change.add(release, "release_created")
    return release


def _situation(change: Change, release: Release) -> defaults.Situation:
    fleet = active_vehicles(change.transaction)
    return defaults.situation_of(change.transaction, release, fleet, change.now)


def eligible_labels(transaction: Transaction, name: str) -> dict[str, str]:
    """Return the labels that a job asks of its vehicles; none if the job was deleted."""
    job = transaction.get(Job, name)
    return {} if job is None else job.specification["eligible_labels"]


def labels_for(transaction: Transaction, wanted: Audience) -> dict[str, str]:
    """Return the labels of the vehicles that a new release is for.

    Raises:
        ProblemError: 409, they were to stay within the job's labels, and do not.
    """
    eligible = {} if wanted.eligible_only is False else eligible_labels(transaction, wanted.job)
    for key, value in wanted.labels.items():
        if wanted.eligible_only and eligible.get(key, value) != value:
            text = f"{key}={value} contradicts the job's eligible_labels ({key}={eligible[key]})"
            raise conflict("labels_contradict", text)
    return eligible | wanted.labels


def preview(transaction: Transaction, wanted: Audience) -> ReleasePreview:
    """Count the vehicles of an audience, and those of them that its job did not train for."""
    labels, eligible = labels_for(transaction, wanted), eligible_labels(transaction, wanted.job)
    fleet = (each.items() for each in active_vehicles(transaction).values())
    reached = [each for each in fleet if labels.items() <= each]
    outside = sum(not eligible.items() <= each for each in reached)
    return ReleasePreview(eligible_labels=eligible, vehicles=len(reached), outside=outside)


def end_export(
    change: Change,
    name: str,
    manifest: str,
    packed: Sequence[Sequence[str | None]],
    failure: str,
    downloads: Sequence[Json] = (),
    *,
    facts: list[str] | None = None,
    code: str | None = None,
    doubts: Sequence[str] = (),
    restate: Callable[[Origin], Origin] = lambda origin: origin,
) -> None:
    """Note what was exported, to be signed; or why it was not. ``facts`` are those that the
    manifest seals. The export adds the digest of the ``code`` and its ``doubts`` to the origin,
    and may ``restate`` its figures.
    """
    release = change.find(Release, name)
    if release.state != Phase.EXPORTING:
        return  # It was taken back or superseded meanwhile.
    with change.to(release, "release_failed" if failure else "release_exported"):
        release.manifest, release.packed = manifest, [list(each) for each in packed]
        doubts = [*release.origin.doubts, *doubts]
        origin = release.origin.changed(downloads=downloads, code=code, doubts=doubts)
        release.origin = origin if failure else restate(origin)
        release.facts = facts
        _transition(
            change, release, PhaseCause.EXPORT_FAILED if failure else PhaseCause.EXPORTED, failure
        )


def refuse_files(change: Change, release: Release, code: str, reason: str) -> None:
    """Fail an unsigned release for a file that is not verified. ``code`` is the error's."""
    unverified = release.origin.unverified
    assert unverified is not None, "only such files are refused"
    with change.to(release, "release_failed"):
        release.origin = release.origin.changed(unverified=unverified.changed(refusal=code))
        _transition(change, release, PhaseCause.FILE_REFUSED, reason)


def sign(change: Change, release: Release, signed: SignedRelease, *, needs_approval: bool) -> None:
    """Take a publisher's signature; the release begins, or waits for its approval.

    Raises:
        ProblemError: 409, it is not to be signed now.
    """
    if release.state != Phase.UNSIGNED:
        raise conflict("release_not_unsigned", f"{release.name} is {label(release.state)}")
    with change.to(release, "release_signed", publisher=signed.publisher):
        if release.origin.is_shadow:
            release.shadow_frame = pack(signed)
        else:
            release.frame = pack(signed)
        _begin(change, release, needs_approval=needs_approval)


def promote(
    change: Change,
    release: Release,
    signed: SignedRelease,
    comparison: Json,
    *,
    share: float | None,
    needs_approval: bool,
) -> None:
    """Take the signature that lets a shadow be used; its rollout begins, or waits for approval.

    Args:
        change: the open change.
        release: the shadow.
        signed: its manifest with a signature for use.
        comparison: the shadow's present figures, which are kept as the grounds for this.
        share: of the vehicles in the first stage; None: the shadow's share, unless that is all.
        needs_approval: a second user must agree.

    Raises:
        ProblemError: 409, it is no shadow.
    """
    if release.state != Phase.SHADOW:
        text = f"{release.name} is {label(release.state)}, not a shadow"
        raise conflict("release_not_shadow", text)
    has_default_stages = share is None and release.origin.has_default_stages
    if share is None and release.shares[0] == 1:  # A shadow may run everywhere, as it harms nobody.
        chosen = defaults.choose(defaults.Choices(release.watch), _situation(change, release))
        share, has_default_stages = chosen.shares[0], chosen.has_default_stages
    with change.to(release, "release_promoted", publisher=signed.publisher):
        promotion = Promotion(
            by=change.actor,
            at=change.now.isoformat(),
            shadow_approved_by=release.approved_by,
            share=release.shares[0] if share is None else share,
        )
        release.origin = release.origin.changed(
            promotion=promotion, shadow=comparison, has_default_stages=has_default_stages
        )
        release.frame, release.approved_by = pack(signed), None
        _begin(change, release, needs_approval=needs_approval)


def retry(change: Change, release: Release, signed: SignedRelease, number: int) -> None:
    """Offer a release again to the vehicles that have rolled it back by themselves.

    Raises:
        ProblemError: 409, it is not on offer, no vehicle has rolled it back, or the number is used.
    """
    if release.state not in (Phase.ROLLING_OUT, Phase.COMPLETE) or release.tally is not None:
        state = "no longer offered" if release.state == Phase.COMPLETE else label(release.state)
        again = f"hetertrain release create {release.job} --version {release.version}"
        remedy = f". To release its version again: {again}" * (release.state not in UNDER_WAY)
        raise conflict("release_not_offered", f"{release.name} is {state}{remedy}")
    may_have_failed = ReleaseVerdict.is_good.is_(False) | (
        ReleaseVerdict.state == Standing.UNDISCLOSED
    )
    failed = select(ReleaseVerdict.node).filter_by(release=release.name).where(may_have_failed)
    if change.transaction.scalar(failed.limit(1)) is None:
        raise conflict("nothing_to_retry", f"no vehicle has rolled {release.name} back")
    if (last := release.origin.retry) and number <= last.number:
        raise conflict("changed_meanwhile", f"{release.name} has had the retry {last.number}")
    with change.to(release, "release_retried", publisher=signed.publisher):
        frame, at = base64.b64encode(pack(signed)).decode(), change.now.isoformat()
        made = Retry(number=number, by=change.actor, at=at, frame=frame)
        release.origin = release.origin.changed(retry=made)


def approve(change: Change, release: Release) -> None:
    """Let a release begin that somebody else has created.

    Raises:
        ProblemError: 409, it waits for no approval, or for another person's.
    """
    if release.state != Phase.WAITING_FOR_APPROVAL:
        raise conflict("release_not_waiting", f"{release.name} is not awaiting approval")
    promotion = release.origin.promotion
    if change.actor == (promotion.by if promotion else release.created_by):
        done = "promoted" if promotion else "created"
        text = f"{change.actor} has {done} {release.name}: somebody else must approve it"
        raise conflict("same_person", text)
    with change.to(release, "release_approved"):
        release.approved_by = change.actor
        _begin(change, release)


def roll_back(change: Change, release: Release, reason: str) -> None:
    """Let vehicles go back to the release before.

    Raises:
        ProblemError: 409, it has ended.
    """
    if release.state in ENDED:
        raise conflict("release_ended", f"{release.name} is {label(release.state)}")
    with change.to(release, "release_taken_back"):
        _transition(change, release, PhaseCause.TAKEN_BACK, reason)


def _transition(change: Change, release: Release, cause: PhaseCause, reason: str = "") -> None:
    """Take a transition. Nothing else changes a release's phase."""
    release.state = after(release.state, cause)
    release.state_at, release.reason = change.now, reason


def _begin(change: Change, release: Release, *, needs_approval: bool = False) -> None:
    if needs_approval:
        _transition(change, release, PhaseCause.APPROVAL_REQUESTED)
        return
    if promotion := release.origin.promotion:
        # The shadow may have reached more vehicles than the first stage has.
        release.shares, release.place_max = defaults.shares_from(promotion.share), -1
    _place(release, fill_stage(rollout_of(release), active_vehicles(change.transaction)))
    _transition(
        change,
        release,
        PhaseCause.SHADOW_BEGUN if release.frame is None else PhaseCause.ROLLOUT_BEGUN,
    )
    for name in [each.name for each in to_supersede(change.transaction, release)]:
        if (older := change.find(Release, name)).state in UNDER_WAY:
            _supersede(change, older, release.name)


def to_supersede(transaction: Transaction, release: Release) -> list[Release]:
    """Return the earlier releases under way that end when a release begins, the newest first.

    Those are the ones for none but its vehicles. A shadow supersedes only shadows.
    """
    is_earlier = (Release.model == release.model) & (Release.number < release.number)
    query = select(Release).where(is_earlier, Release.state.in_(UNDER_WAY))
    found, wanted = [], release.labels.items()
    for each in transaction.scalars(query.order_by(Release.number.desc())).all():
        if _is_only_shadow(release) and not _is_only_shadow(each):
            continue
        fleet = active_vehicles(transaction).values()
        own = [labels for labels in fleet if each.labels.items() <= labels.items()]
        if wanted <= each.labels.items() or (own and all(wanted <= e.items() for e in own)):
            found.append(each)
    return found


def _is_only_shadow(release: Release) -> bool:
    return release.origin.is_shadow and release.frame is None


def _supersede(change: Change, release: Release, successor: str) -> None:
    with change.to(release, "release_superseded"):
        # No vehicle has it for use. The leader retires a shadow, to keep its comparison first.
        if release.state not in (Phase.ROLLING_OUT, Phase.SHADOW):
            release.tally = verdicts.tally(change.transaction, release)
        _transition(change, release, PhaseCause.SUPERSEDED, f"{successor} has taken its place")


def _place(release: Release, rollout: Rollout) -> None:
    release.stage, release.place_max = rollout.stage, rollout.place_max
    release.num_vehicles = rollout.num_vehicles


def active_vehicles(transaction: Transaction) -> Fleet:
    """Return the labels of each vehicle that may get releases."""
    query = select(Node.name, cast(Node.labels, Text)).where(IS_VEHICLE)
    parse = cache(json.loads)  # Many vehicles have the same labels.
    return once(
        transaction,
        "active vehicles",
        lambda: {name: parse(labels) for name, labels in transaction.execute(query).all()},
    )


def rollout_of(release: Release) -> Rollout:
    """Return a release as the state machine knows it."""
    awaits_promotion = release.state == Phase.WAITING_FOR_APPROVAL and release.origin.promotion
    judged = (each["good"] + each["worse"] - each.get("unchecked", 0) for each in release.stages)
    again = release.origin.retry
    return Rollout(
        name=release.name,
        job=release.model,
        digest=digest_of(release),
        frame=release.frame or b"",
        labels=release.labels,
        shares=release.shares,
        vehicles_min=release.vehicles_min,
        state=Phase.SHADOW if awaits_promotion else release.state,
        since=release.state_at.timestamp(),
        stage=release.stage,
        place_max=release.place_max,
        num_vehicles=release.num_vehicles,
        num_judged=max(judged, default=0),
        is_retired=release.tally is not None,
        watch=release.watch,
        shadow_frame=release.shadow_frame or b"",
        has_default_rule=release.origin.has_default_rule,
        has_default_stages=release.origin.has_default_stages,
        interface=compact(whole_interface(interface_of(release), input_of(release))),
        retry=(again.number, base64.b64decode(again.frame)) if again else None,
        retried_at=datetime.fromisoformat(again.at).timestamp() if again else 0.0,
    )


def digest_of(release: Release) -> str:
    """Return the SHA-256 of a release's manifest, by which vehicles name it."""
    return hashlib.sha256(release.manifest.encode()).hexdigest()


def next_step(transaction: Transaction, release: Release, now: datetime) -> RolloutStep:
    """Return what the stored verdicts mean for a release."""
    records = verdicts.of_release(transaction, release)
    rollout, fleet = rollout_of(release), active_vehicles(transaction)
    later = select(Release).where(Release.model == release.model, Release.number > release.number)
    fleet = left_to(rollout, map(rollout_of, transaction.scalars(later).all()), fleet)
    measured = measured_vehicles(rollout, earlier_records(transaction, release))
    return step(rollout, fleet, records, now.timestamp(), measured=measured)


def earlier_records(
    transaction: Transaction, release: Release
) -> Iterator[tuple[str, ReleaseRecord]]:
    """Yield each vehicle with its records of the other releases under a release's name."""
    others = select(Release.name).where(
        Release.model == release.model, Release.name != release.name
    )
    for _, node, record in verdicts.read(transaction, ReleaseVerdict.release.in_(others)):
        yield node, record


def apply(change: Change, release: Release, decided: RolloutStep) -> None:
    """Store a step of the state machine."""
    if not decided.ends_stage:  # Vehicles have joined or left.
        _place(release, decided.rollout)
        release.revision += 1
        return
    ended = {"share": release.shares[release.stage], "num_vehicles": release.num_vehicles}
    at = {"ended_at": change.now.isoformat()}
    release.stages = [*release.stages, ended | at | verdicts.tally(change.transaction, release)]
    if decided.rollout.state == Phase.TAKEN_BACK:
        roll_back(change, release, decided.reason.replace("\0", " "))
        return
    with change.to(release, "release_advanced"):
        _place(release, decided.rollout)
        is_last = decided.rollout.state == Phase.COMPLETE
        _transition(
            change, release, PhaseCause.LAST_STAGE_ENDED if is_last else PhaseCause.STAGE_ENDED
        )


def input_of(release: Release) -> SignalInput | None:
    """Return the input that a release's manifest declares, once it is exported."""
    has_input = '"input"' in release.manifest
    return Manifest.model_validate_json(release.manifest).input if has_input else None


def interface_of(release: Release) -> dict[str, Any] | None:
    """Return the interface in a release's manifest, once it is exported."""
    return (
        json.loads(release.manifest).get("interface") if '"interface"' in release.manifest else None
    )


def files_in_use(releases: Iterable[Release]) -> set[str]:
    """Return the SHA-256 of all files that vehicles may still ask for, that the next release is
    compared with, or that hold the code of such a release.
    """
    return {
        file
        for release in releases
        if release.state not in ENDED and release.tally is None
        for each in (*release.packed, [release.origin.package])
        for file in each
        if file is not None
    }


def contributors(rows: Iterable[Mapping[str, Any]]) -> dict[str, float]:
    """Return each node's share of the work in some versions, the greatest first."""
    shares: defaultdict[str, float] = defaultdict(float)
    num = 0
    for row in rows:
        num += bool(row["contributions"])  # A rollback or a blank batch is nobody's work.
        total = sum(each[5] for each in row["contributions"]) or 1.0
        for node, *_, weight in row["contributions"]:
            shares[node] += weight / total
    ordered = sorted(shares.items(), key=lambda each: (-each[1], each[0]))
    return {node: round(share / num, 6) for node, share in ordered}
