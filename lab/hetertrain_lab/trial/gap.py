"""How far a fleet is behind the pooled model, and whether its curve had levelled off."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import isfinite
from statistics import median

from hetertrain_core.evaluation.difference import NOISE_ERRORS, Pair, difference_of
from hetertrain_core.evaluation.evaluation import Headline, perfect_value
from hetertrain_lab.reports.report import format_number

CLEAR_SHARE = 0.05
"""A model is clearly behind by this share of the better one's remaining error, or of its gain."""
GAIN_SHARE_MIN = 1e-4
"""Less than this share of the whole gain is no difference, even between errors near zero."""
LATE_SHARE, LATE_GAIN_SHARE = 0.25, 0.02
"""A curve still improves if this last share of the run has gained that share of either."""
NOISE_POINTS, NOISE_SHARE_MAX = 8, 0.1
"""Swings beyond this share of the gain are instability, which excuses no gap."""


@dataclass(frozen=True, slots=True)
class Scale:
    """Judges differences in a metric by one run's curve."""

    headline: Headline
    curve: Sequence[tuple[float, float]]
    """Seconds and values, from the untrained model on."""

    @property
    def noise(self) -> float:
        """How far one of the last evaluations usually lies off the line through its neighbours."""
        values = [value for _, value in self.curve[1:][-NOISE_POINTS:]]
        bends = [
            abs(b - (a + c) / 2) for a, b, c in zip(values, values[1:], values[2:], strict=False)
        ]
        return median(bends) if bends else 0.0

    def lead(self, value: float, other: float) -> float:
        """Return by how much ``value`` is better than ``other``; negative if it is worse."""
        return self.headline.score(value) - self.headline.score(other)

    def best(self, until: float = float("inf")) -> float:
        """Return the best value of the curve up to this second."""
        until = max(until, self.curve[0][0])
        return max((value for at, value in self.curve if at <= until), key=self.headline.score)

    def distance(self, value: float) -> float:
        """Return how far a value is from a perfect one. For a metric without such a bound, such as
        a log-likelihood, that is taken to be as far as the value is from the untrained model's.
        """
        is_maximised = self.headline.direction == "max"
        perfect = perfect_value(self.headline.name, value, is_maximised=is_maximised)
        return abs(value - (self.curve[0][1] if self.lead(value, perfect) > 0 else perfect))

    def is_behind(self, value: float, other: float, share: float = CLEAR_SHARE) -> bool:
        """Tell whether ``value`` is worse than ``other`` by more than noise, and by this ``share``
        of the distance that ``other`` has from a perfect value, or from the untrained model's.
        """
        gain = abs(other - self.curve[0][1])
        noise = min(self.noise, NOISE_SHARE_MAX * gain) / NOISE_ERRORS
        error = max(min(self.distance(other), gain), GAIN_SHARE_MIN / share * gain)
        found = difference_of([Pair(error + self.lead(other, value), error, noise)])
        return isfinite(other) and found.is_worse(1 + share)

    @property
    def late_values(self) -> tuple[float, float] | None:
        """The best values before and after the run's last part, or None if that gained little."""
        before, after = self.best((1 - LATE_SHARE) * self.curve[-1][0]), self.best()
        return (before, after) if self.is_behind(before, after, LATE_GAIN_SHARE) else None

    @property
    def late_gain(self) -> float:
        """What the run's last part has gained, or 0 if that is little."""
        return 0.0 if (late := self.late_values) is None else self.lead(late[1], late[0])


def gap_percent(headline: Headline, fleet: float, pooled: float) -> float | None:
    """Return by how many per cent of the pooled model's value the fleet's is worse.

    The result is negative if the fleet is better. It is None where a percentage means nothing: the
    pooled value is zero, the values have opposite signs, or one is not finite.
    """
    if not pooled or min(fleet, pooled) < 0 < max(fleet, pooled):
        return None
    percent = 100 * (headline.score(pooled) - headline.score(fleet)) / abs(pooled)
    return percent if isfinite(fleet) and isfinite(pooled) and isfinite(percent) else None


def gap_text(headline: Headline, fleet: float, pooled: float, *, whose: str = "The fleet's") -> str:
    """Return a sentence that compares the fleet's headline metric with the pooled model's."""
    subject = f"{whose} {headline.name}"
    if not (isfinite(fleet) and isfinite(pooled)):
        return (
            f"{subject} cannot be compared with the pooled model's: {fleet:g} against {pooled:g}."
        )
    if fleet == pooled:
        return f"{subject} equals the pooled model's."
    is_worse = headline.score(fleet) < headline.score(pooled)
    percent = gap_percent(headline, fleet, pooled)
    amount = format_number(abs(fleet - pooled)) if percent is None else _percent_text(percent)
    text = f"{subject} is {amount} {'worse' if is_worse else 'better'} than the pooled model's"
    # An accuracy of 0.98 is only 1 % below one of 0.99, but makes twice the mistakes.
    perfect = perfect_value(headline.name, pooled)
    if is_worse and headline.direction == "max" and perfect > max(pooled, 0):
        further = _percent_text(100 * (pooled - fleet) / (perfect - pooled))
        text += f", and {further} further from a perfect {perfect:g}"
    return f"{text}."


def _percent_text(percent: float) -> str:
    size = abs(percent)
    return "less than 0.1 %" if size < 0.1 else f"{size:,.{int(round(size, 1) < 10)}f} %"
