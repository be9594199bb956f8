"""The coverage of one result: a job's tally, joined with the evaluation of one version."""

from collections.abc import Collection
from typing import Literal

from sqlalchemy import select

from hetertrain_cloud.control.coverage.tally import Tally, causes_of, tally_of
from hetertrain_cloud.control.db.database import BATCH
from hetertrain_cloud.control.db.tables import Job, Node, Participation
from hetertrain_cloud.control.jobs.headline import job_headline
from hetertrain_cloud.control.nodes.job_news import LOST, JobPart, JobReport
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.coverage import ENOUGH_VEHICLES, Cause, Coverage
from hetertrain_cloud.schemas.options.job_options import StopRule
from hetertrain_cloud.store.records.evaluation_record import EvaluationRecord
from hetertrain_cloud.store.survivors import are_too_many, failure_of
from hetertrain_core.base.text import many
from hetertrain_core.evaluation.evaluation import Result

RECENT_VERSIONS = 8
"""Their contributors count as having trained, even before their heartbeats say so."""


def coverage_of(
    stores: Stores, job: Job, version: int | None
) -> tuple[Coverage | None, list[Cause]]:
    """Return a version's coverage, or None if it is unknown, and why vehicles are missing.

    Without a version, or without its evaluation on nodes, this is the coverage of the training.
    """
    tally, history = tally_of(job), stores.history(job.name)
    if not tally.eligible:
        return None, []
    record = None if version is None else history.evaluations([version], "nodes").get(version)
    if record is not None and record.is_complete:
        coverage, causes = _of_evaluation(stores, job, tally, record)
        if record.summary.figures or causes:  # Otherwise the task evaluates nothing.
            return coverage, sorted([*tally.causes, *causes], key=lambda c: c.kind == "exempt")
    recent = _able(stores, job, history.contributors(RECENT_VERSIONS))
    trained = tally.trained + sum(part != JobPart.TRAINED for part in recent.values())
    return _coverage(tally, "training", trained), tally.causes


def _of_evaluation(
    stores: Stores, job: Job, tally: Tally, record: EvaluationRecord
) -> tuple[Coverage, list[Cause]]:
    history, summary = stores.history(job.name), record.summary
    headline, rule = job_headline(stores, job).headline, job.specification.get("stop_when")
    metric = headline.name if headline else next(iter(summary.figures), "")
    target = StopRule.parse(rule).metric if rule else metric
    results = {
        each.node: each
        for each in history.results(record.version)
        if each.node not in record.left_out
        and (summary.sample is None or summary.sample.counts(each.node))
    }
    able = _able(stores, job, results)
    failed = {
        node: JobReport(JobPart.FAILED, f"evaluation: {why}")
        for node in able
        for result in [results[node]]
        if (why := failure_of(result, metric, headline) or failure_of(result, target, headline))
    }
    covered = summary.figures[metric].nodes if metric in summary.figures else 0
    if results:  # Only versions whose models are kept still have them.
        sound = (results[node] for node in able.keys() - failed.keys())
        covered = min(covered, sum(_has_value(each, metric) for each in sound))
    share = len(failed) / max(len(able), 1)
    found = _coverage(
        tally, "sample" if summary.sample else "evaluation", covered, len(failed), share
    )
    return found, causes_of(failed)


def _has_value(result: Result, metric: str) -> bool:
    return result.value(metric) is not None or bool(result.statistic(metric))


def _able(stores: Stores, job: Job, nodes: Collection[str]) -> dict[str, str | None]:
    """Return the parts of those nodes that are eligible, and neither excluded nor lost."""
    own = (Participation.job == job.name) & (Participation.node == Node.name)
    query = select(Node.name, Node.labels, Participation.part).outerjoin(Participation, own)
    query = query.where(Node.state == "active", Node.role == "vehicle")
    names = sorted(set(nodes).difference(job.excluded or ()))
    with stores.database.read() as transaction:
        return {
            node: part
            for start in range(0, len(names), BATCH)
            for node, labels, part in transaction.execute(
                query.where(Node.name.in_(names[start : start + BATCH]))
            )
            if part not in LOST and not job.missing(labels)
        }


def _coverage(
    tally: Tally,
    basis: Literal["evaluation", "sample", "training"],
    covered: int,
    num_crashed: int = 0,
    crashed_share: float = 0.0,
) -> Coverage:
    """Describe a result; the last two arguments are about vehicles whose evaluation failed."""
    failed = tally.failed + num_crashed
    able = max(tally.eligible - failed - tally.declined - tally.exempt - tally.excluded, 0)
    covered = min(covered, able)
    elsewhere = min(tally.elsewhere, able - covered)
    rest = {"evaluation": "without a result", "sample": "not sampled", "training": "not trained"}
    others = {
        "failed": failed,
        "declined": tally.declined,
        "exempt": tally.exempt,
        "excluded": tally.excluded,
        "on other jobs": elsewhere,
        rest[basis]: able - covered - elsewhere,
    }
    text = f"{covered:,} of {many(tally.eligible, 'eligible vehicle')}"
    missing = ", ".join(f"{num:,} {what}" for what, num in others.items() if num)
    share = tally.lost_share + (1 - tally.lost_share) * crashed_share
    is_biased = are_too_many(failed + tally.declined, share, tally.num_wanted)
    return Coverage(
        basis=basis,
        eligible=tally.eligible,
        covered=covered,
        failed=failed,
        declined=tally.declined,
        exempt=tally.exempt,
        excluded=tally.excluded,
        elsewhere=elsewhere,
        skipping=tally.skipping,
        skipped_files=tally.skipped_files,
        skipped_rows=tally.skipped_rows,
        is_biased=is_biased,
        is_poor=is_biased or covered < min(tally.num_wanted / 2, ENOUGH_VEHICLES),
        text="; ".join(filter(None, (text, missing, _skipped(tally)))),
    )


def _skipped(tally: Tally) -> str:
    counts = (tally.skipped_files, "file"), (tally.skipped_rows, "row")
    what = " and ".join(many(num, noun) for num, noun in counts if num)
    return what and f"{many(tally.skipping, 'vehicle')} skipped {what}"


def why_not_stopping(stores: Stores, job: Job, newest: EvaluationRecord | None) -> str:
    """Say for whom a job waits whose newest evaluation meets ``stop_when``; empty: for nobody."""
    rule, tally = job.specification.get("stop_when"), tally_of(job)
    if not (job.trains and rule and newest and newest.version):
        return ""
    if not StopRule.parse(rule).holds(newest.summary.undominated):
        return ""
    coverage, _ = coverage_of(stores, job, newest.version if newest.source == "nodes" else None)
    if coverage is None:
        return ""
    met = (
        f"stop_when ({rule}) is met, but waits for more vehicles: the result covers {coverage.text}"
    )
    if coverage.is_biased:
        return (
            f"{met}. Fix them, exclude a few (`hetertrain job exclude {job.name} NODE`), narrow "
            f"eligible_labels or needs (`hetertrain job change {job.name} FILE`), or end the job "
            f"with `hetertrain job stop {job.name}`"
        )
    if tally.starting and tally.blocks_stop:
        return f"{met}. {many(tally.starting, 'vehicle is', 'vehicles are')} still starting"
    return ""


def caution(coverage: Coverage | None) -> list[str]:
    """Return the warning that goes with a poor coverage."""
    if coverage is None or not coverage.is_poor:
        return []
    return [f"the model covers only {coverage.text}. It may be far worse on the others"]
