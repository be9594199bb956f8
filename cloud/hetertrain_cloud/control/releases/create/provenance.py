"""Collects what made a release, for its card."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

from hetertrain_cloud.control.db.tables import Job, Json, Release
from hetertrain_cloud.control.releases.create.facts import ABOUT, CONTRIBUTOR, GROUP, Facts
from hetertrain_cloud.control.releases.releases import contributors
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.code_record import CODES_NOTE, code_at
from hetertrain_core.releases.packages.packages import PackageFile

PAGE_VERSIONS = 500


def facts_of(stores: Stores, job: Job, name: str) -> Facts:
    """Return the facts to seal. This reads the job's whole history, which may take seconds.

    A private job's contributors stay those of the release's origin, so its card discloses no more.
    """
    with stores.database.read() as transaction:  # A vehicle may have been forgotten meanwhile.
        release = transaction.get_one(Release, name)
    origin, history = release.origin, stores.history(job.name)
    code = code_at(history, release.version).code
    package = stores.files.fetch(origin.package) if origin.package else None
    shares, counted = origin.contributors, None
    if not job.specification.get("privacy"):
        records = (
            each for each in CODES_NOTE.read(history) if each.code.generation == code.generation
        )
        first = min((each.first_version for each in records), default=0)
        shares, counted = _all_contributors(
            history, first if code.generation else 0, release.version
        )
    about = {
        "job": release.job,
        "task": job.task_of(code.number),
        "code": package and PackageFile.read(package).archive_digest,
        "counted": counted,
        "digest": origin.digest,
        "parameters": origin.parameters,
        "parent": origin.parent,
        "data": origin.data,
        "privacy": origin.privacy,
        "coverage": origin.coverage,
        "accepted": [each.as_json() for each in origin.accepted],
    }
    # A group's problems name vehicles, which could then not be erased.
    groups = {
        label: {key: value for key, value in group.items() if key != "problems"}
        for label, group in origin.groups.items()
    }
    return {ABOUT: about, GROUP: groups, CONTRIBUTOR: shares}


def _all_contributors(history: JobHistory, start: int, last: int) -> tuple[dict[str, float], Json]:
    """Return the nodes' shares in the versions after ``start``, and which of these are kept."""
    seen: list[tuple[int, float]] = []

    def rows() -> Iterator[dict[str, Any]]:
        while page := history.after(seen[-1][0] if seen else start, PAGE_VERSIONS):
            for row in page:
                if row["version"] > last:
                    return
                seen.append((row["version"], row["at"]))
                yield row

    shares = contributors(rows())
    if not seen:
        return shares, {"versions": [], "times": [], "is_complete": last <= start}
    ends = seen[0], seen[-1]
    return shares, {
        "versions": [version for version, _ in ends],
        "times": [datetime.fromtimestamp(at, UTC).isoformat(timespec="seconds") for _, at in ends],
        "is_complete": seen[0][0] == start + 1,
    }
