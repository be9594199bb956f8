"""The versions of a job's model: what each was made of, what it measured, and its model."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from pathlib import Path as FilePath
from typing import Annotated, Any

from fastapi import APIRouter, Path, Query
from fastapi.responses import FileResponse

from hetertrain.core.results.outliers import Probed
from hetertrain_cloud.control.api.convention import (
    Caller,
    Limit,
    NameCursor,
    NumberCursor,
    Plane,
    needs,
    page_of,
)
from hetertrain_cloud.control.api.evaluations import evaluation_shown, outlier_shown
from hetertrain_cloud.control.api.jobs import JobName, job_shown, measurements, time_of
from hetertrain_cloud.control.coverage.result import coverage_of
from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.problems import ProblemError, not_found
from hetertrain_cloud.control.db.question_tables import Question
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.findings.outliers import outliers
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.questions.job_results import JobResults
from hetertrain_cloud.control.training import jobs as rules
from hetertrain_cloud.control.training.groups import read_groups
from hetertrain_cloud.control.training.job_code import check_rollback
from hetertrain_cloud.control.training.models import kept, model_file
from hetertrain_cloud.schemas.fields import LabelKey
from hetertrain_cloud.schemas.jobs import JobShown, Measurement
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.versions import (
    Contribution,
    Group,
    ResultShown,
    VersionShown,
    VersionWithContributions,
)
from hetertrain_cloud.store.checkpoints import checkpoint_path
from hetertrain_cloud.store.code_record import CodeRecord, code_among, code_records
from hetertrain_cloud.store.evaluation_record import Record
from hetertrain_cloud.store.privacy_record import VersionPrivacy
from hetertrain_cloud.text import evaluation_text

router = APIRouter(prefix="/api/v1", tags=["jobs"])
READ, WRITE = [needs("versions:read")], [needs("versions:write")]
METRICS_MAX = 5000
VersionNumber = Annotated[int, Path(ge=0, lt=1 << 62, description="the version")]


@router.get("/jobs/{name}/versions", dependencies=READ)
def list_versions(
    name: JobName,
    plane: Plane,
    is_kept: Annotated[bool, Query(description="only versions whose model is kept")] = False,
    is_best: Annotated[bool, Query(description="only the best version")] = False,
    limit: Limit = 50,
    cursor: NumberCursor = None,
) -> Page[VersionShown]:
    """List a job's versions, newest first."""
    with plane.database.read() as transaction:
        job = find(transaction, Job, name)
    history, models = JobResults(plane.stores, job), plane.stores.models(name)
    top = history.best()
    having = {version for version in kept(models) if not is_best or version == top}
    if is_kept or is_best:
        wanted = sorted((v for v in having if cursor is None or v < cursor), reverse=True)
        rows = [row for v in wanted[: limit + 1] if (row := history.row(v)) is not None]
    else:
        rows = history.page(cursor, limit + 1)
    items, next_cursor = page_of(rows, limit, lambda row: int(row["version"]))
    records = history.evaluations(row["version"] for row in items)
    costs = history.costs(row["version"] for row in items)
    task = partial(_task, job, code_records(history))
    shown = (_version(job, row, having, top, records, costs) | task(row) for row in items)
    return Page(items=list(map(VersionShown.model_validate, shown)), next_cursor=next_cursor)


@router.get("/jobs/{name}/metrics", dependencies=READ)
def list_metrics(
    name: JobName,
    plane: Plane,
    limit: Annotated[
        int, Query(ge=1, le=METRICS_MAX, description="how many, the newest; without points")
    ] = 500,
    points: Annotated[
        int | None,
        Query(
            ge=2,
            le=METRICS_MAX,
            description="all of the job's, thinned evenly to at most this many; without limit",
        ),
    ] = None,
    after: Annotated[
        int | None,
        Query(ge=-1, lt=1 << 62, description="the oldest above this version; -1: from the first"),
    ] = None,
) -> list[Measurement]:
    """List a job's measurements, oldest first, to be drawn."""
    with plane.database.read() as transaction:
        job = find(transaction, Job, name)
    history = JobResults(plane.stores, job)
    if after is not None:
        if points is not None:
            raise ProblemError(422, "request_invalid", "give after or points, not both")
        return measurements(history, history.metrics_after(after, limit))
    rows = history.metrics(limit) if points is None else history.thinned_metrics(points)
    return measurements(history, rows)


@router.get("/jobs/{name}/versions/{version}", dependencies=READ)
def show_version(name: JobName, version: VersionNumber, plane: Plane) -> VersionWithContributions:
    """Show a version and the updates that went into it."""
    with plane.database.read() as transaction:
        job = find(transaction, Job, name)
    history, models = JobResults(plane.stores, job), plane.stores.models(name)
    row = history.row(version)
    if row is None:
        raise not_found("version", version)
    records, costs = history.evaluations([version]), history.costs([version])
    shown = _version(job, row, kept(models), history.best(), records, costs)
    shown |= _task(job, code_records(history), row)
    shown["coverage"], _ = coverage_of(plane.stores, job, version)
    total = sum(weight for *_, weight in row["contributions"])
    contributions = [
        Contribution(
            node=node,
            seq=seq,
            base_version=base,
            lag=version - 1 - base,
            examples=examples,
            steps=steps,
            weight=weight,
            share=round(weight / total, 6) if total else 0.0,
        )
        for node, seq, base, examples, steps, weight in row["contributions"]
    ]
    return VersionWithContributions.model_validate(shown | {"contributions": contributions})


@router.get("/jobs/{name}/versions/{version}/groups", dependencies=READ)
def list_groups(
    name: JobName,
    version: VersionNumber,
    plane: Plane,
    by: Annotated[
        LabelKey | None, Query(description="only groups by this label", examples=["region"])
    ] = None,
) -> Page[Group]:
    """List what nodes measured of a version, by their labels."""
    with plane.database.read() as transaction:
        find(transaction, Job, name)
    found = read_groups(plane.database, plane.history(name), name, version)
    items = [
        Group(label=label, **each)
        for label, each in found.items()
        if by is None or label.startswith(f"{by}=")
    ]
    return Page(items=items, next_cursor=None)


@router.get("/jobs/{name}/versions/{version}/results", dependencies=READ)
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
    with plane.database.read() as transaction:
        job = find(transaction, Job, name)
    history = JobResults(plane.stores, job)
    if history.row(version) is None:
        raise not_found("version", version)
    if history.subject is not None:
        mine = [each for each in history.questions if each.asked["version"] == version]
        after = sorted((each for each in mine if each.name > (cursor or "")), key=lambda q: q.name)
        questions, next_cursor = page_of(after[: limit + 1], limit, lambda each: each.name)
        return Page(items=list(map(_private_result, questions)), next_cursor=next_cursor)
    record = history.evaluations([version], "nodes").get(version)
    names = [] if record is None else list(record.summary.figures)
    pooled = () if record is None else record.summary.pooled
    rows = history.results(version, cursor or "", limit + 1)
    results, next_cursor = page_of(rows, limit, lambda result: result.node)
    differing = {each.node: outlier_shown(each) for each in outliers(plane.stores, job)}
    items = [
        ResultShown.of(
            each,
            metrics={metric: each.value(metric) for metric in each.metrics},
            problem=each.problem(dict.fromkeys([*names, *each.metrics]), pooled),
            question=None,
            basis=None,
            agreement=each.agreement if isinstance(each, Probed) else None,
            outlier=differing.get(each.node),
        )
        for each in results
    ]
    return Page(items=items, next_cursor=next_cursor)


def _private_result(question: Question) -> ResultShown:
    figures = question.result[0] if question.result else None
    problems = [question.problem or f"it is {question.state}"]
    return ResultShown(
        node=", ".join(map("=".join, question.labels.items())) or "all vehicles",
        metrics={} if figures is None else {figures["name"]: figures["mean"]["value"]},
        examples=0,
        problem="; ".join(problems if figures is None else evaluation_text.warnings(figures)),
        question=question.name,
        basis=None if figures is None else evaluation_text.basis(figures),
    )


@router.head(
    "/jobs/{name}/versions/{version}/model", response_class=FileResponse, dependencies=READ
)
def ready_model(name: JobName, version: VersionNumber, plane: Plane) -> FileResponse:
    """Make a version's model ready to be downloaded or rolled back to; it stays while eight others
    are asked for.
    """
    return download_model(name, version, plane)


@router.get(
    "/jobs/{name}/versions/{version}/model",
    response_class=FileResponse,
    dependencies=READ,
    responses={
        200: {
            "description": "the model, safetensors; honours Range and If-Range",
            "content": {"application/octet-stream": {}},
        },
        206: {
            "description": "the requested byte range",
            "content": {"application/octet-stream": {}},
        },
    },
)
def download_model(name: JobName, version: VersionNumber, plane: Plane) -> FileResponse:
    """Download a version's model as safetensors."""
    path = _require_model(plane, name, version)
    filename = f"{name}-{checkpoint_path(FilePath(), version).name}"
    return FileResponse(path, media_type="application/octet-stream", filename=filename)


@router.post("/jobs/{name}/versions/{version}/promote", dependencies=WRITE)
def promote_version(
    name: JobName, version: VersionNumber, caller: Caller, plane: Plane
) -> JobShown:
    """Keep a version's model for good."""
    _require_model(plane, name, version, is_promoted=True)
    with plane.change(caller.name) as change:
        job = rules.promote(change, name, version)
    return job_shown(plane, job)


@router.post("/jobs/{name}/versions/{version}/rollback", dependencies=WRITE)
def roll_back(name: JobName, version: VersionNumber, caller: Caller, plane: Plane) -> JobShown:
    """Continue from an older version: its model becomes the job's next version, in a new run."""
    model = _require_model(plane, name, version)
    with plane.database.read() as transaction:
        job = find(transaction, Job, name)
    check_rollback(plane.stores, job, version, model)
    with plane.change(caller.name) as change:
        job = rules.roll_back(change, name, version)
    return job_shown(plane, job)


def _require_model(
    plane: ControlPlane, name: str, version: int, *, is_promoted: bool = False
) -> FilePath:
    """Return a version's model; writing it takes a while, so no transaction is open meanwhile."""
    with plane.database.read() as transaction:
        find(transaction, Job, name)
    return model_file(plane.stores.models(name), version, is_promoted=is_promoted)


def _task(job: Job, codes: list[CodeRecord], row: dict[str, Any]) -> dict[str, str | None]:
    return {"task": job.task_of(code_among(codes, row["version"]).code.number)}


def _version(
    job: Job,
    row: dict[str, Any],
    having: set[int],
    top: int | None,
    records: dict[int, Record],
    costs: dict[int, VersionPrivacy],
) -> dict[str, Any]:
    cost = costs.get(row["version"])
    same = (
        *("version", "seconds", "elapsed_seconds", "sync", "run_id", "digest", "package"),
        *("rolled_back_to", "metrics", "num_updates", "num_nodes"),
    )
    return {name: row[name] for name in same} | {
        "lineage": row["run_id"],
        "at": time_of(row["at"]),
        "parameters": row["parameters"] or {},
        "evaluation": evaluation_shown(records.get(row["version"])),
        "is_kept": row["version"] in having,
        "is_promoted": row["version"] in job.promoted,
        "is_best": row["version"] == top,
        "privacy": None if cost is None else asdict(cost),
    }
