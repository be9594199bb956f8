"""Jobs: what each is to do, how it goes, and what it refused."""

from collections.abc import Iterator
from typing import Annotated, Literal

from fastapi import Depends, Path, Query, Response
from fastapi.responses import FileResponse

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.access.users import Principal
from hetertrain_cloud.control.api.convention import (
    Caller,
    IfMatch,
    Limit,
    NameCursor,
    NumberCursor,
    Plane,
    Router,
    binary,
    needs,
    set_etag,
)
from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.jobs import job_code
from hetertrain_cloud.control.jobs import jobs as rules
from hetertrain_cloud.control.jobs.parameters import schema_of
from hetertrain_cloud.control.jobs.refusals import refusal_page
from hetertrain_cloud.control.operations import jobs as operations
from hetertrain_cloud.control.operations.initial_model import SettledSpecification
from hetertrain_cloud.control.operations.job_view import job_page, job_shown
from hetertrain_cloud.control.operations.model_sources import ModelSource, opened, right_for
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.fields import Name, like
from hetertrain_cloud.schemas.job_specification import ModelInCloud
from hetertrain_cloud.schemas.jobs import (
    ConversionShown,
    JobForm,
    JobPage,
    JobShown,
    RefusalPage,
    UploadedCode,
)

router = Router("jobs")
READ, WRITE = needs("jobs:read"), needs("jobs:write")
JobName = Annotated[Name, Path(description="the job's name")]


@router.serve(routes.show_job_schema, READ)
def show_job_schema(
    plane: Plane,
    job: Annotated[
        Name | None,
        Query(description="with the parameters of this job's task, if it declares them"),
    ] = None,
) -> JobForm:
    """Describe a job's options, for building forms. TOML files use the same keys."""
    schema, parameters = rules.JobSpecification.model_json_schema(), None
    if job is not None:
        with plane.database.read() as transaction:
            known = find(transaction, Job, job).specification
        if known["task"] is not None:
            parameters = schema_of(known["task"], plane.stores.package(known.get("package")))
    return JobForm(specification=schema, parameters=parameters, presets=rules.presets())


@router.get("/uploaded-code", dependencies=[READ])
def list_uploaded_code(plane: Plane) -> list[UploadedCode]:
    """List the jobs whose uploaded code a new job can use, the newest first."""
    return job_code.uploaded_code(plane.database)


@router.serve(routes.list_jobs, READ)
def list_jobs(
    plane: Plane,
    sort: Annotated[
        Literal["name", "state"],
        Query(description="`state`: those set to run first, then paused ones; each by name"),
    ] = "name",
    limit: Limit = 50,
    cursor: NameCursor = None,
) -> JobPage:
    """List jobs."""
    return job_page(plane, limit, cursor, is_by_name=sort == "name")


@router.serve(routes.create_job, WRITE, status_code=201)
def create_job(body: rules.NewJob, caller: Caller, plane: Plane) -> JobShown:
    """Create a job without starting it. Creating the same job again changes nothing. The cloud
    builds a package's model and converts `initial_model` to it, which may take a minute. It refuses
    a model that no vehicle could train, and a private job's that cannot train privately.
    """
    _require_source(caller, body.specification.initial_model)
    return _with_model(plane, *operations.create_job(plane, caller.name, body))


def _require_source(caller: Principal, source: str | None) -> None:
    if right := right_for(source):
        caller.require(right)


def _with_model(plane: ControlPlane, job: Job, settled: SettledSpecification) -> JobShown:
    """Show a job, with what a request has found about its model."""
    made = settled.conversion if settled.started_from else None
    found = {
        "model_warnings": list(settled.warnings),
        "started_from": settled.started_from,
        "conversion": made and ConversionShown(**made.model_dump(mode="json")),
    }
    return job_shown(plane, job).model_copy(update=found)


def _source_in_path(
    source: Annotated[
        ModelInCloud,
        Path(description="job:NAME, job:NAME@VERSION or release:NAME", examples=["job:fuel"]),
    ],
    caller: Caller,
    plane: Plane,
) -> Iterator[ModelSource]:
    """Lend the file until it has been sent."""
    _require_source(caller, source)
    with opened(plane.stores, source) as found:
        yield found


@router.serve_file(
    routes.download_initial_model, READ, responses={200: binary("the model, safetensors")}
)
def download_initial_model(found: Annotated[ModelSource, Depends(_source_in_path)]) -> FileResponse:
    """Download the weights that an `initial_model` names, before their conversion. A job's version
    also needs the right `versions:read`, and a release `releases:read`.
    """
    return FileResponse(found.file, media_type="application/octet-stream")


@router.serve(routes.show_job, READ)
def show_job(name: JobName, plane: Plane, response: Response) -> JobShown:
    """Show a job, and what it waits for."""
    job = plane.database.find(Job, name)
    set_etag(response, job.revision)
    return job_shown(plane, job)


@router.serve(routes.change_job, WRITE)
def change_job(
    name: JobName,
    body: rules.JobSpecification,
    caller: Caller,
    plane: Plane,
    response: Response,
    if_match: IfMatch = None,
    accept: Annotated[
        rules.JobRefusal | None, Query(description="go ahead despite the refusal with this code")
    ] = None,
) -> JobShown:
    """Change a job's options or code. `x-applies` in the job schema says when each takes effect:
    `live` and `restart` within seconds, the latter by a restart of the job's aggregator; `code`
    once `waiting_for` is no longer `code_changing`; `beginning` only with a new model.
    """
    _require_source(caller, body.initial_model)
    job, settled = operations.change_job(
        plane, caller.name, name, body, if_match, [accept] if accept else []
    )
    set_etag(response, job.revision)
    return _with_model(plane, job, settled)


@router.serve(routes.delete_job, WRITE)
def delete_job(
    name: JobName,
    caller: Caller,
    plane: Plane,
    confirm: Annotated[
        bool, Query(description="delete it even if it has the only copy of a trained model")
    ] = False,
) -> None:
    """Delete a job that does not run, with all its versions and models."""
    operations.delete_job(plane, caller.name, name, is_confirmed=confirm)


@router.serve(routes.start_job, WRITE)
def start_job(name: JobName, caller: Caller, plane: Plane) -> JobShown:
    """Start a job, or continue one that is paused, stopped or completed; within seconds."""
    return _order(plane, caller.name, name, "start")


@router.serve(routes.pause_job, WRITE)
def pause_job(name: JobName, caller: Caller, plane: Plane) -> JobShown:
    """Pause a running job, within seconds, whether or not its nodes are online."""
    return _order(plane, caller.name, name, "pause")


@router.serve(routes.stop_job, WRITE)
def stop_job(name: JobName, caller: Caller, plane: Plane) -> JobShown:
    """Stop a job, within seconds, whether or not its nodes are online."""
    return _order(plane, caller.name, name, "stop")


def _order(plane: ControlPlane, actor: str, name: str, action: rules.Action) -> JobShown:
    with plane.change(actor) as change:
        job = rules.order(change, name, action)
    return job_shown(plane, job)


@router.serve(routes.list_refusals, READ)
def list_refusals(
    name: JobName,
    plane: Plane,
    node: Annotated[Name | None, Query(description="filter by node")] = None,
    reason: Annotated[
        str | None,
        like(r"[a-z_]{1,64}", "the code of a reason"),
        Query(description="filter by reason"),
    ] = None,
    limit: Limit = 50,
    cursor: NumberCursor = None,
) -> RefusalPage:
    """List what the job's aggregator refused, newest first. Gateways keep their own refusals."""
    return refusal_page(plane.stores, name, limit, cursor, node=node, reason=reason)
