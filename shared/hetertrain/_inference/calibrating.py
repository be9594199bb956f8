"""Calibrates a stream of predictions.

It wraps the finished stream, which has already reported its errors. So no calibration can reach a
verdict or the field error.
"""

import math
from collections.abc import Generator
from contextlib import closing
from dataclasses import replace

import numpy as np

from hetertrain._inference.calibration.regression import Calibration, Correction
from hetertrain._inference.prediction import Prediction
from hetertrain._inference.released import Released
from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.protocol.signals.declaration import SignalInput
from hetertrain_core.releases.release import unpack_input

PAIR_SECONDS = 60.0
"""One pair is learned in this time. Neighbouring windows have nearly the same error, and the memory
of a calibration must not depend on the model's rate."""
NO_TARGET = "the release declares no target"
NO_REGRESSION = "the first output is not a floating-point number"


def calibrated(stream: Generator[Prediction], *, is_saved: bool) -> Generator[Prediction]:
    """Yield the stream's items, with the first output corrected while that helps.

    Args:
        stream: the uncalibrated predictions. It is closed with the result.
        is_saved: use the vehicle's own calibration. Otherwise a new one is fitted in memory.
    """
    calibrator: _Calibrator | None = None
    with closing(stream):
        for each in stream:
            release = each.release if each.outputs else None
            if release and (calibrator is None or calibrator.digest != release.digest):
                calibrator = _Calibrator(release, is_saved=is_saved)
            yield each if calibrator is None else calibrator.process(each)


class _Calibrator:
    """Applies one release's calibration, and lets it learn from the outcomes."""

    def __init__(self, release: Released, *, is_saved: bool) -> None:
        self.digest = release.digest
        self._calibration = release.calibration() if is_saved else Calibration(self.digest, None)
        self._target = SignalInput.model_validate(unpack_input(release.manifest["input"])).target
        self._waiting: dict[float, Correction] = {}
        """By the time of each prediction that is to become a pair, the correction of that time."""
        self._chosen_at = -math.inf
        self._has_warned = False

    def process(self, prediction: Prediction) -> Prediction:
        """Correct a prediction before learning its outcomes, which may include its own truth."""
        result = self._correct(prediction) if prediction.outputs else prediction
        for outcome in prediction.outcomes:
            if (correction := self._waiting.pop(outcome.time, None)) is not None:
                try:
                    self._calibration.learn(outcome.predicted, outcome.actual, correction)
                except StoreError as error:  # A full disk ends no application.
                    self._warn(str(error))
        return result

    def _correct(self, prediction: Prediction) -> Prediction:
        name, output = next(iter(prediction.outputs.items()))
        if self._target is None or output.dtype.kind != "f":
            self._warn(reason := NO_TARGET if self._target is None else NO_REGRESSION)
            return replace(prediction, calibration=Correction(reason=reason))
        correction = self._calibration.correction
        if not 0 <= prediction.time - self._chosen_at < PAIR_SECONDS:
            self._chosen_at, self._waiting[prediction.time] = prediction.time, correction
            if len(self._waiting) > self._target.horizon_seconds / PAIR_SECONDS + 2:
                del self._waiting[next(iter(self._waiting))]  # Its truth has not come.
        with np.errstate(over="ignore"):
            corrected = correction.of(output.astype(np.float64)).astype(output.dtype)
        if not (correction.is_applied and np.isfinite(corrected).all()):
            reason = correction.reason or "the corrected output would not be finite"
            unused = correction._replace(is_applied=False, reason=reason)
            return replace(prediction, calibration=unused)
        outputs = {**prediction.outputs, name: corrected}
        return replace(
            prediction, outputs=outputs, calibration=correction, uncalibrated=output.item()
        )

    def _warn(self, reason: str) -> None:
        if not self._has_warned:
            get_logger(part="predictions").warning("not_calibrated", reason=reason)
        self._has_warned = True
