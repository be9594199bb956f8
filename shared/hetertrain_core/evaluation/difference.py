"""The one paired comparison of two models, whichever data they were measured on. Pure.

Each vehicle gives a ``Pair``: both models' values on its data. Its *contrast* is their difference
over their mean, which people see as a ratio. The fleet's ``Difference`` is the mean contrast, so
the size of a vehicle's errors gives it no weight. Outliers are left out and counted, so that a
broken sensor decides nothing and a harmed minority is not averaged away.

The interval is that of two-stage sampling (Cochran 1977, chapter 10). Differences between vehicles
widen it only as far as some vehicles of the fleet have not compared. Each vehicle's own noise
remains, and shrinks with its data.

``comparison`` makes pairs of held-out results, and the cloud's ``fleet_comparison`` makes them of
applications' reports. ``over_time`` decides while their evidence still grows.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import fsum, hypot, isfinite, log, sqrt
from statistics import fmean, median
from typing import NamedTuple

TOLERANCE, GROUP_TOLERANCE = 1.1, 1.25
"""This multiple of the old error is never clearly worse. Retraining commonly moves some error from
one group of vehicles to another, so a group has the wider tolerance."""
BROKEN_FACTOR = 5.0
"""A vehicle with this many times a sound vehicle's error may have a broken sensor."""
NOISE_ERRORS = 3.0
"""An interval has this many standard errors on each side, because these are estimated roughly."""
OUTLIER_SPREADS, VEHICLES_PER_OUTLIER = 4.0, 5
"""An outlier is this many robust standard deviations from the median vehicle. At most a fifth of
the vehicles are outliers, or one of three or four."""
CONTRAST_MAX, RATIO_MAX = 2.0, 1000.0
_SIGMA_PER_DEVIATION = 1.483
"""For normal noise, this is the standard deviation over the median absolute deviation."""


class Pair(NamedTuple):
    """A new and an old model's value on one vehicle's data."""

    new: float
    """It is not finite if the new model has failed."""
    old: float
    noise: float = 0.0
    """The standard error of the difference between the two values."""

    @property
    def size(self) -> float:
        """The mean of the two magnitudes, or 1 if both are zero."""
        return abs(self.new) / 2 + abs(self.old) / 2 or 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """How a new model compares with an old one in some vehicles."""

    vehicles: int = 0
    """How many vehicles have both values, including the outliers."""
    failing: int = 0
    """In how many further vehicles the new model has failed."""
    outliers: tuple[int, ...] = ()
    """The indices of the pairs that ``contrast`` leaves out."""
    new: float | None = None
    old: float | None = None
    """The two models' values on the median vehicle, or their pooled scores."""
    contrast: float = 0.0
    """It is positive if the new value is higher: about 0.1 for 10 % more, and 2/3 for twice."""
    overall: float = 0.0
    """The mean contrast including the outliers."""
    noise: float = 0.0
    """The standard error that the vehicles' own noise gives the contrast."""
    scatter: float = 0.0
    """The standard error that the differences between the vehicles give it."""
    radius: float = 2 * CONTRAST_MAX
    """Half the width of the contrast's 95 % confidence interval."""

    @property
    def ratio(self) -> float:
        """The new model's value as a multiple of the old one's."""
        return ratio_of(self.contrast)

    @property
    def interval(self) -> tuple[float, float]:
        """The ratio's 95 % confidence interval."""
        return ratio_of(self.contrast - self.radius), ratio_of(self.contrast + self.radius)

    @property
    def side(self) -> int:
        """1 if the new model's value is clearly higher, -1 if it is clearly lower, and else 0."""
        return (self.contrast > self.radius) - (self.contrast < -self.radius)

    @property
    def lacks_vehicles(self) -> bool:
        """Whether more vehicles would narrow the interval more than further data can."""
        return self.radius > 2 * NOISE_ERRORS * self.noise

    def is_worse(self, tolerance: float = TOLERANCE, comparisons: int = 1) -> bool:
        """Tell whether a new error is clearly over ``tolerance`` times the old one.

        The interval widens with the number of ``comparisons`` that are searched, as of groups. A
        model that fails in most vehicles is worse too.
        """
        radius = self.radius * sqrt(1 + 2 * log(comparisons) / NOISE_ERRORS**2)
        return self.failing > self.vehicles or self.contrast - radius > contrast_of(tolerance, 1.0)


def difference_of(pairs: Sequence[Pair], unseen: float = 0.0) -> Difference:
    """Combine vehicles' pairs. ``unseen`` is the share of the fleet that has no pair."""
    sound = {i: each for i, each in enumerate(pairs) if isfinite(each.new) and isfinite(each.noise)}
    found = Difference(vehicles=len(sound), failing=len(pairs) - len(sound))
    if not sound:
        return found
    # Where neither model has made an error, their ratio is unknown.
    known = {index: each for index, each in sound.items() if each.new or each.old} or sound
    contrasts = {index: contrast_of(each.new, each.old) for index, each in known.items()}
    noises = {index: min(each.noise / each.size, CONTRAST_MAX) for index, each in known.items()}
    usual = median([each for each in noises.values() if each] or [0.0])
    outliers = _outliers(contrasts, usual)
    kept = sorted(known.keys() - set(outliers))
    noise = hypot(*(min(noises[index], OUTLIER_SPREADS * usual) for index in kept)) / len(kept)
    return replace(
        with_interval(found, [contrasts[index] for index in kept], noise, unseen),
        outliers=outliers,
        new=median(each.new for each in sound.values()),
        old=median(each.old for each in sound.values()),
        overall=fmean(contrasts.values()),
    )


def _outliers(contrasts: dict[int, float], noise: float) -> tuple[int, ...]:
    """Return the indices of the vehicles far from the median, given a usual vehicle's noise."""
    if len(contrasts) < 3:
        return ()
    middle = median(contrasts.values())
    distances = {index: abs(each - middle) for index, each in contrasts.items()}
    spread = max(_SIGMA_PER_DEVIATION * median(distances.values()), noise)
    # A vehicle that agrees with a large change is no outlier because it sees less of it.
    reach = max(OUTLIER_SPREADS * spread, abs(middle))
    far = sorted((i for i in distances if distances[i] > reach), key=lambda i: -distances[i])
    return tuple(far[: max(1, len(contrasts) // VEHICLES_PER_OUTLIER)])


def with_interval(
    found: Difference, contrasts: Sequence[float], noise: float, unseen: float
) -> Difference:
    """Add the mean of the vehicles' ``contrasts`` and its interval to a difference.

    ``noise`` is the standard error that the vehicles' own noise gives that mean, and ``unseen`` is
    the share of the fleet that has no contrast.
    """
    mean, num = fmean(contrasts), len(contrasts)
    within, between, scatter = NOISE_ERRORS * noise, 2 * CONTRAST_MAX, 0.0
    if num > 1:
        scatter = hypot(*(each - mean for each in contrasts)) / sqrt(num * (num - 1))
        between = student(num - 1) * scatter
    radius = max(within, hypot(sqrt(unseen) * between, sqrt(1 - unseen) * within))
    return replace(found, contrast=mean, overall=mean, noise=noise, scatter=scatter, radius=radius)


def contrast_of(new: float, old: float) -> float:
    """Return the difference of two values over the mean of their sizes, from -2 to 2.

    It is close to the logarithm of their ratio, but is bounded, and is defined for zero and
    negative values. Swapping the values changes only its sign, so its mean favours neither model.
    """
    # The values are halved first, because the difference of the largest floats overflows.
    return 2 * ((new / 2 - old / 2) / Pair(new, old).size)


def ratio_of(contrast: float) -> float:
    """Return the ratio of two positive values with this contrast, from 0 to ``RATIO_MAX``.

    For values of any sign, a ratio above 1 means that the new value is higher.
    """
    if contrast >= contrast_of(RATIO_MAX, 1):
        return RATIO_MAX
    return max(0.0, (2 + contrast) / (2 - contrast))


def student(freedom: int) -> float:
    """Return the 97.5 % quantile of Student's t to within 2 %, by a series in 1 / ``freedom``."""
    return fsum(term / freedom**power for power, term in enumerate((1.96, 2.37, 2.82, 2.56, 3.0)))
