"""A new model's error beside that of the model which it replaces, in one vehicle. Pure.

One of the two is active, and the other runs as its shadow: a candidate before its promotion, and
the previous release during a canary period. Both see the same inputs, so weather and route cancel
out. Neighbouring errors are correlated, so the noise comes from batch means (Schmeiser 1982).
"""

import struct
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from math import fsum, hypot, inf, isfinite, nan, sqrt
from typing import Any, NamedTuple

from pydantic import BaseModel, Field, model_validator

from hetertrain_core.evaluation.difference import (
    NOISE_ERRORS,
    Pair,
    contrast_of,
    difference_of,
    student,
)
from hetertrain_core.releases.canary.detections import COUNT_MAX, Detections
from hetertrain_core.releases.canary.production_error import VALUE_MAX, is_too_undefined, to_float32
from hetertrain_core.releases.release import Mean

MEMORY_SECONDS = 60.0
"""While batches are shorter than this, the pairs within this time count as one. A difference over
half of it can come from one manoeuvre, however steady it looks."""
BATCHES = 6
"""There are between this many batches and twice as many."""
NOISE_MIN = 0.001
"""As a share of the value. A steady difference of this size, as from rounding, harms nobody."""
_WIRE, _COUNTS = struct.Struct("<4fI"), struct.Struct("<4f")
_IS_OPEN = 128


class PairReport(NamedTuple):
    """What an application has measured with both models on the same data."""

    shadow: str
    active: str
    """The two releases' digests."""
    metrics: Mapping[str, tuple[float, float]]
    """By name, the shadow's value and the active release's."""


class Reference(IntEnum):
    """What a new model is compared with."""

    SAME_INPUTS = 0
    """The old model's error on the same inputs."""
    EARLIER_DRIVES = 1
    """The old model's error before the release. A change of weather misleads this comparison."""
    LIMIT = 2
    """The fixed limit of a rule that is judged from a detector's counts."""
    PHRASE = 3
    """Earlier drives, in stored records only: a cloud up to 0.9.0 has read them from ``why``."""
    OUTPUTS = 4
    """The old model's outputs on the same inputs. The new model's mean is then the disagreement of
    the two, and the old model's is 0."""


@dataclass(frozen=True, slots=True)
class Paired:
    """One vehicle's comparison of a new model with the one that it replaces.

    Its bytes are little-endian, and begin with four float32 and a uint32: the new model's mean (NaN
    if it has failed), the old model's mean, the standard error of their difference, the seconds
    covered, and the number of pairs. An optional byte has the ``Reference``, plus 128 while the
    canary period collects further pairs. For F1, precision and recall, four float32 follow: the new
    model's hits and mistakes, and the old model's, where score = hits / (hits + mistakes / 2).
    """

    value: float
    """The new model's mean; NaN if it has failed on too many pairs."""
    active: float
    """The old model's mean."""
    noise: float
    """The standard error of their difference."""
    seconds: float
    """The powered time that the pairs cover."""
    pairs: int
    reference: Reference = Reference.SAME_INPUTS
    is_open: bool = False
    """Whether a canary period still collects evidence."""
    counts: tuple[Detections, Detections] | None = None
    """The new model's and the old model's."""

    def to_bytes(self) -> bytes:
        """Return the 21 or 37 bytes for ``ReleaseState.recent``."""
        floats = map(to_float32, (self.value, self.active, self.noise, self.seconds))
        flags = bytes([self.reference + _IS_OPEN * self.is_open])
        counts = _COUNTS.pack(*self.counts[0], *self.counts[1]) if self.counts else b""
        return _WIRE.pack(*floats, self.pairs % (1 << 32)) + flags + counts

    @classmethod
    def from_bytes(cls, packed: bytes | None) -> Paired | None:
        """Undo ``to_bytes``, and ignore any further bytes; return None if they are unusable."""
        if packed is None or len(packed) < _WIRE.size:
            return None
        *floats, pairs = _WIRE.unpack_from(packed)
        value, active, noise, seconds = (float(f"{each:.7g}") for each in floats)
        rest = packed[_WIRE.size :] or b"\0"
        is_open, reference = divmod(rest[0], _IS_OPEN)
        if not isfinite(active) or not 0 <= seconds < inf or reference >= len(Reference):
            return None
        found = cls(value, active, abs(noise), seconds, pairs, Reference(reference), bool(is_open))
        if len(rest) <= _COUNTS.size:
            return found
        counts = _COUNTS.unpack_from(rest, 1)
        if not all(0 <= each <= COUNT_MAX for each in counts):
            return None
        return replace(found, counts=(Detections(*counts[:2]), Detections(*counts[2:])))

    def counted(self, new: Detections, old: Detections) -> Paired:
        """Return this comparison with the scores and the noise of two detectors' counts."""
        if self.reference is Reference.LIMIT:
            return replace(self, value=new.score, noise=new.noise, counts=(new, old))
        noise = hypot(new.noise, old.noise)
        return replace(self, value=new.score, active=old.score, noise=noise, counts=(new, old))

    def without_counts(self) -> Paired:
        """Return this comparison as one of means."""
        return replace(self, counts=None) if self.counts else self

    @property
    def has_failed(self) -> bool:
        """Whether the new model has given too few finite results to be compared."""
        return not (isfinite(self.value) and isfinite(self.noise))

    @property
    def is_unpaired(self) -> bool:
        """Whether it compares different drives."""
        return self.reference in (Reference.EARLIER_DRIVES, Reference.PHRASE)

    @property
    def pair(self) -> Pair:
        """The two means and their noise."""
        return Pair(self.value, self.active, self.noise)

    @property
    def contrast(self) -> float:
        """The symmetric difference of the two means; see ``contrast_of``."""
        return contrast_of(self.value, self.active)

    @property
    def side(self) -> int:
        """1 if the new value is clearly higher on the same inputs, -1 if it is lower, else 0."""
        pair = self.pair._replace(noise=max(self.noise, NOISE_MIN * abs(self.active)))
        if self.counts and not (self.value or self.active):  # Only false alarms tell them apart.
            new, old = (each.mistakes for each in self.counts)
            pair = Pair(old, new, sqrt(2 * (old + new)))
        return difference_of([pair]).side if self.reference is Reference.SAME_INPUTS else 0


@dataclass(slots=True)
class PairSums:
    """The sums of both models' values over consecutive pairs."""

    num: int = 0
    new: float = 0.0
    old: float = 0.0


class Pairs(BaseModel):
    """The pairs that a vehicle has collected of two models; it survives restarts."""

    shadow: str = ""
    active: str = ""
    """The digests of a candidate and of the release beside it; empty in a canary period."""
    metric: str = ""
    """The watched one; without a rule, the first that was reported."""
    seconds: float = 0.0
    """The powered time since the first pair."""
    actives: Mean = Field(default_factory=Mean)
    differences: Mean = Field(default_factory=Mean)
    batches: list[PairSums] = []
    """All but the last one have the same size."""
    counts: tuple[Detections, Detections] | None = None
    num_failed: int = 0
    """The pairs in which only the new model's value was not finite."""
    shown: str = ""
    """The last result of ``paired``, in hexadecimal."""

    @model_validator(mode="before")
    @classmethod
    def _keep_result(cls, stored: dict[str, Any]) -> dict[str, Any]:
        """Take over the ``result`` that 0.6.0 stored. It stays until there are enough batches."""
        if not (result := isinstance(stored, dict) and stored.get("result")):
            return stored
        last = Paired(nan if result[0] is None else result[0], *result[1:])
        return stored | {"shown": last.to_bytes().hex()}

    @property
    def num(self) -> int:
        """How many pairs have counted."""
        return self.differences.num + self.num_failed

    def add(self, metrics: Mapping[str, tuple[float, float]]) -> bool:
        """Count a pair, which has the new model's value first. Return whether it has counted: one
        in which the old model has no finite value says nothing.
        """
        self.metric = self.metric or next(iter(metrics), "")
        new, old = metrics.get(self.metric, (nan, nan))
        if theirs := Detections.of(self.metric, {n: pair[1] for n, pair in metrics.items()}):
            new, old = nan, theirs.score
            if ours := Detections.of(self.metric, {n: pair[0] for n, pair in metrics.items()}):
                sums = self.counts or (Detections(), Detections())
                new, self.counts = ours.score, (sums[0].plus(ours), sums[1].plus(theirs))
        if not abs(old) <= VALUE_MAX:
            return False
        if abs(new) <= VALUE_MAX:
            self.actives.add(old)
            self.differences.add(new - old)
            last = self._open_batch()
            last.num, last.new, last.old = last.num + 1, last.new + new, last.old + old
        else:
            self.num_failed += 1
        return True

    def _open_batch(self) -> PairSums:
        batches = self.batches
        if not batches or batches[-1].num == batches[0].num:
            if len(batches) == 2 * BATCHES:
                halves = zip(batches[::2], batches[1::2], strict=True)
                batches[:] = [
                    PairSums(a.num + b.num, a.new + b.new, a.old + b.old) for a, b in halves
                ]
            batches.append(PairSums())
        return batches[-1]

    def pass_time(self, seconds: float) -> None:
        """Count powered time."""
        if self.num:
            self.seconds += seconds

    def measure(self, rule_seconds: float = inf) -> Paired:
        """Return the present comparison. A rule's time counts as typical driving, however short."""
        own, old = self.differences, self.actives.value
        if not own.num or is_too_undefined(self.num_failed, own.num):
            return Paired(nan, old, 0.0, self.seconds, self.num)
        noise = self._noise(min(MEMORY_SECONDS, rule_seconds / BATCHES))
        found = Paired(old + own.value, old, noise, self.seconds, self.num)
        return found.counted(*self.counts) if self.counts else found

    def _noise(self, memory_seconds: float) -> float:
        own, old, freedom = self.differences, self.actives.value, len(self.batches) - 1
        if freedom < 1 or 2 * self.seconds < memory_seconds:
            return max(abs(own.value), sqrt(own.squares / own.num))
        # A hard drive raises both errors, and with them their difference, but not their ratio.
        slope = min(max(contrast_of(old + own.value, old), -1), 1) / 2 if old else 0.0
        residuals = [b.new - b.old - slope * (abs(b.new) + abs(b.old)) for b in self.batches]
        mean = fsum(residuals) / (num := sum(each.num for each in self.batches))
        centred = (r - mean * b.num for r, b in zip(residuals, self.batches, strict=True))
        noise = hypot(*centred) * sqrt((freedom + 1) / freedom / num / own.num)
        noise *= max(1.0, student(freedom) / NOISE_ERRORS)
        share = memory_seconds / self.seconds if memory_seconds else 0.0
        repeats = max(1.0, own.num * min(share, 1.0)) if share * BATCHES > 1 else 1.0
        return max(noise, own.error * sqrt(repeats), abs(own.value) * share / 2)

    def paired(self, reports_min: int, rule_seconds: float = inf) -> Paired | None:
        """Return the comparison for heartbeats, or None until it has ``reports_min`` pairs."""
        if self.num >= reports_min:
            self.shown = renewed(self.shown, self.measure(rule_seconds))
        return Paired.from_bytes(bytes.fromhex(self.shown))


def renewed(shown: str, present: Paired) -> str:
    """Return the comparison to send, in hexadecimal. The one that was ``shown`` last stays until
    there are an eighth more pairs, because heartbeats carry only new ones.
    """
    last = Paired.from_bytes(bytes.fromhex(shown))
    kind = present.reference, present.has_failed
    if last and (last.reference, last.has_failed) == kind and 8 * present.pairs < 9 * last.pairs:
        return shown
    return present.to_bytes().hex()
