"""Chooses a job's best version from its stored results, once its headline has changed, or a
rollback has discarded the best one.
"""

from __future__ import annotations

from collections.abc import Iterable

from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.code_record import code_at, is_untrained
from hetertrain_core.evaluation.comparison import is_better
from hetertrain_core.evaluation.evaluation import Headline, Result


def choose_again(history: JobHistory, headline: Headline | None, kept: Iterable[int]) -> int | None:
    """Return the best of the versions whose evaluated models are ``kept``, by the job's own rule.

    Returns:
        None if the job has no headline, or no trained version of the present code has a value.
    """
    if headline is None:
        return None
    first = code_at(history).first_version
    evaluated = {v: found for v in sorted(set(kept)) if v >= first and (found := _of(history, v))}
    untrained = {version for version in evaluated if is_untrained(history, version)}
    if evaluated.keys() <= untrained:
        return None
    best, known = None, dict[str, Result]()
    for version, results in evaluated.items():
        if is_better(headline, results, known, is_untrained=best in untrained):
            best, known = version, results
    return best


def newest_results(history: JobHistory) -> list[Result]:
    """Return the job's newest metrics as one result, from which its headline can be chosen."""
    return [Result(node="", metrics=row["metrics"]) for row in history.metrics(1)]


def _of(history: JobHistory, version: int) -> dict[str, Result]:
    """Return the results behind a version's metrics, by node; none, if it has no metrics."""
    if not (metrics := history.measured(version)):
        return {}
    record, found = history.evaluations([version]).get(version), {}
    if record is not None and record.source == "nodes":
        sample = record.summary.sample
        found = {
            each.node: each
            for each in history.results(version)
            if each.node not in record.left_out and (sample is None or sample.counts(each.node))
        }
    return found or {"": Result(node="", metrics=metrics)}
