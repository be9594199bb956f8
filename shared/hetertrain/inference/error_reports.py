"""Reports a release's error on the declared target to the agent, for its ``--watch`` rule."""

from __future__ import annotations

import math
from collections.abc import Sequence

from hetertrain.inference.prediction import Prediction, Status
from hetertrain.logging import get_logger
from hetertrain.ota.probation import QUIET_SECONDS_MIN
from hetertrain.ota.released import Released

REPORT_SECONDS = 1.0
"""Errors are averaged over this time, which spares the flash a line for each window."""
IDLE_SECONDS = QUIET_SECONDS_MIN / 3
"""How often an empty report says that there is nothing to measure. Silence would fail a trial."""


def metrics_of(errors: Sequence[float]) -> dict[str, float]:
    """Return ``mae`` and ``mse`` of some signed errors."""
    mae, mse = sum(map(abs, errors)), sum(each * each for each in errors)
    return {"mae": mae / len(errors), "mse": mse / len(errors)}


class ErrorReports:
    """Collects the errors of one release."""

    def __init__(self, release: Released, *, has_target: bool) -> None:
        self._release, self._has_target = release, has_target
        self._errors: list[float] = []
        self._reported_at = self._idle_at = -math.inf
        self._has_warned = False

    def add(self, prediction: Prediction, now: float) -> None:
        """Count a prediction's outcomes. A model's failure makes that second's report NaN."""
        self._errors += [each.predicted - each.actual for each in prediction.outcomes]
        if prediction.status is Status.MODEL_FAILED and self._has_target:
            self._errors.append(math.nan)
        # Without a target, measuring a model that runs is the application's business.
        is_idle = self._has_target or prediction.window is None
        if self._errors and now >= self._reported_at + REPORT_SECONDS:
            self._reported_at = self._idle_at = now
            self.flush()
        elif (
            is_idle and now >= self._idle_at + IDLE_SECONDS and self._release.manifest.get("watch")
        ):
            self._idle_at = now
            self._report()

    def flush(self) -> None:
        """Report the errors that were collected."""
        errors, self._errors = self._errors, []
        if errors:
            self._report(**metrics_of(errors))

    def _report(self, **metrics: float) -> None:
        """A full disk loses the report, and ends no application."""
        try:
            self._release.report(**metrics)
        except OSError as error:
            if not self._has_warned:
                get_logger(part="predictions").warning("error_not_reported", error=str(error))
            self._has_warned = True
