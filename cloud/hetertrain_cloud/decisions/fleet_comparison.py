"""Combines vehicles' comparisons of two models into the fleet's, for shadows and canaries. Pure.

The statistic is the mean of the vehicles' *contrasts* (``shadow.contrast_of``), and people see it
as a ratio. Each vehicle counts equally, whatever the size of its errors. Outliers are left out and
counted, so that a broken sensor decides nothing and a harmed minority is not averaged away.

The interval is that of two-stage sampling (Cochran 1977, chapter 10). Differences between vehicles
widen it only as far as some vehicles of the fleet have not compared. Each vehicle's own noise
remains, and shrinks with time.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from math import hypot, sqrt
from statistics import fmean, median

import numpy as np

from hetertrain_core.evaluation.influence import BoundedPool
from hetertrain_core.evaluation.pooling import Floats, Kind, Statistic
from hetertrain_core.releases.canary.detections import Detections
from hetertrain_core.releases.canary.production_error import SIGMA_PER_DEVIATION
from hetertrain_core.releases.canary.shadow import (
    NOISE_ERRORS,
    Paired,
    Reference,
    contrast_of,
    student,
)

PAIRED_VEHICLES_MIN, FEW_SHARE = 5, 0.1
"""The pairs or counts of this many vehicles displace the others' weaker evidence, if they are more
than this share of all. Any vehicle can claim to have them."""
OUTLIER_SPREADS, VEHICLES_PER_OUTLIER = 4.0, 5
"""An outlier is this many robust standard deviations from the median vehicle. At most a fifth of
the vehicles are outliers, or one of three or four."""
BIAS_SHARE = 0.2
"""The interval allows for a bias of this share of a vehicle's noise. Skewed errors bias the ratio
over a short drive, and no number of vehicles averages that out."""
CONTRAST_MAX, RATIO_MAX = 2.0, 1000.0


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetDifference:
    """How a new model compares with the old one in some vehicles."""

    vehicles: int = 0
    """How many have a comparison, including the outliers."""
    failing: int = 0
    """In how many more the new model has failed."""
    unpaired: int = 0
    """How many of the ``vehicles`` compare different drives."""
    higher: int = 0
    lower: int = 0
    """On how many the new model's value is clearly higher, or lower, on the same inputs."""
    outliers: tuple[int, ...] = ()
    """The indices of the results that ``contrast`` leaves out."""
    seconds: float = 0.0
    """The time that all comparisons cover."""
    value: float | None = None
    active: float | None = None
    """The medians of the new and the old model's means; for a detector, their pooled scores."""
    contrast: float | None = None
    radius: float = 2 * CONTRAST_MAX
    """Half the width of the contrast's 95 % confidence interval."""
    scatter: float = 0.0
    """The standard error that the differences between the vehicles give the contrast."""
    overall: float | None = None
    """The mean contrast including the outliers."""
    lacks_vehicles: bool = False
    """Whether more vehicles would narrow the interval more than further driving can."""

    @property
    def ratio(self) -> float | None:
        """The new model's value as a multiple of the old one's."""
        return None if self.contrast is None else ratio_of(self.contrast)

    @property
    def interval(self) -> tuple[float, float] | None:
        """The ratio's 95 % confidence interval."""
        if self.contrast is None:
            return None
        return ratio_of(self.contrast - self.radius), ratio_of(self.contrast + self.radius)

    @property
    def change(self) -> float | None:
        """The ratio less 1."""
        return None if self.ratio is None else self.ratio - 1

    @property
    def margin(self) -> float | None:
        """The distance from the ratio to that end of its interval which faces 1."""
        if self.ratio is None or self.interval is None:
            return None
        return abs(self.interval[self.ratio < 1] - self.ratio)

    def describe(self) -> str:
        """Return the ratio with its interval, as in ``0.900 (95 % interval 0.880 to 0.920)``."""
        if self.ratio is None or self.interval is None:
            return "unknown"
        return f"{self.ratio:.3f} ({describe_interval(*self.interval)})"


def describe_interval(low: float, high: float) -> str:
    """Write a ratio's 95 % interval. An end at ``RATIO_MAX`` means that there is no upper bound."""
    if high < RATIO_MAX:
        return f"95 % interval {low:.3f} to {high:.3f}"
    return f"95 % interval {low:.3f} or more" if low else "too little evidence for an interval"


def ratio_of(contrast: float) -> float:
    """Return the ratio of two positive values with this contrast, from 0 to ``RATIO_MAX``.

    For values of any sign, a ratio above 1 means that the new value is higher.
    """
    if contrast >= contrast_of(RATIO_MAX, 1):
        return RATIO_MAX
    return max(0.0, (2 + contrast) / (2 - contrast))


def best_evidence[K](results: Mapping[K, Paired]) -> dict[K, Paired]:
    """Select the comparisons to combine: only those with pairs, and only those with a detector's
    counts, wherever enough vehicles have them.
    """
    found, few = dict(results), FEW_SHARE * len(results)
    if sum(bool(each.counts) for each in found.values()) <= few:
        found = {key: each.without_counts() for key, each in found.items()}
    for weaker in (
        {key for key, each in found.items() if not (each.counts or each.has_failed)},
        {key for key, each in found.items() if each.is_unpaired},
    ):
        better = {key: each for key, each in found.items() if key not in weaker}
        num = sum(not each.has_failed for each in better.values())
        found = better if num > few and num >= min(PAIRED_VEHICLES_MIN, len(found) / 2) else found
    return found


def difference_of(results: Collection[Paired], num_vehicles: int = 0) -> FleetDifference:
    """Combine vehicles' comparisons.

    Args:
        results: one comparison of each vehicle, as ``best_evidence`` selects them.
        num_vehicles: the size of the fleet that they stand for; by default, they are all of it.
    """
    sound = {index: each for index, each in enumerate(results) if not each.has_failed}
    sides = [each.side for each in sound.values() if each.reference is Reference.SAME_INPUTS]
    found = FleetDifference(
        vehicles=len(sound),
        failing=len(results) - len(sound),
        unpaired=sum(each.is_unpaired for each in sound.values()),
        higher=sides.count(1),
        lower=sides.count(-1),
        seconds=sum(each.seconds for each in sound.values()),
    )
    if not sound:
        return found
    unseen = max(0.0, 1 - len(results) / max(num_vehicles, 1))
    if num_vehicles and found.unpaired > 2:
        unseen = 1.0  # A vehicle underestimates how much its drives differ; their spread does not.
    if all(each.counts for each in sound.values()):
        return _of_counts(found, list(sound.values()), unseen)
    return _of_means(found, sound, unseen)


def _of_means(
    found: FleetDifference, results: Mapping[int, Paired], unseen: float
) -> FleetDifference:
    # Where neither model has made an error, their ratio is unknown.
    known = {index: each for index, each in results.items() if each.value or each.active} or results
    contrasts = np.array([each.contrast for each in known.values()])
    sizes = np.array([abs(each.value) + abs(each.active) or 1.0 for each in known.values()]) / 2
    noises = np.minimum([each.noise for each in known.values()] / sizes, CONTRAST_MAX)
    usual = median(noises[noises > 0].tolist() or [0.0])
    outliers = _outliers(contrasts, usual)
    noises = np.minimum(np.delete(noises, outliers), OUTLIER_SPREADS * usual)
    found = _estimate(found, np.delete(contrasts, outliers), hypot(*noises) / len(noises), unseen)
    return replace(
        found,
        radius=found.radius + BIAS_SHARE * fmean(noises),
        outliers=tuple(np.array(list(known))[outliers].tolist()),
        value=median(each.value for each in results.values()),
        active=median(each.active for each in results.values()),
        overall=fmean(contrasts),
    )


def _outliers(contrasts: Floats, noise: float) -> list[int]:
    """Return the indices of the vehicles far from the median, given a usual vehicle's noise."""
    if len(contrasts) < 3:
        return []
    distances = np.abs(contrasts - (middle := median(contrasts.tolist())))
    spread = max(SIGMA_PER_DEVIATION * median(distances.tolist()), noise)
    # A vehicle that agrees with a large change is no outlier because it sees less of it.
    reach = max(OUTLIER_SPREADS * spread, abs(middle))
    farthest = np.argsort(-distances)[: max(1, len(contrasts) // VEHICLES_PER_OUTLIER)]
    return [int(index) for index in farthest if distances[index] > reach]


def _of_counts(found: FleetDifference, results: Sequence[Paired], unseen: float) -> FleetDifference:
    """Compare pooled scores. Each vehicle's part in their contrast follows by the delta method."""
    counts = np.array([each.counts for each in results])  # By vehicle, model, and hits or mistakes.
    has_limit = 2 * sum(each.reference is Reference.LIMIT for each in results) > len(results)
    models = counts.swapaxes(0, 1)[: 1 if has_limit else 2]
    pool = BoundedPool(*([Statistic(Kind.F1, 1, 0.0, each) for each in own] for own in models))
    counts *= pool.weights[:, None]
    new, old = (Detections(*each) for each in counts.sum(0).tolist())
    reference = Reference.LIMIT if has_limit else Reference.SAME_INPUTS
    limit = median(each.active for each in results)
    total = Paired(0.0, limit, 0.0, 0.0, 0, reference).counted(new, old)
    found = replace(found, value=total.value, active=total.active)
    if size := (abs(total.value) + abs(total.active)) / 2:
        contrast, noise = total.contrast, total.noise / size
        excesses = counts[..., 0] - (counts @ [1, 0.5]) * [new.score, old.score]
        parts = excesses @ [1 / (new.size or 1), -1 / (old.size or 1)] / size
        if not has_limit and len(results) >= PAIRED_VEHICLES_MIN:
            # Events that both models treat alike add no noise to their difference.
            changes = (counts[:, 0] - counts[:, 1]) @ [1 - size, -size / 2]
            noise = min(noise, 2 * hypot(*changes, 1) / (new.size + old.size) / size)
    else:  # There was no event to find, so the model with fewer false alarms is better.
        size = (new.mistakes + old.mistakes) / 2 or 1.0
        contrast, noise = contrast_of(old.mistakes, new.mistakes), 2 / sqrt(size)
        parts = counts[..., 1] @ [-1, 1] / size
    found = _estimate(found, contrast + len(parts) * (parts - parts.mean()), noise, unseen)
    return replace(found, contrast=contrast, overall=contrast)


def _estimate(
    found: FleetDifference, contrasts: Floats, noise: float, unseen: float
) -> FleetDifference:
    """Add the mean contrast and its interval.

    Args:
        found: the other figures.
        contrasts: one for each vehicle.
        noise: the standard error of their mean that the vehicles' own noise causes.
        unseen: the share of the fleet without a comparison.
    """
    within, between = NOISE_ERRORS * noise, 2 * CONTRAST_MAX
    if (num := len(contrasts)) > 1:
        found = replace(found, scatter=float(contrasts.std(ddof=1)) / sqrt(num))
        between = student(num - 1) * found.scatter
    radius = max(within, hypot(sqrt(unseen) * between, sqrt(1 - unseen) * within))
    is_lacking = radius > sqrt(2) * within
    return replace(found, contrast=fmean(contrasts), radius=radius, lacks_vehicles=is_lacking)
