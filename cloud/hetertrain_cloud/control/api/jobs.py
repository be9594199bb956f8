"""Jobs: what each is to do, how it goes, and what it refused."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Path, Query, Response
from sqlalchemy import func, select

from hetertrain.core.results.evaluation import NAMED_MAX, Headline
from hetertrain.ota.lifecycle import Phase
from hetertrain_cloud.control.api.convention import (
    Caller,
    IfMatch,
    Limit,
    NameCursor,
    NumberCursor,
    Plane,
    check_revision,
    needs,
    page_of,
    set_etag,
)
from hetertrain_cloud.control.api.evaluations import (
    comparison_shown,
    divergence_shown,
    drift_shown,
    evaluation_shown,
    outlier_shown,
)
from hetertrain_cloud.control.coverage.result import caution, coverage_of, why_not_stopping
from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.declaration import declaration_of, record_of
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.findings.divergence import diverging
from hetertrain_cloud.control.findings.drift import standings_of
from hetertrain_cloud.control.findings.outliers import outliers
from hetertrain_cloud.control.nodes.fleet import Census, most, position_of
from hetertrain_cloud.control.operations.jobs import delete
from hetertrain_cloud.control.ota.lineage import Parent, find_parent, successor_advice
from hetertrain_cloud.control.ota.released_versions import (
    in_use_of,
    releases_of,
    replacement_of,
    taken_back_versions,
)
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.questions.job_results import JobResults, PrivateRecord
from hetertrain_cloud.control.training import job_code
from hetertrain_cloud.control.training import jobs as rules
from hetertrain_cloud.control.training.doubts import dominated, far_behind, reversed_rule
from hetertrain_cloud.control.training.job_input import check_record, find_declaration
from hetertrain_cloud.control.training.job_libraries import count_libraries, find_libraries
from hetertrain_cloud.control.training.job_state import job_state
from hetertrain_cloud.control.training.parameters import check_parameters, schema_of
from hetertrain_cloud.control.training.private_jobs import (
    budget_warnings,
    check_key_holder,
    end_plan,
    privacy_of,
    privacy_warnings,
)
from hetertrain_cloud.control.training.split import planned_vehicles, split_around
from hetertrain_cloud.control.training.strategies import check_strategy
from hetertrain_cloud.options import StopRule
from hetertrain_cloud.record_options import season_warnings
from hetertrain_cloud.schemas.evaluations import HeadlineShown
from hetertrain_cloud.schemas.fields import Name, like
from hetertrain_cloud.schemas.jobs import (
    ExcludedShown,
    JobForm,
    JobLive,
    JobPage,
    JobShown,
    Measurement,
    OnNodes,
    PartShown,
    PrivacyShown,
    ReasonShown,
    RefusalPage,
    RefusalShown,
    UploadedCode,
    WaitingFor,
)
from hetertrain_cloud.store.code_record import code_at, model_start
from hetertrain_cloud.store.evaluation_record import Record
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.privacy_record import plan_of
from hetertrain_cloud.suitability import examine_job
from hetertrain_cloud.text.refusal_help import explanation

RATE_SECONDS, RATE_SECONDS_MIN = 3600.0, 5.0
RATE_VERSIONS = 50
AT_WORK = ("updates", "flush", "turns")
"""What a job waits for while nothing is wrong with it."""
router = APIRouter(prefix="/api/v1", tags=["jobs"])
READ, WRITE = [needs("jobs:read")], [needs("jobs:write")]
JobName = Annotated[Name, Path(description="the job's name")]


@router.get("/job-schema", dependencies=READ)
def show_job_schema(
    plane: Plane,
    job: Annotated[
        Name | None,
        Query(description="with the parameters of this job's task, if it declares them"),
    ] = None,
) -> JobForm:
    """Describe what can be chosen for a job, for forms; keys in TOML files are the same."""
    schema, parameters = rules.JobSpecification.model_json_schema(), None
    if job is not None:
        with plane.database.read() as transaction:
            known = find(transaction, Job, job).specification
        if known["task"] is not None:
            parameters = schema_of(known["task"], plane.stores.package(known.get("package")))
    return JobForm(specification=schema, parameters=parameters, presets=rules.presets())


@router.get("/uploaded-code", dependencies=READ)
def list_uploaded_code(plane: Plane) -> list[UploadedCode]:
    """List the jobs whose uploaded code a new job can use, the newest first."""
    query = select(Job.name, Job.specification).order_by(Job.created_at.desc(), Job.name)
    with plane.database.read() as transaction:
        return [
            UploadedCode(job=name, specification=rules.JobSpecification(**given))
            for name, given in transaction.execute(query)
            if given.get("package")
        ]


@router.get("/jobs", dependencies=READ)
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
    is_by_name, start = sort == "name", 0
    query = select(Job).order_by(Job.name).where(Job.name > (cursor or ""))
    if not is_by_name:
        start = position_of(cursor)
        query = select(Job).order_by(*rules.running_first()).offset(start)
    with plane.database.read() as transaction:
        rows = transaction.scalars(query.limit(limit + 1)).all()
        total = transaction.scalar(select(func.count()).select_from(Job)) or 0
    jobs, next_cursor = page_of(rows, limit, lambda job: job.name if is_by_name else start + limit)
    items = [job_shown(plane, job, is_listed=True) for job in jobs]
    return JobPage(items=items, next_cursor=next_cursor, total=total)


@router.post("/jobs", status_code=201, dependencies=WRITE)
def create_job(body: rules.NewJob, caller: Caller, plane: Plane) -> JobShown:
    """Add a job, which does not run yet. To add the same job again changes nothing. A private job
    is refused if its model cannot train privately; examining the model may take seconds.
    """
    _check(plane, body.specification)
    if body.check_model:
        job_code.check_initial_model(plane.stores, body.specification)
    with plane.database.read() as transaction:
        known = transaction.get(Job, body.name)
    wanted = body.specification
    declared, warnings = find_declaration(
        wanted, known, lambda: plane.stores.package(wanted.package)
    )
    warnings += _check_model(plane, wanted, is_new=known is None)
    parent = _parent(plane, wanted) if known is None else None
    libraries, lacking = find_libraries(plane.stores.package(wanted.package))
    warnings += successor_advice(body.name, parent) + lacking
    with plane.change(caller.name) as change:
        job = rules.create(change, body, declared)
        job.libraries = libraries
        job.parent = dict(parent) if parent else job.parent
    plane.access_changed.set()
    return job_shown(plane, job).model_copy(update={"model_warnings": warnings})


def _parent(plane: ControlPlane, wanted: rules.JobSpecification) -> Parent | None:
    with plane.database.read() as transaction:
        return find_parent(transaction, plane.files, wanted.initial_model, wanted.generation)


def _check_model(plane: ControlPlane, wanted: rules.JobSpecification, *, is_new: bool) -> list[str]:
    """Refuse a private job's new code if its model cannot train privately; return warnings."""
    if wanted.privacy is None:
        return []
    initial = None if wanted.initial_model is None else plane.files.fetch(wanted.initial_model)
    found = examine_job(wanted, initial, lambda: plane.stores.package(wanted.package))
    if found.obstacles and is_new and not wanted.privacy.allow_untrained:
        anyway = "To use it anyway, create a job with allow_untrained = true in [privacy]"
        raise ProblemError(422, "model_unsuitable", f"{'; '.join(found.obstacles)}. {anyway}")
    return [*found.obstacles, *found.warnings]


def _check(plane: ControlPlane, wanted: rules.JobSpecification) -> None:
    """Refuse missing files, a broken strategy, and parameters that a task does not take."""
    for name in rules.FILE_OPTIONS:
        file = getattr(wanted, name)
        if file is not None and not plane.files.has(file):
            raise ProblemError(422, "file_unknown", f"{name}: upload the file {file} first")
    check_strategy(wanted.strategy_config())
    if wanted.privacy is not None:
        check_key_holder(plane.key_holders, wanted.privacy)
    if wanted.task is not None and wanted.parameters:
        check_parameters(wanted.task, plane.stores.package(wanted.package), wanted.parameters)
    job_code.check_budget(plane.stores, wanted)


@router.get("/jobs/{name}", dependencies=READ)
def show_job(name: JobName, plane: Plane, response: Response) -> JobShown:
    """Show a job, and what it waits for."""
    with plane.database.read() as transaction:
        job = find(transaction, Job, name)
    set_etag(response, job.revision)
    return job_shown(plane, job)


@router.put("/jobs/{name}", dependencies=WRITE)
def change_job(
    name: JobName,
    body: rules.JobSpecification,
    caller: Caller,
    plane: Plane,
    response: Response,
    if_match: IfMatch = None,
) -> JobShown:
    """Give a job other options, or other code. `x-applies` in the job schema says when each takes
    effect: `live` and `restart` within seconds, the latter by a restart of the job's aggregator;
    `code` once `waiting_for` is no longer `code_changing`; `beginning` only with a new model.
    """
    _check(plane, body)
    with plane.database.read() as transaction:
        seen = find(transaction, Job, name)
    check_revision(if_match, seen.revision)
    job_code.check_metrics(plane.stores, seen, body)
    declared, warnings = find_declaration(body, seen, lambda: plane.stores.package(body.package))
    check_record(body, declared)  # Before a model is kept for the change.
    trained, has_begun = None, job_code.has_begun(plane.stores, seen)
    libraries = seen.libraries
    if rules.changes_code(seen, body):
        job_code.check_change(plane.stores, seen, body)
        libraries, lacking = find_libraries(plane.stores.package(body.package))
        warnings += _check_model(plane, body, is_new=True) + lacking
        trained = job_code.keep_trained(plane.stores, name)
    parent = seen.parent
    is_new_model = body.generation != seen.specification.get("generation", 0)
    if is_new_model or (rules.changes_code(seen, body) and not has_begun):
        parent = (found := _parent(plane, body)) and dict(found)
    with plane.change(caller.name) as change:
        job = change.find(Job, name)
        check_revision(if_match, job.revision)
        job.parent, job.libraries = parent, libraries
        if job.codes != seen.codes:
            raise conflict("code_changing", f"the code of {name} has changed meanwhile: try again")
        rules.reconfigure(change, job, body, has_begun=has_begun or job.trains, declared=declared)
        if trained is not None:
            rules.promote(change, name, trained)
    plane.access_changed.set()
    set_etag(response, job.revision)
    return job_shown(plane, job).model_copy(update={"model_warnings": warnings})


@router.delete("/jobs/{name}", status_code=204, dependencies=WRITE)
def delete_job(name: JobName, caller: Caller, plane: Plane) -> None:
    """Delete a job that does not run, with all its versions and models."""
    plan = plan_of(plane.history(name))
    with plane.change(caller.name) as change:
        privacy = privacy_of(change.find(Job, name))
        delete(change, name, None if plane.objects else plane.jobs_directory)
    plane.access_changed.set()
    rules.clean_up(plane.jobs_directory)
    if privacy is not None and plan:
        end_plan(plane.key_holders, privacy, plan)


@router.post("/jobs/{name}/start", dependencies=WRITE)
def start_job(name: JobName, caller: Caller, plane: Plane) -> JobShown:
    """Start a job, or continue one that is paused, stopped or completed; within seconds."""
    return _order(plane, caller.name, name, "start")


@router.post("/jobs/{name}/pause", dependencies=WRITE)
def pause_job(name: JobName, caller: Caller, plane: Plane) -> JobShown:
    """Pause a running job, within seconds, whether or not its nodes are online."""
    return _order(plane, caller.name, name, "pause")


@router.post("/jobs/{name}/stop", dependencies=WRITE)
def stop_job(name: JobName, caller: Caller, plane: Plane) -> JobShown:
    """Stop a job, within seconds, whether or not its nodes are online."""
    return _order(plane, caller.name, name, "stop")


def _order(plane: ControlPlane, actor: str, name: str, action: rules.Action) -> JobShown:
    with plane.change(actor) as change:
        job = rules.order(change, name, action)
    return job_shown(plane, job)


@router.get("/jobs/{name}/refusals", dependencies=READ)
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
    """List what the job's aggregator refused, newest first; what gateways refused is with them."""
    with plane.database.read() as transaction:
        find(transaction, Job, name)
    history = plane.history(name)
    rows = history.refusals(limit + 1, before=cursor, node=node, reason=reason)
    items, next_cursor = page_of(rows, limit, lambda row: int(row["number"]))
    since = history.refusals_since()
    return RefusalPage(
        items=[
            RefusalShown.model_validate(row | {at: time_of(row[at]) for at in ("at", "first_at")})
            for row in items
        ],
        next_cursor=next_cursor,
        by_reason=[_reason(*each) for each in history.refused_by_reason(node, reason).items()],
        since=None if since is None else time_of(since),
    )


def _reason(code: str, count: int) -> ReasonShown:
    means = explanation(code)
    return ReasonShown(reason=code, count=count, explanation=means.text, advice=means.advice)


def job_shown(plane: ControlPlane, job: Job, *, is_listed: bool = False) -> JobShown:
    """Describe a job as it is now."""
    census, history = plane.fleet.census(plane.now()), JobResults(plane.stores, job)
    nodes = census.job(job.name)
    standing = job_state(plane.stores, job, census, plane.live)
    code, text = standing.waiting
    newest = next(iter(measurements(history, history.metrics(1))), None)
    status, top, headline = plane.live.status(job.name), history.best(), history.headline()
    versions = (-1 if top is None else top, -1 if newest is None else newest.version)
    of_best, of_newest = map(history.evaluations(versions).get, versions)
    rounds = history.newest_evaluations("nodes", 3)
    on_nodes = next((each for each in rounds if each.is_complete), None)
    version, num_eligible = history.newest(), census.num_eligible(job)
    cost = None
    if version is not None and history.subject is not None:
        cost = history.costs([version]).get(version)
    is_spent = cost is not None and cost.batch >= cost.batches
    can_continue = privacy_of(job) is None or not (is_spent or job.state == "completed")
    if not can_continue and job.wanted != "running":
        text = f"the job is {job.wanted}: {rules.PLAN_ENDED}"
    # From its first report on, the job itself lowers what its vehicles have left.
    is_unspent = not version and not (status and status.open_updates)
    start = model_start(history) if job.excluded else 0
    split, differing = _split(plane, job, census), outliers(plane.stores, job)
    withdrawn = taken_back_versions(plane.database, job) if job.excluded else set()
    divergence = diverging(plane.stores, job, plane.live)
    standings = standings_of(plane.stores, job, is_diverging=divergence is not None)
    record, span, used = record_of(job), census.recording_span(job), _in_use(plane, job)
    coverage, dropouts = coverage_of(plane.stores, job, top)
    if (blocked := why_not_stopping(plane.stores, job, of_newest)) and code in AT_WORK:
        code, text, blocked = "coverage", blocked, ""
    # While a job runs, vehicles that are merely parked may still come.
    is_doubtful = coverage is not None and (coverage.is_biased or not job.trains)
    cautions = caution(coverage) if version and is_doubtful and code != "coverage" else []
    with plane.database.read() as transaction:
        replaced_by = replacement_of(transaction, job)
    return JobShown.of(
        job,
        coverage=coverage,
        dropouts=dropouts,
        libraries=None if is_listed else count_libraries(plane.database, job),
        replaced_by=replaced_by,
        can_continue=can_continue,
        state=standing.state,
        supervisor=standing.supervisor,
        version=version,
        model_warnings=[],
        excluded=[
            ExcludedShown(
                node=node,
                sound_version=sound if (sound or 0) >= start and sound not in withdrawn else None,
            )
            for node, sound in sorted((job.excluded or {}).items())
        ],
        included=job.included or [],
        privacy=None if cost is None else PrivacyShown.of(cost),
        best=top,
        code_since=code_at(history).first_version,
        released=list(dict.fromkeys(each.version for each in used if each.state != Phase.SHADOW)),
        releases_in_use=[each.name for each in used],
        headline=None if headline is None else HeadlineShown.of(headline),
        best_metrics={} if top is None else history.measured(top),
        best_evaluation=evaluation_shown(of_best),
        newest_evaluation=evaluation_shown(of_newest),
        node_evaluation=evaluation_shown(on_nodes),
        candidate=evaluation_shown(next((e for e in rounds[:1] if not e.is_complete), None)),
        warnings=[
            *filter(None, (standing.problem, standing.loss)),
            *([blocked] if blocked else cautions),
            *(budget_warnings(job, census) if is_unspent else ()),
            *(() if version else privacy_warnings(job, num_eligible, plane.key_holders)),
            *history.warnings(plane.key_holders),
            *_pending(job, history),
            *_quorum_warnings(job, split),
            *season_warnings(record, span),
            *(() if top is None else far_behind(history, top, top)),
            *dominated(job.name, of_newest),
            *_warnings(job, headline, of_newest),
        ],
        outliers=[outlier_shown(each) for each in differing[:NAMED_MAX]],
        num_outliers=len(differing),
        divergence=divergence_shown(divergence),
        drift=drift_shown(standings),
        comparison=comparison_shown(standings),
        versions_per_hour=_versions_per_hour(job, history, plane.now()),
        waiting_for=WaitingFor(
            code=code,
            text=text,
            summary=status.waiting_for if status and status.waiting_code == code else text,
        ),
        nodes_eligible=num_eligible,
        vehicles_eligible=census.num_vehicles(job),
        nodes_online=nodes.online,
        split=split,
        nodes_by_doing=most(nodes.by_doing),
        input=declared.input if (declared := declaration_of(job)) else None,
        record=record,
        recording=census.recording(job),
        recording_span=span,
        is_new=rules.is_new(job) and not version,
        newest=newest,
        on_nodes=[
            OnNodes.of(figure, metric=name)
            for name, figure in sorted(on_nodes.summary.figures.items() if on_nodes else ())
        ],
        live=None if status is None else JobLive.of(status),
    )


def _in_use(plane: ControlPlane, job: Job) -> list[Release]:
    if not job.promoted:  # A release promotes its version.
        return []
    with plane.database.read() as transaction:
        own = releases_of(transaction, job)
        return [each for each in own if each.state == Phase.SHADOW] + in_use_of(transaction, own)


def _split(plane: ControlPlane, job: Job, census: Census) -> list[PartShown]:
    if not job.trains:
        return []
    with plane.database.read() as transaction:
        running = transaction.scalars(select(Job).where(Job.wanted == "running")).all()
    return [
        PartShown(
            job=part.job.name,
            vehicles=part.vehicles,
            priority=part.job.specification.get("priority", 0),
            yields=part.job.yields,
            planned=planned_vehicles(part.job) or None,
        )
        for part in split_around(job, running, census)
    ]


def _quorum_warnings(job: Job, split: list[PartShown]) -> list[str]:
    needed = job.specification.get("evaluation_nodes") or 0
    return [
        f"evaluation_nodes is {needed:,}, but the job's share of the fleet is {part.vehicles:,}, "
        "so no evaluation on nodes can complete"
        for part in split
        if part.job == job.name and 0 < part.vehicles < needed
    ]


def _pending(job: Job, history: JobHistory) -> list[str]:
    trained = history.parameters(history.newest() or -1)
    if trained is None or json.loads(trained) == job.specification.get("parameters", {}):
        return []
    used = trained if json.loads(trained) else "the task's defaults"
    return [f"the job's parameters have not taken effect yet: its newest version has {used}"]


def _warnings(job: Job, headline: Headline | None, newest: Record | None) -> list[str]:
    found = [headline.warning] if headline is not None and headline.warning else []
    rule = job.specification.get("stop_when")
    found += reversed_rule("stop_when", rule, headline)
    if newest is None:
        return found
    summary = newest.summary
    lacks = f"version {newest.version} has no value of"
    has = f"(it has {', '.join(summary.figures) or 'no metric'})"
    if headline is not None and headline.name not in summary.figures:
        found.append(f"{lacks} the headline metric {headline.name} {has}, so it cannot be the best")
    if rule and (metric := StopRule.parse(rule).metric) not in summary.figures:
        found.append(f"{lacks} {metric} {has}, so stop_when cannot end the job")
    if summary.differing:
        names = ", ".join(summary.differing)
        found.append(f"no node has the job's frozen tensors ({names}), so a release is refused")
    if summary.approximate:
        found.append(
            f"{summary.approximate} of {summary.answered} nodes have an older agent, which "
            "evaluates its own copy of a version, so figures are approximate: update the agents"
        )
    return found


def _versions_per_hour(job: Job, history: JobHistory, now: datetime) -> float | None:
    """Count the versions of the newest hour since the job was started; if they are many, only the
    newest of them. None: it does not run, or it is too early to say.
    """
    times = history.times(RATE_VERSIONS + 1)
    if job.wanted != "running" or not times:
        return None
    since = max(times[0], now.timestamp() - RATE_SECONDS, job.state_at.timestamp())
    num = len(times) - 1 if since == times[0] else sum(at > since for at in times)
    seconds = now.timestamp() - since
    return round(num * RATE_SECONDS / seconds, 1) if seconds >= RATE_SECONDS_MIN else None


def measurements(history: JobHistory, rows: list[dict[str, Any]]) -> list[Measurement]:
    """Describe measurements by their rows in the history."""
    records = history.evaluations(row["version"] for row in rows) if rows else {}
    return [_measurement(row, records.get(row["version"])) for row in rows]


def _measurement(row: dict[str, Any], record: Record | None) -> Measurement:
    first = None if record is None else next(iter(record.summary.figures.values()), None)
    noisy = record.estimates.items() if isinstance(record, PrivateRecord) else ()
    return Measurement(
        version=row["version"],
        at=time_of(row["at"]),
        elapsed_seconds=row["elapsed_seconds"],
        uplink_bytes=row["traffic"]["uplink_bytes"],
        metrics=row["metrics"],
        nodes=None if first is None else first.nodes,
        examples=None if first is None else first.examples or None,
        is_open=record is not None and record.is_open,
        intervals={n: [each.mean.low, each.mean.high] for n, each in noisy if n in row["metrics"]},
    )


def time_of(at: float) -> datetime:
    """Return a time that a history has in seconds since 1970."""
    return datetime.fromtimestamp(at, UTC)
