"""A coordinate search over settings that drops a candidate as soon as it is behind."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import inf, isfinite, nan

from hetertrain_bench.rivals.course import Setting

GAIN_MIN = 0.02
"""A candidate must cost this share less than the best so far; less would be chance."""
SLACK = 0.05
"""For each seed still to come, a candidate may be behind by this share."""

Ladders = Mapping[str, Sequence[float]]
"""For each value that is searched, its grid in ascending order."""
Cost = Callable[[Setting, int, float], float]
"""Takes a setting, a seed, and the cost at which to give up. Infinite: the run did not finish."""


@dataclass(frozen=True, slots=True)
class Found:
    """The winner of a search."""

    setting: Setting
    totals: tuple[float, ...]
    """The running sums of its costs over the seeds; infinite: no candidate finished on all.
    Empty: the setting is a stored one."""
    candidates: int
    edges: tuple[str, ...]
    """The values that ended at an end of their grid, so that a better one may lie beyond."""

    @property
    def cost(self) -> float:
        """The mean over the seeds; NaN for a stored setting."""
        return self.totals[-1] / len(self.totals) if self.totals else nan


def search(
    start: Setting, ladders: Ladders, seeds: Sequence[int], cost: Cost, passes: int = 1
) -> Found:
    """Move one value at a time along its ladder, while that lowers the sum of costs.

    Args:
        start: a setting whose searched values are on their ladders.
        ladders: the values to search, in this order.
        seeds: a winner has finished on all of them.
        cost: runs a candidate.
        passes: how often each value is searched.
    """
    best, totals = start, list(accumulate(cost(start, seed, inf) for seed in seeds))
    tried = [start]
    for _ in range(passes):
        for name, ladder in ladders.items():
            for direction in (1, -1):
                while 0 <= (rung := ladder.index(best.values[name]) + direction) < len(ladder):
                    candidate = best.changed(**{name: ladder[rung]})
                    if candidate in tried:
                        break
                    tried.append(candidate)
                    if (better := _challenge(candidate, totals, seeds, cost)) is None:
                        break
                    best, totals = candidate, better
    return Found(best, tuple(totals), len(tried), edges(best, ladders))


def edges(setting: Setting, ladders: Ladders) -> tuple[str, ...]:
    """Name the setting's values that are at an end of their ladder."""
    values = setting.values
    return tuple(name for name, grid in ladders.items() if values.get(name) in (grid[0], grid[-1]))


def _challenge(
    candidate: Setting, to_beat: Sequence[float], seeds: Sequence[int], cost: Cost
) -> list[float] | None:
    """Return the candidate's running sums of costs; None: it fell behind those ``to_beat``."""
    totals, total = [], 0.0
    for done, (seed, theirs) in enumerate(zip(seeds, to_beat, strict=True), 1):
        to_come = len(seeds) - done
        limit = theirs * (1 + SLACK * to_come if to_come else 1 - GAIN_MIN)
        if not isfinite(to_beat[-1]):
            limit = inf  # Any candidate that finishes is better.
        total += cost(candidate, seed, limit - total) if total < limit else inf
        if total > limit or not isfinite(total):
            return None
        totals.append(total)
    return totals
