"""What ``hetertrain.predictions`` yields, and ``ModelRunner.predict`` returns."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain._inference.calibration.regression import Correction
from hetertrain._inference.released import Released


class Status(StrEnum):
    """A stable code that says whether a ``Prediction`` has outputs, and if not, why.

    Each member equals its text, so ``prediction.status == "ok"`` works.
    """

    OK = "ok"
    """The prediction has the model's outputs."""
    NO_MODEL = "no_model"
    """There is no active release, or the release has no declared input or no ONNX file."""
    NOT_ALLOWED = "not_allowed"
    """The vehicle's owner does not allow one of the model's signals."""
    NO_SIGNAL = "no_signal"
    """There is no signal source, or a signal is silent, late, invalid, ambiguous or in a unit that
    cannot be converted."""
    WARMING_UP = "warming_up"
    """The window is not full yet."""
    MODEL_FAILED = "model_failed"
    """The model cannot be loaded or run, or one of its outputs is not finite."""


class Outcome(NamedTuple):
    """An earlier prediction of the target, and the value that the target then had."""

    time: float
    """The ``Prediction.time`` of the earlier prediction, in seconds."""
    predicted: float
    """The value that the model predicted for the target, without calibration."""
    actual: float
    """The target's true value, ``horizon_seconds`` after ``time``."""


@dataclass(frozen=True, slots=True, eq=False)
class Prediction:
    """A result of ``predictions`` or of a runner: the outputs, or why there are none."""

    time: float
    """The time of the window's last row, in seconds since 1970 or on a replayed log's clock. For
    a runner, this is the time of the call."""
    status: Status
    """The prediction's status: ``"ok"`` if it has outputs, and otherwise ``"no_model"``,
    ``"not_allowed"``, ``"no_signal"``, ``"warming_up"`` or ``"model_failed"``."""
    reason: str = ""
    """Why the status is not ``"ok"``, as text for people."""
    release: Released | None = field(default=None, repr=False)
    """The active release, with its ``version`` and its signed metrics."""
    outputs: Mapping[str, Any] = field(default_factory=dict)
    """The model's outputs by name, as finite NumPy values. They have a batch axis only if a
    runner's inputs had one. The mapping is empty unless the status is ``"ok"``."""
    window: NDArray[np.float32] | None = field(default=None, repr=False)
    """The model's input, of shape (window, signals). A runner leaves this None."""
    outcomes: tuple[Outcome, ...] = ()
    """The earlier predictions whose true value has arrived since the previous item, each as
    ``(time, predicted, actual)``. The task must declare a target. ``predicted`` is never
    calibrated."""
    calibration: Correction | None = None
    """The vehicle's correction of the first output, and whether it was applied. It is None without
    ``calibrate=True``, and without outputs."""
    uncalibrated: float | None = None
    """The model's own value of the first output, if a calibration has replaced it."""
