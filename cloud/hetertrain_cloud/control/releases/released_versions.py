"""Which versions of a job its vehicles are told to run, and which were taken back."""

from collections.abc import Mapping, Sequence

from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.database import Database
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.releases.create.lineage import line_of, parent_of
from hetertrain_cloud.control.releases.production_error import degraded_jobs
from hetertrain_cloud.control.releases.rollout.rollout_state import LAST_PLACE
from hetertrain_cloud.decisions.lifecycle import ENDED, OFFERED, Phase
from hetertrain_cloud.store.supervisor_files import ReleasedVersions


def releases_of(transaction: Transaction, job: Job) -> Sequence[Release]:
    """Return a job's releases, the newest first, without those of an earlier job of its name."""
    mine = (Release.job == job.name) & Release.version.in_(job.promoted)
    query = select(Release).where(mine, Release.created_at >= job.created_at)
    newest_first = Release.created_at.desc(), Release.number.desc()
    return transaction.scalars(query.order_by(*newest_first)).all()


def model_of(own: Sequence[Release], job: Job) -> str:
    """Return the name of a job's next release: that of its last one, given ``releases_of``. A
    shadow that was never promoted does not count.
    """
    return next((each.model for each in own if each.frame is not None), job.name)


def in_use_of(transaction: Transaction, own: Sequence[Release]) -> list[Release]:
    """Return those of a job's releases that vehicles are told to run; another job's can replace
    them.
    """
    if not own:
        return []
    return [r for r in in_use(line_of(transaction, *{each.model for each in own})) if r in own]


def replacement_of(transaction: Transaction, job: Job) -> str | None:
    """Name the release of another job that has taken the place of this job's model, if any."""
    own = releases_of(transaction, job)
    since = own[0].created_at if own else job.created_at
    used = in_use(line_of(transaction, model_of(own, job)))
    if any(each in own for each in used):
        return None
    return next((r.name for r in used if r.job != job.name and r.created_at >= since), None)


def stands_for(job: Job, release: Release) -> bool:
    """Tell whether a job's version 0 has exactly the weights of another job's release."""
    parent = parent_of(job)
    return parent is not None and parent["is_whole"] and parent["release"] == release.name


def in_use(releases: Sequence[Release], labels: Mapping[str, str] | None = None) -> list[Release]:
    """Return the releases that vehicles are told to run, the newest first.

    A superseded one counts only if its successors were taken back before they reached all vehicles.

    Args:
        releases: all under their names, the newest first.
        labels: only vehicles with all of these labels count; None: all vehicles.
    """
    wanted, found = dict(labels or {}), list[Release]()
    for place, release in enumerate(releases):
        if release.state not in OFFERED or release.tally is not None:
            continue
        if any(wanted.get(key, value) != value for key, value in release.labels.items()):
            continue
        reached = (wanted | release.labels).items()
        later = [new for new in found if new.state == Phase.COMPLETE]
        if release.state == Phase.SUPERSEDED:
            if release.frame is None:
                continue
            everywhere = (new for new in releases[:place] if new.place_max == LAST_PLACE)
            later = [*found, *(new for new in everywhere if new.frame is not None)]
        if not any(new.model == release.model and new.labels.items() <= reached for new in later):
            found.append(release)
    return found


def rolled_back(releases: Sequence[Release]) -> dict[int, Release]:
    """Return, by version, each version's newest signed release if that was taken back.

    A release that was cancelled before it was signed says nothing about its model.

    Args:
        releases: those of one job, the newest first.
    """
    newest = {each.version: each for each in releases[::-1] if each.is_signed}
    return {version: each for version, each in newest.items() if each.state == Phase.TAKEN_BACK}


def rolled_back_versions(database: Database, job: Job) -> set[int]:
    """Return the versions of a job that no advice may name as one to go back to."""
    with database.read() as transaction:
        return set(rolled_back(releases_of(transaction, job)))


def released_versions(transaction: Transaction, job: Job) -> ReleasedVersions:
    """Return what a job's aggregator must know of its releases."""
    releases = releases_of(transaction, job)
    alive = (r for r in releases if r.state not in ENDED and r.tally is None)
    decayed_at = degraded_jobs(transaction).get(job.name)
    used, parent = [each.version for each in in_use_of(transaction, releases)], parent_of(job)
    if parent is not None:  # Version 0 is then compared in place of the release that it came from.
        others = (r for r in in_use(line_of(transaction, parent["model"])) if r not in releases)
        used += [0] * any(stands_for(job, each) for each in others)
    return ReleasedVersions(
        in_use=tuple(dict.fromkeys(used)),
        kept=tuple(dict.fromkeys(each.version for each in alive)),
        decayed_at=0 if decayed_at is None else int(decayed_at.timestamp()),
        taken_back=tuple(rolled_back(releases)),
    )
