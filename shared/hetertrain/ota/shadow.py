"""A shadow's error beside that of the active release: in one vehicle, and in the fleet. Pure.

Both models see the same windows, so a vehicle averages the *difference* of their errors, pair by
pair. That cancels most of what makes one drive unlike another. The noise of the mean comes from
blocks of time, as in ``field_error``. The fleet's figure is a trimmed mean of the vehicles'
relative differences, with a t interval from their winsorised variance.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Mapping
from dataclasses import astuple, dataclass
from math import fsum, hypot, inf, isfinite, nan, sqrt
from statistics import fmean, median, stdev
from typing import NamedTuple

from pydantic import BaseModel, Field

from hetertrain.core.rules.comparison import holds
from hetertrain.ota.field_error import RecentError, is_too_undefined, to_float32
from hetertrain.ota.probation import VALUE_MAX
from hetertrain.ota.release import Mean, WatchRule

MEMORY_SECONDS = 60.0
"""While a shadow's blocks are shorter than this, the pairs within this time count as one."""
MANOEUVRE_SECONDS = 30.0
"""A difference over this time can come from one manoeuvre, however steady it looks."""
SCATTER_BLOCKS = 11
NOISE_ERRORS = 3.0
"""A vehicle's own interval has this many standard errors, which are estimated from few blocks."""
TRIMMED_VEHICLES_MIN, VEHICLES_PER_TRIMMED = 5, 10
"""From five vehicles on, a tenth of them, and at least one, is left out at each end."""
CHANGE_MAX = 100.0
_WIRE = struct.Struct("<4fI")


class PairReport(NamedTuple):
    """What an application has measured with both models on the same data."""

    shadow: str
    active: str
    """The two releases' digests."""
    metrics: Mapping[str, tuple[float, float]]
    """By name, the shadow's value and the active release's."""


@dataclass(frozen=True, slots=True)
class Paired:
    """One vehicle's comparison of a shadow with the active release.

    Its bytes are four float32 and a uint32, little-endian. They are the shadow's mean (NaN if it
    has failed), the active release's mean, the standard error of their difference, the seconds that
    the pairs cover, and the number of pairs.
    """

    value: float
    """The shadow's mean; NaN if it has failed on too many pairs."""
    active: float
    """The active release's mean on the same pairs."""
    noise: float
    """The standard error of their difference."""
    seconds: float
    """The powered time that the pairs cover."""
    pairs: int

    def to_bytes(self) -> bytes:
        """Return the 20 bytes of ``ReleaseState.recent``."""
        *floats, pairs = astuple(self)
        return _WIRE.pack(*map(to_float32, floats), pairs % (1 << 32))

    @classmethod
    def from_bytes(cls, packed: bytes | None) -> Paired | None:
        """Undo ``to_bytes``, and ignore any further bytes; return None if they are unusable."""
        if packed is None or len(packed) < _WIRE.size:
            return None
        *floats, pairs = _WIRE.unpack_from(packed)
        value, active, noise, seconds = (float(f"{each:.7g}") for each in floats)
        if not isfinite(active) or not 0 <= seconds < inf:
            return None
        return cls(value, active, noise, seconds, pairs)

    @property
    def has_failed(self) -> bool:
        """Whether the shadow has given too few finite results to be compared."""
        return not (isfinite(self.value) and isfinite(self.noise))

    def share(self, amount: float) -> float:
        """Return an amount as a share of the active release's mean, or of the shadow's if that is
        zero.
        """
        size = abs(self.active) or abs(self.value) or 1.0
        return min(max(amount / size, -CHANGE_MAX), CHANGE_MAX)

    def meets(self, rule: WatchRule) -> bool:
        """Tell whether the shadow meets a rule with ``current`` by more than its noise."""
        if rule.limit is not None or self.has_failed:
            return False
        value = self.value + rule.worse * NOISE_ERRORS * self.noise
        return holds(value, rule.sign, (rule.limit_for(self.active),))


class Pairs(BaseModel):
    """What a vehicle has collected of one shadow beside one release; it survives restarts."""

    shadow: str = ""
    active: str = ""
    metric: str = ""
    """The watched one; without a rule, the first that was reported."""
    seconds: float = 0.0
    actives: Mean = Field(default_factory=Mean)
    differences: Mean = Field(default_factory=Mean)
    recent: RecentError = Field(default_factory=RecentError)
    """Blocks of the differences."""
    num_failed: int = 0
    """The pairs in which only the shadow's value was not finite."""
    result: tuple[float | None, float, float, float, int] | None = None
    """``paired`` as of the last whole block, so that heartbeats seldom have to carry a new one."""

    def add(self, metrics: Mapping[str, tuple[float, float]]) -> None:
        """Count a pair. One in which the active release has no finite value says nothing."""
        self.metric = self.metric or next(iter(metrics), "")
        value, active = metrics.get(self.metric, (nan, nan))
        if not abs(active) <= VALUE_MAX:
            return
        if is_finite := abs(value) <= VALUE_MAX:
            self.actives.add(active)
            self.differences.add(value - active)
        self.num_failed += not is_finite
        self.recent.add(value - active, is_finite=is_finite)

    def pass_time(self, seconds: float) -> None:
        """Count powered time, from the first pair of each block on."""
        if self.recent.filling is None:
            return
        self.seconds, number = self.seconds + seconds, self.recent.number
        self.recent.pass_time(seconds, self.seconds)
        if self.recent.number == number or (noise := self.recent.noise(self.seconds)) is None:
            return
        # Blocks grow with age. The scatter of shorter ones must be scaled, and soon forgotten.
        recent = self.recent
        recent.scatter *= sqrt(recent.blocks[-2].seconds / recent.blocks[-1].seconds)
        recent.num_differences = min(recent.num_differences, SCATTER_BLOCKS)
        own, active, value = self.differences, self.actives.value, None
        if own.num > 1 and not is_too_undefined(self.num_failed, own.num):
            value, noise = active + own.value, max(noise, self._least_noise())
        self.result = value, active, noise, self.seconds, own.num + self.num_failed

    def _least_noise(self) -> float:
        """Return a lower bound of the noise, which matters while blocks are short."""
        own, independent = self.differences, float(self.differences.num)
        if self.recent.blocks[0].seconds < MEMORY_SECONDS:
            independent = min(independent, max(1.0, self.seconds / MEMORY_SECONDS))
        of_one_manoeuvre = abs(own.value) * min(1.0, MANOEUVRE_SECONDS / self.seconds)
        return max(own.error * sqrt(own.num / independent), of_one_manoeuvre)

    def paired(self, reports_min: int) -> Paired | None:
        """Return the comparison, or None until it has six blocks and ``reports_min`` pairs."""
        if self.result is None or self.result[-1] < reports_min:
            return None
        value = self.result[0]
        return Paired(nan if value is None else value, *self.result[1:])


@dataclass(frozen=True, slots=True)
class Difference:
    """How a shadow compares with the active release in some vehicles."""

    vehicles: int = 0
    """How many have a comparison."""
    failing: int = 0
    """In how many more the shadow has failed."""
    seconds: float = 0.0
    """The time that all their pairs cover."""
    value: float | None = None
    active: float | None = None
    """The medians of the two models' means."""
    change: float | None = None
    """The shadow's mean less the active release's, as a share of the latter."""
    margin: float | None = None
    """Half the width of the change's 95 % confidence interval."""


def difference_of(results: Collection[Paired]) -> Difference:
    """Combine vehicles' comparisons. Each counts equally, whatever the size of its errors."""
    sound = [each for each in results if not each.has_failed]
    num, failing = len(sound), len(results) - len(sound)
    if not sound:
        return Difference(failing=failing)
    rows = sorted((each.share(each.value - each.active), each.share(each.noise)) for each in sound)
    cut = max(1, num // VEHICLES_PER_TRIMMED) if num >= TRIMMED_VEHICLES_MIN else 0
    changes, noises = zip(*rows[cut : num - cut], strict=True)
    margin = NOISE_ERRORS * hypot(*noises) / len(noises)
    if num > 1:
        winsorised = [*changes[:1] * cut, *changes, *changes[-1:] * cut]
        error = stdev(winsorised) * sqrt(num) / len(changes)
        margin = max(margin, _student(len(changes) - 1) * error)
    return Difference(
        num,
        failing,
        sum(each.seconds for each in sound),
        median(each.value for each in sound),
        median(each.active for each in sound),
        fmean(changes),
        margin,
    )


def _student(freedom: int) -> float:
    """Return the 97.5 % quantile of Student's t to within 2 %, by a series in 1 / ``freedom``."""
    return fsum(term / freedom**power for power, term in enumerate((1.96, 2.37, 2.82, 2.56, 3.0)))
