"""Reports a release's error on the declared target to the agent, for its ``--watch`` rule."""

from __future__ import annotations

import math

from hetertrain.inference.prediction import Prediction, Status
from hetertrain.logging import get_logger
from hetertrain.ota.released import Released

REPORT_SECONDS = 1.0
"""Errors are averaged over this time, which spares the flash a line for each window."""


class ErrorReports:
    """Collects the errors of one release."""

    def __init__(self, release: Released) -> None:
        self._release = release
        self._errors: list[float] = []
        self._report_at = -math.inf
        self._has_warned = False

    def add(self, prediction: Prediction, now: float) -> None:
        """Count a prediction's outcomes. A model's failure counts as NaN, which fails a trial."""
        self._errors += [each.predicted - each.actual for each in prediction.outcomes]
        if prediction.status is Status.MODEL_FAILED:
            self._errors.append(math.nan)
        if self._errors and now >= self._report_at:
            self._report_at = now + REPORT_SECONDS
            self.flush()

    def flush(self) -> None:
        """Report what was collected. A full disk loses the report, and ends no application."""
        errors, self._errors = self._errors, []
        if not errors:
            return
        mae, mse = sum(map(abs, errors)), sum(each * each for each in errors)
        try:
            self._release.report(mae=mae / len(errors), mse=mse / len(errors))
        except OSError as error:
            if not self._has_warned:
                get_logger(part="predictions").warning("error_not_reported", error=str(error))
            self._has_warned = True
