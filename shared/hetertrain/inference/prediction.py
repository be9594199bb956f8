"""What ``hetertrain.predictions`` yields."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain.ota.calibration import Correction
from hetertrain.ota.released import Released


class Status(StrEnum):
    """Whether a prediction has outputs, and why not; stable, for programs."""

    OK = "ok"
    NO_MODEL = "no_model"
    NOT_ALLOWED = "not_allowed"
    NO_SIGNAL = "no_signal"
    WARMING_UP = "warming_up"
    MODEL_FAILED = "model_failed"


class Outcome(NamedTuple):
    """An earlier prediction of the target, and the value that the target then had."""

    time: float
    """The earlier prediction's ``time``."""
    predicted: float
    actual: float


@dataclass(frozen=True, slots=True, eq=False)
class Prediction:
    """The model's outputs for one window, or the reason why there are none."""

    time: float
    """The time of the window's last row, in seconds since 1970 or on a replayed log's clock."""
    status: Status
    """``"ok"``, ``"no_model"``, ``"not_allowed"``, ``"no_signal"``, ``"warming_up"`` or
    ``"model_failed"``."""
    reason: str = ""
    """Explains any other status than ``"ok"`` to people."""
    release: Released | None = field(default=None, repr=False)
    """The active release, with its ``version`` and its signed figures."""
    outputs: Mapping[str, Any] = field(default_factory=dict)
    """Finite numpy values by output name, without the batch axis; empty unless the status is ok."""
    window: NDArray[np.float32] | None = field(default=None, repr=False)
    """The model's input, of shape (window, signals)."""
    outcomes: tuple[Outcome, ...] = ()
    """With a declared target, ``(time, predicted, actual)`` for each prediction whose truth has
    arrived since the previous item. ``predicted`` is never calibrated."""
    calibration: Correction | None = None
    """With ``calibrate`` and outputs, the ``scale`` and ``offset`` for the first output, whether
    they were applied (``is_applied``), and the ``reason`` if not."""
    uncalibrated: float | None = None
    """The model's own value of the first output, if a calibration has replaced it."""
