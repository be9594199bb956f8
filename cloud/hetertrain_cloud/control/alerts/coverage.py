"""Checks of the vehicles that fail in a job, or decline it."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from hetertrain_cloud.control.alerts.catalogue import Alert, advice_for, raised
from hetertrain_cloud.control.coverage.result import coverage_of
from hetertrain_cloud.control.db.tables import Job
from hetertrain_cloud.control.nodes.job_news import JobPart
from hetertrain_cloud.control.releases.released_versions import (
    in_use_of,
    releases_of,
    replacement_of,
)
from hetertrain_cloud.control.stores import Stores
from hetertrain_core.base.text import many

ENDED = timedelta(days=7)
"""The alerts of a job without a release in use last this long after its end."""


def check(stores: Stores, job: Job, now: datetime) -> Iterator[Alert]:
    """Yield one alert for a job's failures and one for its refusals, each with its causes."""
    if job.tally is None or not _matters(stores, job, now):
        return
    rounds = stores.history(job.name).newest_evaluations("nodes", 2)
    coverage, causes = coverage_of(
        stores, job, next((r.version for r in rounds if r.is_complete), None)
    )
    if coverage is None:
        return
    for code, part, num, what in (
        ("trainers_failing", JobPart.FAILED, coverage.failed, "failed on"),
        ("job_declined", JobPart.DECLINED, coverage.declined, "was declined by"),
    ):
        if not (own := [each for each in causes if each.kind == part]):
            continue
        texts, node = [each.text.rstrip(".") for each in own], own[0].nodes[0]
        if rest := num - sum(each.vehicles for each in own):
            texts.append(f"{rest:,} more for other reasons")
        head = f"{job.name} {what} {num:,} of {many(coverage.eligible, 'eligible vehicle')}"
        advice = advice_for(code, job.name, node)
        if not job.trains:
            advice += f" After a fix, run `hetertrain job start {job.name}`."
        alert = raised(
            code,
            f"{head}. {'; '.join(texts)}.",
            name=job.name,
            severity=None if job.trains or coverage.is_biased else "info",
            advice=advice,
            summary=f"{head} ({texts[0]}).",
        )
        yield replace(alert, node=node)


def _matters(stores: Stores, job: Job, now: datetime) -> bool:
    """Tell whether a job trains, or its model is in use or may yet be released."""
    if job.trains:
        return True
    with stores.database.read() as transaction:
        if job.promoted and in_use_of(transaction, releases_of(transaction, job)):
            return True
        return now - job.state_at < ENDED and replacement_of(transaction, job) is None
