"""How a private job learns: its schedule of batches, and the step from an opened sum to a version.

Every report has weight 1, whatever its staleness or number of examples: any other weight would
leak them. The step has no state, so a version follows from the one before and the stored answer.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from hetertrain_core.learning.layout import Vector
from hetertrain_core.privacy.plan import BATCH_MAX, BATCH_MIN, Terms

USED_SHARE = 0.8
"""Of the fleet's reports. The rest is slack for vehicles that are parked or have left."""
VERSIONS = 80
DISTANCE_MAX, VERSION_DISTANCE_MAX = 100.0, 1.25
"""How far the weights may move in a job and in a mean version, in Euclidean norm, if noise is
negligible. Longer steps oscillate."""
_FIRST_DISTANCE_MAX = 54.0
_DISTANCE, _AT_NOISE, _EXPONENT = 24.0, 0.0042, 0.65
"""A power law through the best distances of the driving task, by the noise of the job's mean."""
GRADIENT_NORM_MAX = 2.0
_ENDING_SHARE = 0.3
_CORRELATED_GAIN = 3.0
"""Correlated noise allows the distance of so many times less independent noise."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportSchedule:
    """How a fleet's reports are divided among versions."""

    batch: int
    """Vehicles in each version."""
    versions: int
    gap: int | None
    """Of correlated noise, in batches; None: the noise is independent."""


def plan_schedule(
    vehicles: int, reports: int, *, versions: int, batch_min: int = BATCH_MIN, blt: bool
) -> ReportSchedule:
    """Divide the reports of a fleet; a small one gets fewer ``versions`` than it asks for."""
    total = int(USED_SHARE * reports * vehicles)
    batch = max(batch_min, min(total // versions, int(USED_SHARE * vehicles), BATCH_MAX))
    versions = max(1, min(versions, total // batch))
    # Half of the mean gap, so that half of the fleet may be invited at any time.
    gap = min(versions, math.ceil(vehicles / batch / 2)) if blt else None
    return ReportSchedule(batch=batch, versions=versions, gap=gap)


def default_server_rate(
    terms: Terms, schedule: ReportSchedule, *, has_first_defaults: bool = False
) -> float:
    """Return a first server rate that suits the noise; ``hetertrain try`` finds a better one.

    The rate grows with the fleet. A stored job that ``has_first_defaults`` keeps its own rule.
    """
    distance = min(DISTANCE_MAX, VERSION_DISTANCE_MAX * schedule.versions)
    # A small fleet has a short gap, with which little of the noise cancels.
    gain = min(_CORRELATED_GAIN, (1 + (schedule.gap or 1)) / 2)
    if has_first_defaults:
        distance, gain = _FIRST_DISTANCE_MAX, _CORRELATED_GAIN
    if terms.noise_multiplier:
        noise = math.sqrt(terms.reports / schedule.versions) / terms.mu() / schedule.batch
        if terms.correlation is not None:
            noise /= gain
        distance = min(distance, _DISTANCE * (_AT_NOISE / noise) ** _EXPONENT)
    return float(f"{2 * distance / (schedule.versions * terms.clip):.3g}")


def step_bound(learning_rate: float, clip: float) -> float:
    """Return the greatest Euclidean norm of one local step of a long turn.

    Without a bound, SGD diverges on targets in large units. The bound is never below ``clip``,
    because that would only shrink a report beside its noise.
    """
    return max(GRADIENT_NORM_MAX * learning_rate, clip)


def early_end_factor(number: int, versions: int, share_left: float) -> float:
    """Return the factor, in (0, 1], on the server rate of batch ``number`` of ``versions``.

    ``share_left`` is that of the job's time or its fleet's reports, whichever is less. If it runs
    out before the batches do, the rate still decays towards zero: a job that stops at a high rate
    ends on a noisy version. With enough of both, the factor is 1.
    """
    planned_left = 1 - (min(number, versions) - 1) / versions
    return min(1.0, max(share_left, 1 / number) / min(_ENDING_SHARE, planned_left))


def is_clipped_sum(terms: Terms, total: NDArray[np.float64], count: int) -> bool:
    """Tell whether ``total`` is short enough for ``count`` clipped reports and their noise."""
    # Not BLAS, whose order of summation depends on the machine.
    return math.sqrt(np.square(total).sum()) <= terms.norm_max(count)


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivateStep:
    """The aggregation step of a private job."""

    terms: Terms
    versions: int
    server_rate: float
    """Of the first batch; it decays linearly to zero after the last."""
    untrained: NDArray[np.bool_]
    """``ParameterLayout.untrained()``: these keep their bits, since noise would ruin them."""

    def apply(
        self, vector: Vector, total: NDArray[np.float64], count: int, number: int
    ) -> Vector | None:
        """Return the weights after batch ``number`` (from 1), whose ``count`` reports add up to
        ``total``. None: the sum is too long for clipped reports, and must be dropped.
        """
        if not is_clipped_sum(self.terms, total, count):
            return None
        return self.advance(vector, total, count, number)

    def advance(
        self, vector: Vector, total: NDArray[np.float64], count: int, number: int
    ) -> Vector:
        """As ``apply``, for a sum whose length was accepted before."""
        rate = self.server_rate * max(0.0, 1 - (number - 1) / self.versions)
        # Adding a step of 0.0 would turn -0.0 into 0.0.
        return np.where(self.untrained, vector, vector + total * (rate / count)).astype(np.float32)
