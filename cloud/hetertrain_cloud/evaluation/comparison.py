"""Keeps a job's record of how its models compare on the same data, wherever they are evaluated."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from hetertrain_cloud.decisions.divergence import SPAN_NODES_MIN, FleetScore, has_drifted
from hetertrain_cloud.store.history import JobHistory
from hetertrain_cloud.store.records.comparison_record import (
    COMPARISON_NOTE,
    Compared,
    ModelComparison,
)
from hetertrain_cloud.store.records.evaluation_record import Source
from hetertrain_cloud.store.supervisor_files import ReleasedVersions
from hetertrain_core.evaluation.comparison import gain_over
from hetertrain_core.evaluation.evaluation import Headline, Result, Summary
from hetertrain_core.storage.store import Store

RELEASED_MAX = 2
"""The most released versions in a comparison. An evaluation plan holds four models, two of which
are the candidate and the best version."""


@dataclass(frozen=True, slots=True)
class ModelResults:
    """One model's results on the data of a comparison."""

    version: int
    digest: str
    results: Mapping[str, Result]
    summary: Summary
    request: int = 0

    def score(self, headline: Headline) -> FleetScore | None:
        """Return the model's headline score, or None if no node has a finite value."""
        values = [each.value(headline.name) for each in self.results.values()]
        score = FleetScore.of(self.summary.figures.get(headline.name), values)
        return score.of_sample(values) if score and self.summary.sample else score


class Comparisons:
    """Records how one job's best and released models compare, and detects drift.

    Only the thread that owns the job's driver may use this object.
    """

    def __init__(
        self,
        store: Store,
        history: JobHistory,
        source: Source,
        code_since: int,
        wall_seconds: Callable[[], float],
    ) -> None:
        """Resume from the history.

        Args:
            store: the job's store, to which comparisons are written.
            history: reads that store.
            source: whose data decides.
            code_since: the first version of the job's present code.
            wall_seconds: returns the time of day, in seconds since 1970.
        """
        self._store, self._history, self._source = store, history, source
        self._code_since, self.wall_seconds = code_since, wall_seconds
        self.released = ReleasedVersions()
        self.newest = COMPARISON_NOTE.read(store)
        models = self.newest.models if self.newest else ()
        self._first = {each.version: each.first for each in models}

    @property
    def kept(self) -> set[int]:
        """The versions whose files later comparisons may need."""
        return {*self.released.in_use, *self.released.kept}

    @property
    def drifted_at(self) -> int:
        """The first version that was evaluated after the newest drift; 0: there was no drift."""
        return self.newest.drifted_at if self.newest else 0

    def rivals(self, best: int | None) -> list[int]:
        """Return the released versions to evaluate besides ``best``.

        The job's task cannot evaluate a model that was released with earlier code. Of too many,
        the oldest releases are chosen, because they are the likeliest to be beaten.
        """
        found = (v for v in self.released.in_use if v >= self._code_since and v != best)
        return list(found)[-RELEASED_MAX:]

    def recall(self, version: int, headline: Headline | None) -> None:
        """Remember a version's stored score, before a new evaluation replaces it."""
        if headline is not None and self._first.get(version) is None:
            record = self._history.evaluations([version], self._source).get(version)
            if record is not None and record.is_complete:
                if sample := record.summary.sample:
                    found = [r for r in self._history.results(version) if sample.counts(r.node)]
                else:
                    limit = SPAN_NODES_MIN + len(record.left_out)
                    found = self._history.results(version, limit=limit)
                results = {each.node: each for each in found if each.node not in record.left_out}
                model = ModelResults(version, record.digest, results, record.summary)
                self.remember(model, headline)

    def remember(self, model: ModelResults, headline: Headline) -> None:
        """Remember the score of a model's first evaluation, by which drift is recognised."""
        self._first[model.version] = model.score(headline)

    def note(
        self, headline: Headline, best: int, models: list[ModelResults], at: float, newest: int
    ) -> None:
        """Store a comparison.

        Args:
            headline: the metric to compare.
            best: the best version, which is among ``models``.
            models: the results of the compared models, all on the same data.
            at: when the comparison was completed, in seconds since 1970.
            newest: the newest version that was evaluated on this data.
        """
        top = next(each for each in models if each.version == best)
        before, compared, drifted_at = self.newest, [], self.drifted_at
        for model in models:
            score = model.score(headline)
            first = self._first.get(model.version) or score
            is_drifted = has_drifted(headline, first, score)
            known = before.of(model.version) if before else None
            if is_drifted and not (known and known.has_drifted):
                drifted_at = max(drifted_at, newest, best)
            compared.append(
                Compared(
                    version=model.version,
                    digest=model.digest,
                    request=model.request,
                    figure=model.summary.metrics.get(headline.name),
                    score=score,
                    first=first,
                    has_drifted=is_drifted,
                    gain=gain_over(headline, top.results, model.results),
                )
            )
        self._first = {v: each for v, each in self._first.items() if v in self.kept}
        self._first |= {each.version: each.first for each in compared}
        self.newest = ModelComparison(
            at=at, best=best, models=tuple(compared), drifted_at=drifted_at
        )
        if self.newest != before:
            COMPARISON_NOTE.write(self._store, self.newest)
