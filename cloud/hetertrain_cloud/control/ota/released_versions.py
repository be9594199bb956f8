"""Which versions of a job its vehicles are told to run, and which were taken back."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain.ota.rollout import OFFERED
from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.ota.field import decayed_jobs
from hetertrain_cloud.store.released_file import ReleasedVersions


def releases_of(transaction: Transaction, job: Job) -> Sequence[Release]:
    """Return a job's releases, the newest first, without those of an earlier job of its name."""
    mine = (Release.job == job.name) & Release.version.in_(job.promoted)
    query = select(Release).where(mine, Release.created_at >= job.created_at)
    return transaction.scalars(query.order_by(Release.number.desc())).all()


def in_use(releases: Sequence[Release], labels: Mapping[str, str] | None = None) -> list[Release]:
    """Return the releases that vehicles are told to run, the newest first.

    Args:
        releases: those of one job, the newest first.
        labels: only vehicles with all of these labels count; None: all vehicles.
    """
    wanted, found = dict(labels or {}), list[Release]()
    for release in releases:
        if release.state not in OFFERED or release.tally is not None:
            continue
        if any(wanted.get(key, value) != value for key, value in release.labels.items()):
            continue
        reached = (wanted | release.labels).items()
        if not any(new.state == "complete" and new.labels.items() <= reached for new in found):
            found.append(release)
    return found


def taken_back(releases: Sequence[Release]) -> dict[int, Release]:
    """Return, by version, each version's newest signed release if that was taken back.

    A release that was cancelled before it was signed says nothing about its model.

    Args:
        releases: those of one job, the newest first.
    """
    newest = {each.version: each for each in releases[::-1] if each.frame is not None}
    return {version: each for version, each in newest.items() if each.state == "taken_back"}


def taken_back_versions(database: Database, job: Job) -> set[int]:
    """Return the versions of a job that no advice may name as one to go back to."""
    with database.read() as transaction:
        return set(taken_back(releases_of(transaction, job)))


def released_versions(transaction: Transaction, job: Job) -> ReleasedVersions:
    """Return what a job's aggregator must know of its releases."""
    releases = releases_of(transaction, job)
    alive = (r for r in releases if r.state not in ("taken_back", "failed") and r.tally is None)
    decayed_at = decayed_jobs(transaction).get(job.name)
    return ReleasedVersions(
        in_use=tuple(dict.fromkeys(each.version for each in in_use(releases))),
        kept=tuple(dict.fromkeys(each.version for each in alive)),
        decayed_at=0 if decayed_at is None else int(decayed_at.timestamp()),
        taken_back=tuple(taken_back(releases)),
    )
