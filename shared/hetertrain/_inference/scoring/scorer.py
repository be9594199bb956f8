"""Scores a model's outputs, and decides whose fault it is if that fails.

An error in scoring is the release's failure, unless the release has fitted other truths, or the
error comes from gaps in the truth. It is never raised, because a release may have caused it.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from hetertrain._inference.background import Warnings
from hetertrain._inference.graph.interface import Arrays
from hetertrain._inference.released import with_counts
from hetertrain._inference.scoring.error_reports import ReportSubject
from hetertrain._inference.scoring.losses import Loss
from hetertrain._inference.scoring.scoring import (
    ADVICE,
    FROM_COUNTS,
    OutputError,
    OutputHistory,
    Score,
    default_score,
    truth_array,
)
from hetertrain._inference.scoring.truth import has_gaps, without_gaps
from hetertrain.metrics import Metric
from hetertrain_core.releases.canary.detections import COUNTS
from hetertrain_core.releases.release import DISAGREEMENT

Metrics = Callable[[Arrays, Any], Score]


class ScoreResult(NamedTuple):
    """A score, or why there is none."""

    score: Score | None
    loss: Loss | None = None
    reason: str = ""
    is_excused: bool = False
    """Whether the lack of a score is no failure of the model."""


_NO_TRUTH = ScoreResult(
    None, Loss.MISSING_TRUTH, "too little of the truth is known", is_excused=True
)


class Scorer:
    """Applies the application's ``metrics``, or else the default ones, in any thread."""

    def __init__(self, metrics: Metrics | None, warn: Warnings, *, is_driven: bool) -> None:
        self._metrics, self._warn = metrics, warn
        self._advice = "report it yourself" if is_driven else f"{ADVICE} that returns it"
        self._fitting: set[str] = set()
        """The digests of the releases whose outputs have fitted a truth."""
        self._histories: dict[str, OutputHistory] = {}

    def check(self, truth: Any) -> None:
        """Raise ``SettingsError`` for a truth that no release could fit."""
        if self._metrics is None:
            truth_array(truth)

    def score(
        self, outputs: Arrays, truth: Any, subject: ReportSubject, digest: str
    ) -> ScoreResult:
        """Score the model with a ``digest``, whose outputs are empty if it has failed."""
        if not outputs:
            return ScoreResult(None)
        try:
            if self._metrics is None:
                score = self._by_default(outputs, truth, subject)
            else:
                score = _by_function(self._metrics, outputs, truth, subject)
        except Exception as error:  # The application's function may raise anything.
            return self._blame(error, outputs, truth, digest)
        if score is None:
            return _NO_TRUTH
        self._fitting.add(digest)
        for name in subject.watched:
            if name not in (*score, DISAGREEMENT) and not (
                name in FROM_COUNTS and score.keys() >= set(COUNTS)
            ):
                reason = f"a rule watches {name}, which is not among {', '.join(score)}"
                self._warn("metric_not_reported", f"{reason}: {self._advice}", name)
        return ScoreResult(score)

    def _by_default(self, outputs: Arrays, truth: Any, subject: ReportSubject) -> Score | None:
        name, values = subject.output or next(iter(outputs)), truth_array(truth)
        if name not in outputs:
            raise OutputError(f"the model has no output {name}, only {', '.join(outputs)}")
        history = self._histories.setdefault(name, OutputHistory())
        return default_score({name: outputs[name]}, values, subject.watched, self._warn, history)

    def _blame(self, error: Exception, outputs: Arrays, truth: Any, digest: str) -> ScoreResult:
        is_excused = digest in self._fitting and not isinstance(error, OutputError)
        if self._metrics is None:
            return ScoreResult(None, Loss.MISFIT, str(error), is_excused)
        if not is_excused and has_gaps(truth):
            with suppress(Exception):  # Then the gaps were not the cause.
                _numbers(self._metrics(outputs, without_gaps(truth)))
                self._fitting.add(digest)
                is_excused = True
        reason = f"the metrics function failed: {error!r:.300}"
        return ScoreResult(None, Loss.METRICS_FAILED, reason, is_excused)


def _numbers(score: Score) -> dict[str, float]:
    """Return one prediction's metrics as numbers. Only a report has enough to judge its labels."""
    if isinstance(score, Mapping):
        score = {
            n: each._as_part() if isinstance(each, Metric) else each for n, each in score.items()
        }
    return with_counts(score)


def _by_function(
    metrics: Metrics, outputs: Arrays, truth: Any, subject: ReportSubject
) -> Score | None:
    """Leave out what gaps in the truth have made NaN, which would read as the model's failure."""
    numbers = _numbers(given := metrics(outputs, truth))
    score = numbers | {name: each for name, each in given.items() if isinstance(each, Metric)}
    undefined = {name for name, each in numbers.items() if not math.isfinite(each)}
    if not (undefined and has_gaps(truth)):
        return score
    with suppress(Exception):  # The function may not take the filled truth.
        filled = _numbers(metrics(outputs, without_gaps(truth)))
        undefined = {name for name in undefined if math.isfinite(filled[name])}
    rest = {name: each for name, each in score.items() if name not in undefined}
    has_watched = undefined.isdisjoint(subject.watched) or rest.keys() >= set(COUNTS)
    return rest if rest and has_watched else None
