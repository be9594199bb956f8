"""Releases: versions of jobs' models on their way to work in vehicles, stage by stage.

::

    exporting -> unsigned -> [waiting_for_approval] -> rolling_out -> complete
        '-> failed                                          '-----------'-> taken_back

Here are the changes that people make. From ``rolling_out`` on, ``ota.rollout`` decides.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Annotated, Any

from pydantic import AfterValidator, StringConstraints
from pydantic import Field as Of
from sqlalchemy import func, select
from sqlalchemy.orm import Session as Transaction

from hetertrain.core.frames import pack
from hetertrain.export import GRAPH
from hetertrain.ota.messages import Release as SignedRelease
from hetertrain.ota.release import (
    LACKS_SIGNAL,
    WATCH_CHARACTERS_MAX,
    Manifest,
    WatchRule,
    is_portable_watch,
    portable_watch,
)
from hetertrain.ota.rollout import OFFERED, UNDISCLOSED, Fleet, Rollout, Step, fill_stage, step
from hetertrain.signals.declaration import TARGET_METRICS, SignalInput
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.fields import Body, Labels, Name
from hetertrain_cloud.control.db.problems import conflict, many
from hetertrain_cloud.control.db.tables import Job, Json, Node, Release, ReleaseVerdict
from hetertrain_cloud.control.ota import verdicts
from hetertrain_cloud.control.training.groups import valid_worst

LATER_SHARES = (0.25, 1.0)
REASONS_SHOWN = 3
UNDER_WAY = ("exporting", "unsigned", "waiting_for_approval", "rolling_out")
IS_VEHICLE = (Node.state == "active") & (Node.role == "vehicle")
UNWATCHED = "it has no --watch rule, so nothing will roll it back automatically"
UNREADABLE = (
    "agents of 0.2.0 and 0.3.0 cannot read the metric's name in its --watch rule, so they "
    "refuse the release and give no verdict: upgrade them, or use a name of letters, digits and _"
)


class NewRelease(Body):
    """A release that is to be created."""

    job: Name
    version: int | None = Of(
        None, ge=0, lt=1 << 62, description="the version to release; unset: the job's best"
    )
    labels: Labels = Of(
        {}, description="only vehicles with all of these labels", examples=[{"region": "north"}]
    )
    eligible_only: bool = Of(False, description="add the job's eligible_labels to these labels")
    share: float = Of(
        1.0,
        gt=0,
        le=1,
        description="share of these vehicles in the first stage; then a quarter, then all",
    )
    watch: Annotated[
        str, StringConstraints(max_length=WATCH_CHARACTERS_MAX), AfterValidator(portable_watch)
    ] = Of(
        "",
        description="the rule that it must meet on each vehicle to avoid a rollback; empty: none",
        examples=["error <= 1.05 * current for 2h"],
    )
    reports: int = Of(
        20, ge=1, le=1_000_000, description="minimum number of reports for a vehicle's verdict"
    )
    vehicles: int = Of(
        1,
        ge=1,
        le=1_000_000,
        description="minimum number of vehicles in a stage, and of verdicts that the stage "
        "waits for",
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


def create(change: Change, wanted: NewRelease, version: int, origin: Json) -> Release:
    """Add a release, which is exported next.

    Raises:
        ProblemError: 409, another one of the job is under way, or its labels contradict the job's.
    """
    mine = Release.job == wanted.job
    query = select(Release.name).where(mine, Release.state.in_(UNDER_WAY))
    if under_way := change.transaction.scalars(query).first():
        text = f"{under_way} is under way: wait for it to finish, or take it back"
        raise conflict("release_under_way", text)
    number = 1 + (change.transaction.scalar(select(func.max(Release.number)).where(mine)) or 0)
    release = Release(
        name=f"{wanted.job}-{number}",
        job=wanted.job,
        number=number,
        version=version,
        labels=labels_for(change.transaction, wanted),
        shares=[wanted.share, *(share for share in LATER_SHARES if share > wanted.share)],
        watch=wanted.watch,
        reports_min=wanted.reports,
        vehicles_min=wanted.vehicles,
        state="exporting",
        state_at=change.now,
        created_by=change.actor,
        created_at=change.now,
        origin=origin,
    )
    change.add(release, "release_created")
    return release


def _eligible_labels(transaction: Transaction, name: str) -> dict[str, str]:
    job = transaction.get(Job, name)
    return {} if job is None else job.specification["eligible_labels"]


def labels_for(transaction: Transaction, wanted: NewRelease) -> dict[str, str]:
    """Return the labels of the vehicles that a new release is for."""
    eligible = _eligible_labels(transaction, wanted.job) if wanted.eligible_only else {}
    for key, value in wanted.labels.items():
        if eligible.get(key, value) != value:
            text = f"{key}={value} contradicts the job's eligible_labels ({key}={eligible[key]})"
            raise conflict("labels_contradict", text)
    return eligible | wanted.labels


def end_export(
    change: Change,
    name: str,
    manifest: str,
    packed: Sequence[Sequence[str | None]],
    failure: str,
    downloads: Sequence[Json] = (),
) -> None:
    """Note what was exported, to be signed; or why it was not."""
    release = change.find(Release, name)
    if release.state != "exporting":
        return  # It was taken back meanwhile.
    with change.to(release, "release_failed" if failure else "release_exported"):
        release.manifest, release.packed = manifest, [list(each) for each in packed]
        release.origin = release.origin | {"downloads": list(downloads)}
        _set_state(change, release, "failed" if failure else "unsigned", failure)


def sign(change: Change, release: Release, signed: SignedRelease, *, needs_approval: bool) -> None:
    """Take a publisher's signature; the release begins, or waits for its approval.

    Raises:
        ProblemError: 409, it is not to be signed now.
    """
    if release.state != "unsigned":
        raise conflict("release_not_unsigned", f"{release.name} is {release.state}")
    with change.to(release, "release_signed", publisher=signed.publisher):
        release.frame = pack(signed)
        if needs_approval:
            _set_state(change, release, "waiting_for_approval")
        else:
            _begin(change, release)


def approve(change: Change, release: Release) -> None:
    """Let a release begin that somebody else has created.

    Raises:
        ProblemError: 409, it waits for no approval, or for another person's.
    """
    if release.state != "waiting_for_approval":
        raise conflict("release_not_waiting", f"{release.name} is not awaiting approval")
    if release.created_by == change.actor:
        text = f"{change.actor} has created {release.name}: somebody else must approve it"
        raise conflict("same_person", text)
    with change.to(release, "release_approved"):
        release.approved_by = change.actor
        _begin(change, release)


def take_back(change: Change, release: Release, reason: str) -> None:
    """Let vehicles go back to the release before.

    Raises:
        ProblemError: 409, it has ended.
    """
    if release.state not in (*UNDER_WAY, *OFFERED):
        raise conflict("release_ended", f"{release.name} is {release.state}")
    with change.to(release, "release_taken_back"):
        _set_state(change, release, "taken_back", reason)


def _set_state(change: Change, release: Release, state: str, reason: str = "") -> None:
    release.state, release.state_at, release.reason = state, change.now, reason


def _begin(change: Change, release: Release) -> None:
    _place(release, fill_stage(rollout_of(release), active_vehicles(change.transaction)))
    _set_state(change, release, "rolling_out")


def _place(release: Release, rollout: Rollout) -> None:
    release.stage, release.place_max = rollout.stage, rollout.place_max
    release.num_vehicles = rollout.num_vehicles


def active_vehicles(transaction: Transaction) -> Fleet:
    """Return the labels of each vehicle that may get releases."""
    rows = transaction.execute(select(Node.name, Node.labels).where(IS_VEHICLE))
    return {row.name: row.labels for row in rows}


def rollout_of(release: Release) -> Rollout:
    """Return a release as the state machine knows it."""
    return Rollout(
        name=release.name,
        job=release.job,
        digest=digest_of(release),
        frame=release.frame or b"",
        labels=release.labels,
        shares=release.shares,
        vehicles_min=release.vehicles_min,
        state=release.state,
        since=release.state_at.timestamp(),
        stage=release.stage,
        place_max=release.place_max,
        num_vehicles=release.num_vehicles,
        num_judged=max((each["good"] + each["worse"] for each in release.stages), default=0),
        is_retired=release.tally is not None,
        watch=release.watch,
    )


def digest_of(release: Release) -> str:
    """Return the SHA-256 of a release's manifest, by which vehicles name it."""
    return hashlib.sha256(release.manifest.encode()).hexdigest()


def next_step(transaction: Transaction, release: Release, now: datetime) -> Step:
    """Return what the stored verdicts mean for a release."""
    rows = verdicts.read(transaction, ReleaseVerdict.release == release.name)
    records = {node: record for _, node, record in rows}
    return step(rollout_of(release), active_vehicles(transaction), records, now.timestamp())


def apply(change: Change, release: Release, decided: Step) -> None:
    """Store a step of the state machine."""
    if not decided.ends_stage:  # Vehicles have joined or left.
        _place(release, decided.rollout)
        release.revision += 1
        return
    ended = {"share": release.shares[release.stage], "num_vehicles": release.num_vehicles}
    at = {"ended_at": change.now.isoformat()}
    release.stages = [*release.stages, ended | at | verdicts.tally(change.transaction, release)]
    if decided.rollout.state == "taken_back":
        take_back(change, release, decided.reason.replace("\0", " "))
        return
    with change.to(release, "release_advanced"):
        _place(release, decided.rollout)
        _set_state(change, release, decided.rollout.state)


def warnings(transaction: Transaction, release: Release) -> list[str]:
    """Say where a release is less protected than its creator may think."""
    found = [UNWATCHED] if not release.watch and release.state in (*UNDER_WAY, *OFFERED) else []
    if release.state in (*UNDER_WAY, *OFFERED) and release.tally is None:
        found += _beyond_job(transaction, release)
        if (declared := input_of(release)) is not None:
            found += _beyond_predictions(release, declared) + _held_back(transaction, release)
    if release.state in UNDER_WAY:
        found += [] if is_portable_watch(release.watch) else [UNREADABLE]
        fits = rollout_of(release).fits
        nodes = {node for node, labels in active_vehicles(transaction).items() if fits(labels)}
        if not (num := len(nodes)):
            found.append("no active vehicle has its labels, so it waits for one")
        elif num < release.vehicles_min:
            found.append(
                f"--vehicles is {release.vehicles_min}, but it is for {many(num, 'vehicle')}: "
                "each stage waits for all of them instead"
            )
        is_staged = release.stage + 1 < len(release.shares)
        if is_staged and (who := _undisclosed(transaction, release, nodes)):
            found.append(
                f"{who}: a stage stalls if too few of its vehicles give one. If most are pinned, "
                "release without --share"
            )
    return found


def input_of(release: Release) -> SignalInput | None:
    """Return the input that a release's manifest declares, once it is exported."""
    has_input = '"input"' in release.manifest
    return Manifest.model_validate_json(release.manifest).input if has_input else None


def _beyond_predictions(release: Release, declared: SignalInput) -> list[str]:
    """Warn of what ``hetertrain.predictions`` does not do for a release."""
    if GRAPH not in Manifest.model_validate_json(release.manifest).files:
        return [f"it has no {GRAPH}, so hetertrain.predictions cannot run it"]
    reported = () if declared.target is None else TARGET_METRICS
    if not release.watch or (metric := WatchRule.parse(release.watch).metric) in reported:
        return []
    own = f"only {' and '.join(reported)}" if reported else "no metric without a target"
    return [
        f"its --watch rule needs {metric}, but hetertrain.predictions reports {own}: vehicles give "
        f"no verdict unless the application reports {metric}"
    ]


def _held_back(transaction: Transaction, release: Release) -> list[str]:
    """Give the most frequent reasons why vehicles do not use a release, as a missing signal."""
    why, count = ReleaseVerdict.why, func.count()
    query = select(why, count, func.min(ReleaseVerdict.node)).where(
        ReleaseVerdict.release == release.name,
        ReleaseVerdict.state.in_(("waiting", "refused"))
        | ((ReleaseVerdict.state == "in_use") & why.startswith(LACKS_SIGNAL)),
        why != "",
    )
    rows = transaction.execute(query.group_by(why).order_by(count.desc(), why)).all()
    found = [
        f"it does not run on {node}{f' and {num - 1:,} more' * (num > 1)}: {text}"
        for text, num, node in rows[:REASONS_SHOWN]
    ]
    if rest := sum(num for _, num, _ in rows[REASONS_SHOWN:]):
        found.append(f"it does not run on {many(rest, 'more vehicle')}, for other reasons")
    return found


def _beyond_job(transaction: Transaction, release: Release) -> list[str]:
    """Warn of vehicles that get a model which was trained on other kinds of vehicles only."""
    eligible = _eligible_labels(transaction, release.job).items()
    if eligible <= release.labels.items():
        return []
    reached = list(filter(rollout_of(release).fits, active_vehicles(transaction).values()))
    if not (num := sum(not eligible <= labels.items() for labels in reached)):
        return []
    return [
        f"{num:,} of its {many(len(reached), 'vehicle')} {'is' if num == 1 else 'are'} outside the "
        f"job's eligible_labels ({', '.join(map('='.join, eligible))}). To leave them out, take it "
        "back and create it with --eligible-only"
    ]


def _undisclosed(transaction: Transaction, release: Release, nodes: set[str]) -> str:
    """Describe the vehicles that may withhold their verdicts; empty: none is expected to.

    Heartbeats do not show a pinned key holder, so the count comes from past verdict records.
    """
    query = select(ReleaseVerdict.node).where(ReleaseVerdict.state == UNDISCLOSED).distinct()
    if num := len(nodes.intersection(transaction.scalars(query))):
        return f"{num} of its {many(len(nodes), 'vehicle')} disclosed no verdict on a release"
    if release.origin.get("privacy"):
        return "vehicles that have pinned a key holder disclose no verdict without share_verdicts"
    return ""


def files_in_use(releases: Iterable[Release]) -> set[str]:
    """Return the SHA-256 of all files that vehicles may still ask for, or that the next release is
    compared with.
    """
    return {
        file
        for release in releases
        if release.state in (*UNDER_WAY, *OFFERED) and release.tally is None
        for each in release.packed
        for file in each
        if file is not None
    }


def contributors(rows: Sequence[Mapping[str, Any]]) -> dict[str, float]:
    """Return each node's share of the work in some versions, the greatest first."""
    shares: defaultdict[str, float] = defaultdict(float)
    for row in rows:
        total = sum(each[5] for each in row["contributions"]) or 1.0
        for node, *_, weight in row["contributions"]:
            shares[node] += weight / total / len(rows)
    ordered = sorted(shares.items(), key=lambda each: (-each[1], each[0]))
    return {node: round(share, 6) for node, share in ordered}
