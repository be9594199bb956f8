"""Counts the truths that gave no score, by cause."""

import threading
from collections import Counter
from enum import StrEnum

from hetertrain_core.base.logging import get_logger


class Loss(StrEnum):
    """Why a truth gave no score. The manual explains each cause."""

    MISSING_TRUTH = "missing_truth"
    UNKNOWN_KEY = "unknown_key"
    NO_PREDICTION = "no_prediction"
    PREDICTION_DROPPED = "prediction_dropped"
    BUFFER_FULL = "buffer_full"
    MISFIT = "misfit"
    METRICS_FAILED = "metrics_failed"
    NOT_REPORTED = "not_reported"


class Losses:
    """Counts from any thread, and logs each cause at 1, 10, 100 and so on."""

    def __init__(self, model: str) -> None:
        self._model, self._counts, self._lock = model, Counter[str](), threading.Lock()

    @property
    def counts(self) -> dict[str, int]:
        """The causes that have occurred, with their numbers of truths."""
        with self._lock:
            return dict(self._counts)

    def add(self, cause: Loss, reason: object, num: int = 1) -> None:
        """Count lost truths."""
        with self._lock:
            before = self._counts[cause.value]
            self._counts[cause.value] = count = before + num
        if not before or len(str(count)) > len(str(before)):
            self._log("truth_ignored", cause=cause.value, count=count, reason=str(reason))

    def log_totals(self) -> None:
        """Log the exact counts, if there are any."""
        if counts := self.counts:
            self._log("truths_lost", reason=f"{sum(counts.values())} gave no score", **counts)

    def _log(self, event: str, **fields: object) -> None:
        get_logger(part="predictions", model=self._model).warning(event, **fields)
