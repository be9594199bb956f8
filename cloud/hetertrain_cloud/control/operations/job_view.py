"""How the API shows a job: with its state, fleet, results, findings and releases."""

import json
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from math import inf
from typing import Any

from sqlalchemy import func, select

from hetertrain_cloud.control import depots
from hetertrain_cloud.control.coverage.result import caution, coverage_of, why_not_stopping
from hetertrain_cloud.control.db.declaration import declaration_of, record_of
from hetertrain_cloud.control.db.pages import by_name, page_of
from hetertrain_cloud.control.db.tables import Job, Release
from hetertrain_cloud.control.findings.divergence import divergence_shown, diverging
from hetertrain_cloud.control.findings.drift import comparison_shown, drift_shown, standings_of
from hetertrain_cloud.control.findings.outliers import outlier_shown, outliers
from hetertrain_cloud.control.jobs import jobs as rules
from hetertrain_cloud.control.jobs.doubts import dominated, far_behind, reversed_rule
from hetertrain_cloud.control.jobs.headline import direction_remedy, why_no_best
from hetertrain_cloud.control.jobs.job_libraries import count_libraries
from hetertrain_cloud.control.jobs.job_state import job_state
from hetertrain_cloud.control.jobs.models import best
from hetertrain_cloud.control.jobs.private_jobs import (
    budget_warnings,
    depot_warnings,
    privacy_of,
    privacy_warnings,
)
from hetertrain_cloud.control.jobs.split import planned_vehicles, split_around
from hetertrain_cloud.control.nodes.fleet import Census, most, position_of
from hetertrain_cloud.control.nodes.node_reasons import reasons_of
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.queries.evaluation_view import evaluation_shown, measurements
from hetertrain_cloud.control.queries.job_results import JobResults
from hetertrain_cloud.control.releases.released_versions import (
    in_use_of,
    releases_of,
    replacement_of,
    rolled_back_versions,
)
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.decisions.divergence import FleetScore
from hetertrain_cloud.decisions.lifecycle import Phase
from hetertrain_cloud.schemas.evaluations import HeadlineShown
from hetertrain_cloud.schemas.jobs import (
    BatchNormShown,
    ExcludedShown,
    JobLive,
    JobPage,
    JobShown,
    OnNodes,
    PartShown,
    PrivacyShown,
    WaitingFor,
)
from hetertrain_cloud.schemas.options.job_options import StopRule
from hetertrain_cloud.store.history import (
    DISCARDED_NOTE,
    JobHistory,
    noted_newest,
)
from hetertrain_cloud.store.records.batch_norm_record import STATUS_NOTE
from hetertrain_cloud.store.records.code_record import code_at, model_start
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord
from hetertrain_cloud.text.class_failures import offset_warnings
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.reasons import Code
from hetertrain_core.base.text import many, printable
from hetertrain_core.evaluation.collapse import collapse_warnings
from hetertrain_core.evaluation.evaluation import NAMED_MAX, Headline
from hetertrain_core.protocol.messages import NodeState
from hetertrain_core.releases.phrases import reworded

RATE_SECONDS, RATE_SECONDS_MIN = 3600.0, 5.0
RATE_VERSIONS = 50
NO_FOLDER = ".none"
"""No job has this name, so nothing is below it."""
UNSAVED_VERSIONS = 100
"""A best version that is not saved yet is looked for among so many evaluations."""
AT_WORK = ("updates", "flush", "turns")
"""What a job waits for while nothing is wrong with it."""


def job_shown(plane: ControlPlane, job: Job, *, is_listed: bool = False) -> JobShown:
    """Describe a job as it is now. One whose history cannot be read says so, and can still be
    listed, started, changed and deleted.
    """
    try:
        return _shown(plane, plane.stores, job, is_listed=is_listed)
    except StoreError as error:
        if plane.objects is not None:  # A shared store fails for all jobs alike.
            raise
        cause = str(error)
    without_files = replace(plane.stores, jobs_directory=plane.jobs_directory / NO_FOLDER)
    shown = _shown(plane, without_files, job, is_listed=is_listed)
    waiting, version = shown.waiting_for, shown.live.version if shown.live else None
    with suppress(OSError):
        version = version or noted_newest(plane.jobs_directory / job.name)[1] or None
    if waiting.code != "store" and job.state != "failed":
        text = f"its history is unreadable: {cause}"
        waiting = WaitingFor(code="history_unreadable", text=text, summary=text)
    known = {"history_error": cause, "version": version, "waiting_for": waiting}
    return shown.model_copy(update=known | {"best": None, "is_new": False, "warnings": []})


def _shown(plane: ControlPlane, stores: Stores, job: Job, *, is_listed: bool) -> JobShown:
    census, history = plane.fleet.census(plane.now()), JobResults(stores, job)
    nodes = census.job(job.name)
    standing = job_state(stores, job, census, plane.live)
    with plane.database.read() as transaction:
        records = depots.read(transaction, plane.live, plane.now()) if job.trains else []
        troubled, num_behind = depots.of_job(transaction, records, job)
    code, text = depots.waiting(standing.waiting, troubled, num_behind, census.num_vehicles(job))
    newest = next(iter(measurements(history, _newest_surviving(history))), None)
    status, top, headline = plane.live.status(job.name), history.best(), history.headline()
    versions = (-1 if top is None else top, -1 if newest is None else newest.version)
    of_best, of_newest = map(history.evaluations(versions).get, versions)
    rounds = history.newest_evaluations("nodes", 3)
    is_discarded = history.ancestry.is_discarded
    on_nodes = next((e for e in rounds if e.is_complete and not is_discarded(e.version)), None)
    version, num_vehicles = history.newest(), census.num_vehicles(job)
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
    split, differing = _split(plane, job, census), outliers(stores, job)
    withdrawn = rolled_back_versions(plane.database, job) if job.excluded else set()
    divergence = diverging(stores, job)
    standings = standings_of(stores, job, is_diverging=divergence is not None)
    record, span, used = record_of(job), census.recording_span(job), _in_use(plane, job)
    coverage, dropouts = coverage_of(stores, job, top)
    if (blocked := why_not_stopping(stores, job, of_newest)) and code in AT_WORK:
        code, text, blocked = "coverage", blocked, ""
    # While a job runs, vehicles that are merely parked may still come.
    is_doubtful = coverage is not None and (coverage.is_biased or not job.trains)
    cautions = caution(coverage) if version and is_doubtful and code != "coverage" else []
    with plane.database.read() as transaction:
        replaced_by = replacement_of(transaction, job)
        about_depots = [] if version else depot_warnings(transaction, job)
    states = [each for each in plane.live.states() if each.job == job.name]
    return JobShown.of(
        job,
        coverage=coverage,
        depots=troubled,
        dropouts=dropouts,
        libraries=None if is_listed else count_libraries(plane.database, job),
        replaced_by=replaced_by,
        can_continue=can_continue,
        state=standing.state,
        supervisor=standing.supervisor,
        version=version,
        history_error="",
        model_warnings=[],
        started_from=None,
        conversion=None,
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
        unsaved_best=evaluation_shown(_unsaved_best(history, headline, top) if status else None),
        batch_norm=_batch_norm(history),
        discarded_updates=DISCARDED_NOTE.read(history),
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
            *_undirected(plane, job, history.undirected),
            *([blocked] if blocked else cautions),
            *(budget_warnings(job, census) if is_unspent else ()),
            *(() if version else privacy_warnings(job, num_vehicles, plane.key_holders)),
            *about_depots,
            *history.warnings(plane.key_holders),
            *_pending(job, history),
            *collapse_warnings(each.rate_collapsed_after for each in states),
            *offset_warnings(each.offset_failure for each in states),
            *_gpu_warnings(states),
            *_quorum_warnings(job, split),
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
            summary=reworded(status.waiting_for)
            if status and status.waiting_code == code
            else text,
        ),
        nodes_eligible=census.num_eligible(job),
        vehicles_eligible=num_vehicles,
        nodes_online=nodes.online,
        vehicles_online=census.num_online(job),
        gateways_online=nodes.online - nodes.vehicles_online,
        vehicles_by_doing=most(census.by_doing(job)),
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


def _newest_surviving(history: JobResults) -> list[dict[str, Any]]:
    """Return the row of the newest measured version that no rollback has discarded, if any."""
    rows, is_discarded = history.metrics(1), history.ancestry.is_discarded
    if rows and is_discarded(rows[0]["version"]):
        rows = [each for each in history.metrics() if not is_discarded(each["version"])]
    return rows[-1:]


def _unsaved_best(
    history: JobResults, headline: Headline | None, top: int | None
) -> EvaluationRecord | None:
    """Return the cloud's evaluation of a version that has won, but whose model is not on disk yet.

    The aggregator records a result at once, and saves a new best model only every few seconds. Each
    record has the best value before it, so the newest tells which value leads in the aggregator.
    """

    def scores(record: EvaluationRecord) -> tuple[float, float]:
        assert headline is not None, "no records are read without it"
        own = FleetScore.of(record.summary.figures.get(headline.name))
        ours = -inf if own is None else headline.score(own.value)
        return ours, -inf if record.rival is None else headline.score(record.rival)

    if headline is None or top is None:
        return None
    records = history.newest_evaluations("cloud", 1)
    saved = history.evaluations([top], "cloud").get(top)
    if not records or saved is None or (leading := max(scores(records[0]))) <= scores(saved)[0]:
        return None
    is_discarded = history.ancestry.is_discarded
    for record in history.newest_evaluations("cloud", UNSAVED_VERSIONS):
        own, rival = scores(record)
        if record.version > top and own == leading > rival and not is_discarded(record.version):
            return record
    return None


def _batch_norm(history: JobHistory) -> BatchNormShown | None:
    status = STATUS_NOTE.read(history)
    return None if status is None else BatchNormShown(fixed_at=status.fixed_at, text=status.text)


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
            online=census.num_online(part.job),
            priority=part.job.specification.get("priority", 0),
            yields=part.job.yields,
            planned=planned_vehicles(part.job) or None,
        )
        for part in split_around(job, running, census)
    ]


def _gpu_warnings(states: list[NodeState]) -> list[str]:
    found = [each for each in states if Code.GPU_UNUSED in reasons_of(each)]
    count = many(len(found), "vehicle")
    return [
        f"the task fails on the GPU of {count}, such as {each.node}: {printable(each.failure)}"
        for each in found[:1]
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


def _undirected(plane: ControlPlane, job: Job, metric: str) -> list[str]:
    """Say why the job names no best version, if its headline metric has no direction."""
    if not metric:
        return []
    text = why_no_best(job.name, metric)
    if (marked := best(plane.stores.models(job.name))) is not None:
        text += f"; version {marked}, which was chosen earlier, is still kept"
    return [f"{text}. {direction_remedy(job.name)}"]


def _warnings(job: Job, headline: Headline | None, newest: EvaluationRecord | None) -> list[str]:
    found = []
    rule = job.specification.get("stop_when")
    if wrong := reversed_rule("stop_when", rule, headline):
        found.append(f"{wrong.text}. {wrong.remedy}")
    if newest is None:
        return found
    summary = newest.summary
    lacks = f"version {newest.version} has no value for"
    has = f"(it has {', '.join(summary.figures) or 'no metric'})"
    if headline is not None and headline.name not in summary.figures:
        found.append(f"{lacks} the headline metric {headline.name} {has}, so it cannot be the best")
    if rule and (metric := StopRule.parse(rule).metric) not in summary.figures:
        found.append(f"{lacks} {metric} {has}, so stop_when cannot end the job")
    found += summary.averaging_warnings()
    if summary.differing:
        names = ", ".join(summary.differing)
        found.append(f"no node has the job's frozen tensors ({names}), so a release is refused")
    if summary.approximate:
        found.append(
            f"{summary.approximate} of {summary.answered} nodes evaluated their own copy of the "
            "version, so the metrics are approximate"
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


def job_page(plane: ControlPlane, limit: int, cursor: str | None, *, is_by_name: bool) -> JobPage:
    """List jobs by name, or else with those first that are set to run."""
    query, start = by_name(Job, cursor), 0
    if not is_by_name:
        start = position_of(cursor)
        query = select(Job).order_by(*rules.running_first()).offset(start)
    with plane.database.read() as transaction:
        rows = transaction.scalars(query.limit(limit + 1)).all()
        total = transaction.scalar(select(func.count()).select_from(Job)) or 0
    jobs, next_cursor = page_of(rows, limit, lambda job: job.name if is_by_name else start + limit)
    items = [job_shown(plane, job, is_listed=True) for job in jobs]
    return JobPage(items=items, next_cursor=next_cursor, total=total)
