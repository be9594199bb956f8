"""How the API shows a job's versions: what each was made of, and what it measured.

An unknown job or version raises a ``ProblemError`` (404).
"""

import json
from dataclasses import asdict
from functools import partial
from typing import Any

from hetertrain_cloud.control.coverage.result import coverage_of
from hetertrain_cloud.control.db.pages import page_of
from hetertrain_cloud.control.db.problems import not_found
from hetertrain_cloud.control.db.query_tables import QueryRow
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.findings.outliers import outlier_shown, outliers
from hetertrain_cloud.control.jobs.models import kept
from hetertrain_cloud.control.queries.evaluation_view import evaluation_shown, measurements
from hetertrain_cloud.control.queries.job_results import JobResults
from hetertrain_cloud.control.releases.released_versions import releases_of
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.decisions.private_estimates import MetricFigures
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.versions import (
    MILESTONES_MAX,
    Contribution,
    Milestones,
    ParameterChange,
    ReleasedVersion,
    ResultShown,
    Rollback,
    VersionShown,
    VersionWithContributions,
)
from hetertrain_cloud.store.history import time_of
from hetertrain_cloud.store.records.code_record import CODES_NOTE, CodeRecord, code_among
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord
from hetertrain_cloud.store.records.privacy_record import VersionPrivacy
from hetertrain_cloud.text import evaluation_text
from hetertrain_core.evaluation.outliers import Probed


def page(
    stores: Stores, name: str, limit: int, cursor: int | None, *, is_kept: bool, is_best: bool
) -> Page[VersionShown]:
    """List a job's versions, newest first: all, those whose model is kept, or only the best."""
    job = stores.database.find(Job, name)
    history, models = JobResults(stores, job), stores.models(name)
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
    task = partial(_task, job, CODES_NOTE.read(history))
    shown = (_version(job, history, row, having, top, records, costs) | task(row) for row in items)
    return Page(items=list(map(VersionShown.model_validate, shown)), next_cursor=next_cursor)


def details(stores: Stores, name: str, version: int) -> VersionWithContributions:
    """Describe a version and the updates that went into it."""
    job = stores.database.find(Job, name)
    history, models = JobResults(stores, job), stores.models(name)
    row = history.row(version)
    if row is None:
        raise not_found("version", version)
    records, costs = history.evaluations([version]), history.costs([version])
    shown = _version(job, history, row, kept(models), history.best(), records, costs)
    shown |= _task(job, CODES_NOTE.read(history), row)
    shown["coverage"], _ = coverage_of(stores, job, version)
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


def milestones(stores: Stores, name: str, after: int, *, with_releases: bool) -> Milestones:
    """List a job's signed releases, and its changes and rollbacks ``after`` a version."""
    job = stores.database.find(Job, name)
    history = JobResults(stores, job)
    with stores.database.read() as transaction:
        own = releases_of(transaction, job) if with_releases else ()
    signed = [each for each in own[::-1] if each.is_signed]
    listed = signed[-MILESTONES_MAX:]
    rows = [row for each in listed for row in history.metrics_after(each.version - 1, 1)]
    measured = {each.version: each for each in measurements(history, rows)}
    until = max(after, history.newest() or -1)
    changes = list(filter(None, map(_change, history.parameter_changes(after, until))))
    rollbacks = history.rollbacks(after, until)
    return Milestones(
        releases=[ReleasedVersion.of(r, measurement=measured.get(r.version)) for r in listed],
        num_releases=len(signed),
        changes=changes[-MILESTONES_MAX:],
        num_changes=len(changes),
        rollbacks=[
            Rollback(**_place(row), rolled_back_to=row["rolled_back_to"])
            for row in rollbacks[-MILESTONES_MAX:]
        ],
        num_rollbacks=len(rollbacks),
        until=until,
    )


def _place(row: dict[str, Any]) -> dict[str, Any]:
    received = (row["traffic"] or {}).get("uplink_bytes", 0)
    return {name: row[name] for name in ("version", "elapsed_seconds")} | {"uplink_bytes": received}


def _change(row: dict[str, Any]) -> ParameterChange | None:
    try:
        old, new = json.loads(row["earlier"]) or {}, row["parameters"] or {}
    except ValueError:  # The disk has damaged the previous row.
        return None
    if old == new:  # Only their order differs.
        return None
    return ParameterChange(
        **_place(row),
        before={name: value for name, value in old.items() if new.get(name) != value},
        after={name: value for name, value in new.items() if old.get(name) != value},
    )


def _task(job: Job, codes: list[CodeRecord], row: dict[str, Any]) -> dict[str, str | None]:
    return {"task": job.task_of(code_among(codes, row["version"]).code.number)}


def _version(
    job: Job,
    history: JobResults,
    row: dict[str, Any],
    having: set[int],
    top: int | None,
    records: dict[int, EvaluationRecord],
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
        "is_discarded": history.ancestry.is_discarded(row["version"]),
        "privacy": None if cost is None else asdict(cost),
    }


def node_results(
    stores: Stores, name: str, version: int, limit: int, cursor: str | None
) -> Page[ResultShown]:
    """List each node's evaluation of a version, or each evaluation of a private job's version."""
    job = stores.database.find(Job, name)
    history = JobResults(stores, job)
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
    differing = {each.node: outlier_shown(each) for each in outliers(stores, job)}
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


def _private_result(question: QueryRow) -> ResultShown:
    figures = MetricFigures.model_validate(question.result[0]) if question.result else None
    problems = [question.problem or f"it is {question.state}"]
    return ResultShown(
        node=", ".join(map("=".join, question.labels.items())) or "all vehicles",
        metrics={} if figures is None else {figures.name: figures.mean.value},
        examples=0,
        problem="; ".join(problems if figures is None else evaluation_text.warnings(figures)),
        question=question.name,
        basis=None if figures is None else evaluation_text.basis(figures),
    )
