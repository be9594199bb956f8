"""Chooses a job's best version from its stored results, once its headline has changed, or a
rollback has discarded the best one.
"""

from collections.abc import Iterable

from hetertrain_cloud.decisions.divergence import FleetScore
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.code_record import code_at, is_untrained
from hetertrain_core.evaluation.comparison import Results, compare_figures, is_better
from hetertrain_core.evaluation.evaluation import Headline, Result, summarise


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
        wins = is_better(headline, results, known, is_untrained=best in untrained)
        if wins or _follows(headline, results, known):
            best, known = version, results
    return best


def _follows(headline: Headline, later: Results, earlier: Results) -> bool:
    """Tell whether a later version takes the place of one that only other nodes have evaluated.

    Two samples of a large fleet rank no models, but one of the two must be chosen. The one that has
    trained for longer is taken, unless its figure is clearly worse even for two samples.
    """
    new, old = (summarise(each.values()).figures.get(headline.name) for each in (later, earlier))
    if new is None or old is None or later.keys() & earlier.keys():
        return False
    values = FleetScore.from_figure(new).value, FleetScore.from_figure(old).value
    return not compare_figures(headline, *values, 0, new.nodes).difference().is_worse()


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
