"""Combines the comparisons that vehicles report, for shadows and canaries. Pure."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from math import hypot, sqrt
from statistics import median

import numpy as np

from hetertrain_core.evaluation.difference import (
    RATIO_MAX,
    Difference,
    contrast_of,
    difference_of,
    with_interval,
)
from hetertrain_core.evaluation.influence import BoundedPool
from hetertrain_core.evaluation.pooling import Kind, Statistic
from hetertrain_core.releases.canary.detections import Detections
from hetertrain_core.releases.canary.shadow import Paired, Reference

PAIRED_VEHICLES_MIN, FEW_SHARE = 5, 0.1
"""The pairs or counts of this many vehicles displace the others' weaker evidence, if they are more
than this share of all. Any vehicle can claim to have them."""
BIAS_SHARE = 0.2
"""The interval allows for a bias of this share of a vehicle's noise. Skewed errors bias the ratio
over a short drive, and no number of vehicles averages that out."""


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


def fleet_difference(results: Collection[Paired], num_vehicles: int = 0) -> Difference:
    """Combine vehicles' comparisons.

    Args:
        results: one comparison of each vehicle, as ``best_evidence`` selects them.
        num_vehicles: the size of the fleet that they stand for; by default, they are all of it.
    """
    sound = [each for each in results if not each.has_failed]
    unseen = max(0.0, 1 - len(results) / max(num_vehicles, 1))
    if num_vehicles and sum(each.is_unpaired for each in sound) > 2:
        unseen = 1.0  # A vehicle underestimates how much its drives differ; their spread does not.
    if sound and all(each.counts for each in sound):
        return replace(_of_counts(sound, unseen), failing=len(results) - len(sound))
    found = difference_of([each.pair for each in results], unseen)
    return replace(found, radius=found.radius + BIAS_SHARE * found.noise * sqrt(found.vehicles))


def _of_counts(results: Sequence[Paired], unseen: float) -> Difference:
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
    found = Difference(vehicles=len(results), new=total.value, old=total.active)
    own = contrast + len(parts) * (parts - parts.mean())
    return replace(with_interval(found, own.tolist(), noise, unseen), contrast=contrast)


def describe_interval(low: float, high: float) -> str:
    """Write a ratio's 95 % interval. An end at ``RATIO_MAX`` means that there is no upper bound."""
    if high < RATIO_MAX:
        return f"95 % interval {low:.3f} to {high:.3f}"
    return f"95 % interval {low:.3f} or more" if low else "too little evidence for an interval"
