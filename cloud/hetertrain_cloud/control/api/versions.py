"""The versions of a job's model: what each was made of, what it measured, and its model."""

from pathlib import Path as FilePath
from typing import Annotated

from fastapi import Depends, Path, Query
from fastapi.responses import FileResponse

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.api.convention import (
    Caller,
    Limit,
    NameCursor,
    NumberCursor,
    Plane,
    Router,
    binary,
    needs,
)
from hetertrain_cloud.control.api.jobs import JobName
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs import versions
from hetertrain_cloud.control.jobs.groups import read_groups
from hetertrain_cloud.control.jobs.headline import job_headline
from hetertrain_cloud.control.jobs.spread import read_spread
from hetertrain_cloud.control.operations import version_view
from hetertrain_cloud.control.operations.job_view import job_shown
from hetertrain_cloud.control.queries.evaluation_view import measurements
from hetertrain_cloud.control.queries.job_results import JobResults
from hetertrain_cloud.control.queries.named_versions import version_number
from hetertrain_cloud.schemas.fields import VERSION_WORDS, LabelKey, VersionName
from hetertrain_cloud.schemas.jobs import JobShown, Measurement
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.spread import Spread
from hetertrain_cloud.schemas.versions import (
    Group,
    Milestones,
    ResultShown,
    VersionShown,
    VersionWithContributions,
)
from hetertrain_cloud.store.checkpoints import checkpoint_path
from hetertrain_core.protocol.messages import MetricName

router = Router("versions")
READ, WRITE = needs("versions:read"), needs("versions:write")
METRICS_MAX = 5000
_MODEL = {
    200: binary("the model, safetensors; honours Range and If-Range"),
    206: binary("the requested byte range"),
}


def _number_in_path(
    name: JobName, version: Annotated[VersionName, Path(description=VERSION_WORDS)], plane: Plane
) -> int:
    return version_number(plane.stores, name, version)


VersionNumber = Annotated[int, Depends(_number_in_path)]


@router.serve(routes.list_versions, READ)
def list_versions(
    name: JobName,
    plane: Plane,
    is_kept: Annotated[bool, Query(description="only versions whose model is available")] = False,
    is_best: Annotated[bool, Query(description="only the best version")] = False,
    limit: Limit = 50,
    cursor: NumberCursor = None,
) -> Page[VersionShown]:
    """List a job's versions, newest first."""
    return version_view.page(plane.stores, name, limit, cursor, is_kept=is_kept, is_best=is_best)


@router.serve(routes.list_metrics, READ)
def list_metrics(
    name: JobName,
    plane: Plane,
    limit: Annotated[
        int,
        Query(
            ge=1, le=METRICS_MAX, description="how many of the newest to return; not with points"
        ),
    ] = 500,
    points: Annotated[
        int | None,
        Query(
            ge=2,
            le=METRICS_MAX,
            description="return the whole history, thinned evenly to at most this many; not with "
            "limit",
        ),
    ] = None,
    after: Annotated[
        int | None,
        Query(
            ge=-1,
            lt=1 << 62,
            description="return the oldest ones after this version; -1: from the first",
        ),
    ] = None,
) -> list[Measurement]:
    """List a job's measurements, oldest first, for charts."""
    job = plane.database.find(Job, name)
    history = JobResults(plane.stores, job)
    if after is not None:
        if points is not None:
            raise ProblemError(422, "request_invalid", "give after or points, not both")
        return measurements(history, history.metrics_after(after, limit))
    rows = history.metrics(limit) if points is None else history.thinned_metrics(points)
    return measurements(history, rows)


@router.serve(routes.show_milestones, READ)
def show_milestones(
    name: JobName,
    caller: Caller,
    plane: Plane,
    after: Annotated[
        int,
        Query(ge=-1, lt=1 << 62, description="only changes after this version, such as `until`"),
    ] = -1,
) -> Milestones:
    """Show which of a job's versions were released, where its parameters changed, and where it
    was rolled back.
    """
    may = "releases:read" in caller.rights
    return version_view.milestones(plane.stores, name, after, with_releases=may)


@router.serve(routes.show_version, READ)
def show_version(name: JobName, version: VersionNumber, plane: Plane) -> VersionWithContributions:
    """Show a version and the updates that went into it."""
    return version_view.details(plane.stores, name, version)


@router.serve(routes.list_groups, READ)
def list_groups(
    name: JobName,
    version: VersionNumber,
    plane: Plane,
    by: Annotated[
        LabelKey | None, Query(description="only groups by this label", examples=["region"])
    ] = None,
) -> Page[Group]:
    """List a version's metrics, grouped by the nodes' labels."""
    plane.database.find(Job, name)
    found = read_groups(plane.database, plane.history(name), name, version)
    items = [
        Group(label=label, **each)
        for label, each in found.items()
        if by is None or label.startswith(f"{by}=")
    ]
    return Page(items=items, next_cursor=None)


@router.serve(routes.show_spread, READ)
def show_spread(
    name: JobName,
    version: VersionNumber,
    plane: Plane,
    metric: Annotated[MetricName | None, Query(description="default: the headline metric")] = None,
) -> Spread:
    """Show how a version's metric is spread over the vehicles that have evaluated it. It counts
    none for a private job, or for a version whose model is no longer kept.
    """
    headline = job_headline(plane.stores, plane.database.find(Job, name)).headline
    return read_spread(plane.history(name), headline, version, metric)


@router.serve(routes.list_results, READ)
def list_results(
    name: JobName,
    version: VersionNumber,
    plane: Plane,
    limit: Limit = 50,
    cursor: NameCursor = None,
) -> Page[ResultShown]:
    """List each node's evaluation of a version; results are kept as long as its model. A private
    job has one row for each evaluation instead.
    """
    return version_view.node_results(plane.stores, name, version, limit, cursor)


@router.serve_file(routes.ready_model, READ)
def ready_model(name: JobName, version: VersionNumber, plane: Plane) -> FileResponse:
    """Prepare a version's model for a download or a rollback. It stays available while up to eight
    others are requested.
    """
    return download_model(name, version, plane)


@router.serve_file(routes.download_model, READ, responses=_MODEL)
def download_model(name: JobName, version: VersionNumber, plane: Plane) -> FileResponse:
    """Download a version's model as safetensors."""
    path = versions.require_model(plane.stores, name, version)
    filename = f"{name}-{checkpoint_path(FilePath(), version).name}"
    return FileResponse(path, media_type="application/octet-stream", filename=filename)


@router.serve(routes.keep_version, WRITE)
def keep_version(name: JobName, version: VersionNumber, caller: Caller, plane: Plane) -> JobShown:
    """Keep a version's model permanently."""
    return job_shown(plane, versions.keep(plane.stores, caller.name, name, version))


@router.serve(routes.roll_back, WRITE)
def roll_back(name: JobName, version: VersionNumber, caller: Caller, plane: Plane) -> JobShown:
    """Roll a job back to an older version: its model becomes the job's next version, in a new
    run.
    """
    return job_shown(plane, versions.roll_back(plane.stores, caller.name, name, version))
