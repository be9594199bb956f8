"""A release's production error: each vehicle's recent window, and the fleet's judgement. Pure.

A vehicle averages its reports in blocks. Its *window* is the mean of the last six blocks, with a
standard error that follows from the differences between neighbouring blocks. The fleet's error is
the median of the windows, so no single vehicle decides it::

    holds --the median breaks the rule by more than its noise--> decayed
      ^                                                             |
      '-------------------the median meets the rule-----------------'

Decay raises an alert, and never removes a model.
"""

import struct
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import copysign, inf, isfinite, isnan, nan, sqrt
from statistics import fmean, median

from pydantic import BaseModel

from hetertrain_core.evaluation.difference import (
    VEHICLES_PER_OUTLIER,
    Pair,
    contrast_of,
    difference_of,
    ratio_of,
)
from hetertrain_core.evaluation.over_time import decide
from hetertrain_core.protocol.rules.comparison import holds
from hetertrain_core.releases.release import Mean

BLOCKS = 6
WINDOW_SECONDS = 7200.0
"""The powered time that a full window covers: three days of a car's driving."""
BLOCK_SECONDS_MIN = 1.0
AGE_SHARE = 0.5
"""A young release's window covers this share of its time in use, so a test bench sees it early."""
SCATTER_BLOCKS = 30
"""The scatter between blocks is averaged over about this many of them."""
YOUNG_NOISE = 0.15
"""The least noise of a very short window, as a share of the limit. Its blocks are all of one trip,
so their scatter says nothing about the differences between trips."""
SURE_ERRORS = 4.8
"""The fleet must break the rule by this many standard errors. It is tested after every trip, for
years, and errors have heavy tails."""
OUTLIER_FACTOR, BROKEN_FACTOR = 2.0, 10.0
"""An outlier has the first multiple of the others' errors, or a limit or an error that is smaller
or greater by the second one."""
UNDEFINED_SHARE_MAX = 0.1
"""Up to this share of reports may be NaN or infinite. They are counted, and left out of means."""
VALUE_MAX = 1e100
"""A larger value counts as infinite: sums of its square would overflow."""
FRESH_SECONDS = 7 * 86_400.0
"""A window that has not moved for longer no longer counts."""
_SIGMA_PER_STEP = 0.886
"""For normal noise, this is the standard deviation over the mean distance of two values."""
_WIRE = struct.Struct("<H3f")
NO_WINDOW = b"\xff" * _WIRE.size
"""Stands in the place of a window where further bytes follow."""
_FLOAT32_MAX = 3e38


@dataclass(frozen=True, slots=True)
class Window:
    """One vehicle's recent mean of a release's metric.

    Its bytes are little-endian: a uint16 that changes with each new window, and three float32. They
    are the window's mean (NaN if over a tenth of the reports were not finite), its standard error,
    and the rule's limit in this vehicle (NaN without a rule). A reader ignores further bytes.
    """

    number: int
    """Counts the vehicle's blocks, modulo 65,536; the cloud tells a new window by it."""
    value: float
    """NaN if too many reports in the window were not finite."""
    noise: float
    """The standard error of the difference between ``value`` and ``limit``."""
    limit: float | None
    """What the release's rule allows in this vehicle; None if the release has no rule."""

    def to_bytes(self) -> bytes:
        """Return the 14 bytes of ``ReleaseState.recent``."""
        floats = (self.value, self.noise, nan if self.limit is None else self.limit)
        return _WIRE.pack(self.number % (1 << 16), *map(to_float32, floats))

    @classmethod
    def from_bytes(cls, packed: bytes | None) -> Window | None:
        """Undo ``to_bytes``, and ignore any further bytes; return None if there are too few."""
        if packed is None or len(packed) < _WIRE.size:
            return None
        number, *floats = _WIRE.unpack_from(packed)
        value, noise, limit = (float(f"{each:.7g}") for each in floats)
        return cls(
            number,
            value if isfinite(value) else nan,
            abs(noise) if isfinite(noise) else _FLOAT32_MAX,
            limit if isfinite(limit) else None,
        )

    def breaks(self, sign: str) -> bool:
        """Tell whether the value is not finite, or fails a rule with this operator."""
        return isnan(self.value) or (
            self.limit is not None and not holds(self.value, sign, (self.limit,))
        )


@dataclass(slots=True)
class ReportBlock:
    """The reports of a stretch of powered time, which begins with the first of them."""

    seconds: float = 0.0
    num: int = 0
    total: float = 0.0
    is_finite: bool = True
    num_undefined: int = 0
    """The reports that were not finite. Agents before 0.6 have stored only ``is_finite``."""


class RecentError(BaseModel):
    """A vehicle's last blocks of reports for one release; plain data that survives restarts."""

    blocks: list[ReportBlock] = []
    """The finished ones, the oldest first."""
    filling: ReportBlock | None = None
    number: int = 0
    scatter: float = 0.0
    """The mean absolute difference between the means of neighbouring blocks."""
    num_differences: int = 0

    def add(self, value: float, *, is_finite: bool = True, weight: int = 1) -> None:
        """Count a report ``weight`` times."""
        block = self.filling = self.filling or ReportBlock()
        if is_finite:
            block.num, block.total = block.num + weight, block.total + weight * value
        block.is_finite &= is_finite
        block.num_undefined += not is_finite

    def pass_time(self, seconds: float, age_seconds: float) -> None:
        """Count powered time. ``age_seconds`` is how long the release has been in use."""
        if (block := self.filling) is None:
            return
        block.seconds += seconds
        window_seconds = min(AGE_SHARE * age_seconds, WINDOW_SECONDS)
        if block.seconds < max(window_seconds / BLOCKS, BLOCK_SECONDS_MIN):
            return
        if block.num and self.blocks and (last := self.blocks[-1]).num:
            self.num_differences = min(self.num_differences + 1, SCATTER_BLOCKS)
            difference = abs(block.total / block.num - last.total / last.num)
            self.scatter += (difference - self.scatter) / self.num_differences
        self.blocks, self.filling = [*self.blocks, block][-BLOCKS:], None
        self.number += 1

    @property
    def mean(self) -> Mean:
        """The mean of the window's finite reports; it has none until the window is full."""
        num = sum(each.num for each in self.blocks) if len(self.blocks) == BLOCKS else 0
        return Mean(num, sum(each.total for each in self.blocks) / num) if num else Mean()

    def noise(self, seconds: float) -> float | None:
        """Return the standard error of a mean over ``seconds``, or None until there are six blocks.

        It follows from the scatter between blocks, so correlated reports do not shrink it.
        """
        if len(self.blocks) < BLOCKS:
            return None
        block_seconds = fmean(each.seconds for each in self.blocks)
        return _SIGMA_PER_STEP * self.scatter * sqrt(block_seconds / seconds)

    def window(self, limit: float | None, limit_seconds: float = inf) -> Window | None:
        """Return what the vehicle reports, or None until it has six blocks.

        Args:
            limit: what the rule allows; None if there is no rule.
            limit_seconds: the time over which a ``current`` rule's baseline was measured. The
                baseline is noisy too.
        """
        seconds = sum(each.seconds for each in self.blocks)
        if (noise := self.noise(seconds)) is None:
            return None
        noise *= sqrt(1 + seconds / max(limit_seconds, seconds / BLOCKS))
        shortness = max(0.0, 1 - min(seconds, limit_seconds) / WINDOW_SECONDS)
        noise = max(noise, YOUNG_NOISE * shortness * abs(limit or 0.0))
        undefined = sum(max(each.num_undefined, not each.is_finite) for each in self.blocks)
        mean = self.mean
        value = nan if is_too_undefined(undefined, mean.num) else mean.value
        return Window(self.number, value, noise, limit)


def is_too_undefined(num_undefined: int, num_finite: int) -> bool:
    """Tell whether so many reports are not finite that the mean of the others is no evidence."""
    return num_undefined > UNDEFINED_SHARE_MAX * (num_undefined + num_finite)


def to_float32(value: float) -> float:
    """Return a value that ``struct`` can pack into four bytes: too large a one is infinite."""
    return copysign(inf, value) if abs(value) > _FLOAT32_MAX else value


@dataclass(frozen=True, slots=True)
class FleetError:
    """The recent error of some vehicles."""

    vehicles: int = 0
    """How many have a window."""
    value: float | None = None
    """The median of their values; None if there are none, or most are not finite."""
    limit: float | None = None
    """The median of their limits; None without a rule."""
    breaking: int = 0
    """How many break the rule, or have a value that is not finite."""


@dataclass(frozen=True, slots=True)
class ProductionVerdict:
    """What the fleet's windows say about a release."""

    error: FleetError = FleetError()
    """Of the vehicles that are no outliers."""
    outliers: tuple[str, ...] = ()
    """The vehicles whose values are far from all others', in the order of their names."""
    breaks: bool | None = None
    """Whether the median vehicle breaks the rule; None without a rule, or with too few windows."""
    is_decayed: bool = False


def summarise(windows: Collection[Window], sign: str) -> FleetError:
    """Return the median of some windows. ``sign`` is the rule's operator; empty without a rule."""
    if not windows:
        return FleetError()
    worst = -inf if sign.startswith(">") else inf
    value = median(worst if isnan(each.value) else each.value for each in windows)
    limits = [each.limit for each in windows if each.limit is not None and sign]
    return FleetError(
        len(windows),
        value if isfinite(value) else None,
        median(limits) if limits else None,
        sum(each.breaks(sign) for each in windows) if sign else 0,
    )


def judge_production(
    windows: Mapping[str, Window], sign: str, *, num_vehicles: int, was_decayed: bool
) -> ProductionVerdict:
    """Judge a release by its vehicles' windows.

    Args:
        windows: the fresh ones, by vehicle.
        sign: the operator of the release's rule, such as ``<=``; empty if it has none.
        num_vehicles: how many vehicles the release is for. One vehicle's window changes nothing,
            unless the release is for that vehicle alone.
        was_decayed: the last judgement. It stands while there is too little evidence.
    """
    judged = {node: each for node, each in windows.items() if sign and each.limit is not None}
    if not judged:
        return ProductionVerdict(summarise(windows.values(), ""), is_decayed=was_decayed)
    pairs = {node: _pair(each, sign) for node, each in judged.items()}
    outliers = broken = _broken_from_the_start(judged, sign)
    if len(judged) - len(broken) > 2:  # The last vehicle must not decide alone.
        outliers = broken | _far_apart({n: p for n, p in pairs.items() if n not in broken}, sign)
    sound = [node for node in judged if node not in outliers]
    error, named = summarise([judged[node] for node in sound], sign), tuple(sorted(outliers))
    if len(judged) < min(2, num_vehicles):
        return ProductionVerdict(error, named, is_decayed=was_decayed)
    breaks, found = 2 * error.breaking > error.vehicles, difference_of([pairs[n] for n in sound])
    is_sure = decide(found.contrast, SURE_ERRORS * found.noise, progress=1) is False
    return ProductionVerdict(error, named, breaks, breaks and (was_decayed or is_sure))


def _pair(window: Window, sign: str) -> Pair:
    """Return a window's value and its limit, in the order whose contrast is positive for a miss."""
    if isnan(window.value):
        return Pair(1.0, 0.0)
    pair = Pair(window.value, window.limit or 0.0, window.noise)
    return Pair(pair.old, pair.new, pair.noise) if sign.startswith(">") else pair


def _broken_from_the_start(windows: Mapping[str, Window], sign: str) -> set[str]:
    """Name the minority whose own limit, from ``current``, is of another order than the fleet's."""
    limits = {node: each.limit or 0.0 for node, each in windows.items()}
    if len(limits) < 3 or not sign.startswith("<") or (usual := median(limits.values())) <= 0:
        return set()
    found = {
        n for n, each in limits.items() if not 1 / BROKEN_FACTOR <= each / usual <= BROKEN_FACTOR
    }
    return found if len(found) <= max(1, len(windows) // VEHICLES_PER_OUTLIER) else set()


def _far_apart(pairs: Mapping[str, Pair], sign: str) -> set[str]:
    """Name the minority that breaks the rule far beyond all others, or has a small fraction of the
    usual error, as when the sensor of the target is stuck.

    While a fleet drifts, its first vehicles are far from the rest, but close to each other.
    """
    ratios = {node: ratio_of(contrast_of(each.new, each.old)) for node, each in pairs.items()}
    ranked, most = sorted(ratios.values()), max(1, len(pairs) // VEHICLES_PER_OUTLIER)
    lowest = ranked[most] / BROKEN_FACTOR if sign.startswith("<") else 0.0
    highest = max(1.0, OUTLIER_FACTOR * ranked[-1 - most])
    high = {node for node, each in ratios.items() if each > highest}
    found = high | {node for node, each in ratios.items() if each < lowest}
    return found if len(found) <= most else high
