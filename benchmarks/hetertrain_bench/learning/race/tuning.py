"""Searches for the baselines' settings, on a seed that is never reported.

The search halves and doubles each setting until no such change helps. It has no grid, so a winner
lies at no edge but the natural ones: a single update in a round, and no momentum.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import product

from hetertrain_bench.baselines.turns import FEDADAM, FEDAVG, FEDBUFF, BaselineSettings
from hetertrain_bench.learning.race.baselines import points
from hetertrain_bench.learning.race.course import Course
from hetertrain_bench.learning.race.task import RATES

SEED = 900
DAYS = {30: 8.0, 300: 1.4, 3000: 0.345}
"""Each fleet is tuned on several hundred turns, about as many as the fixed error needs."""
FIRST_SIZES = {30: 2, 300: 2, 3000: 4}
GAIN_MIN = 0.005
MOVES = (("server_rate",), ("size", "server_rate"), ("local_rate",), ("memory",), ("floor",))
"""The settings that change together. A larger round keeps the weight of each update."""


def tune(cars: int, optimizer: str) -> dict[str, BaselineSettings]:
    """Return each method's best settings for a fleet. FedAdam differs from FedBuff only where turns
    overlap, so it starts from that winner, and searches only its round and its server rate.
    """
    course = Course(cars, optimizer, SEED, DAYS[cars])
    start = BaselineSettings(0.01, 2 * RATES[optimizer], FIRST_SIZES[cars], 4, 0.004)
    best = descend(partial(late_error, course, FEDBUFF), start)
    rounds = descend(partial(late_error, course, FEDADAM), best, MOVES[:2])
    plain = descend(partial(late_error, course, FEDAVG), rounds._replace(server_rate=1, floor=0))
    return {FEDBUFF: best, FEDADAM: rounds, FEDAVG: plain}


def late_error(course: Course, method: str, settings: BaselineSettings) -> float:
    """Return the mean error over the last third of a run's turns."""
    errors = {point.turns: point.error for point in points(course, method, settings)}
    late = max(errors) * 2 / 3
    return statistics.mean(error for turns, error in errors.items() if turns >= late)


def descend(
    measure: Callable[[BaselineSettings], float],
    best: BaselineSettings,
    moves: Sequence[tuple[str, ...]] = MOVES,
) -> BaselineSettings:
    """Return settings whose error no move lowers by the share ``GAIN_MIN``."""
    error, before = cache(measure), None
    while best != before:
        before = best
        for names, factor in product(moves, (2, 0.5)):
            while True:
                tried = best._replace(**{name: getattr(best, name) * factor for name in names})
                is_possible = min(tried.size, tried.memory) >= 1
                if not (is_possible and error(tried) < (1 - GAIN_MIN) * error(best)):
                    break
                best = tried
    return best
