"""Does the fleet's 95 % interval contain what it claims to estimate?

It claims the mean long-run contrast of all the fleet's cars, except the outliers that it names.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import ceil
from statistics import fmean

import numpy as np

from hetertrain_bench.harness import Results
from hetertrain_bench.learning.verdicts.metrics import MAE
from hetertrain_bench.learning.verdicts.sources import ROUTE_MINUTES, Values
from hetertrain_cloud.decisions.fleet_comparison import fleet_difference
from hetertrain_core.releases.canary.shadow import Paired, Pairs

MINUTES, SAMPLE_SHARE, SAMPLE_MIN = (30, 120), 0.05, 2


def covers(results: Mapping[int, Paired], truths: Sequence[float]) -> bool | None:
    """Check the interval of some cars, by their indices in ``truths``; None if there is none."""
    found, cars = fleet_difference(results.values(), len(truths)), list(results)
    if not found.vehicles:
        return None
    claimed = np.delete(truths, [cars[each] for each in found.outliers]).mean()
    return bool(abs(found.contrast - claimed) <= found.radius)


def at_fixed_times(
    rng: np.random.Generator, routes: Values, num_cars: int, sizes: Iterable[int]
) -> Iterator[Results]:
    """Run a shadow in cars, divide them into fleets of each size, and check each fleet's intervals.

    No car is used twice for one size, so both the cars and the fleets are independent.
    """
    chosen = rng.integers(len(routes), size=num_cars)
    truths = np.array([MAE.contrast(route) for route in routes])[chosen].tolist()
    cars = [dict(_shadow(rng, routes[each])) for each in chosen]
    for size in sizes:
        stages = {"all": size, "sample": max(SAMPLE_MIN, ceil(SAMPLE_SHARE * size))}
        for first in range(0, num_cars - size + 1, size):
            own = slice(first, first + size)
            yield {"cars": size} | {
                f"{stage}_after_{minutes}_min": _coverage(
                    [car[minutes] for car in cars[own]], truths[own], num
                )
                for stage, num in stages.items()
                for minutes in MINUTES
            }


def _coverage(results: Sequence[Paired], truths: Sequence[float], num: int) -> float:
    """Divide a fleet into stages of ``num`` cars; return the share whose intervals cover."""
    stages = (range(first, first + num) for first in range(0, len(results) - num + 1, num))
    return fmean(bool(covers({car: results[car] for car in each}, truths)) for each in stages)


def _shadow(rng: np.random.Generator, route: Values) -> Iterator[tuple[int, Paired]]:
    pairs, places = Pairs(), rng.integers(ROUTE_MINUTES) + np.arange(max(MINUTES))
    for minute, (old, new) in enumerate(route.take(places, 1, mode="wrap").T.tolist(), 1):
        pairs.pass_time(60)
        pairs.add({"mae": (new, old)})
        if minute in MINUTES:
            yield minute, pairs.measure(MAE.rule.seconds)
