"""When the cars of a fleet drive: generated trips, or those of a table. Times are in minutes."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hetertrain._data.tables import read_table
from hetertrain_bench.learning.verdicts.sources import Values
from hetertrain_core.base.errors import TableError

DAY = 1440.0
TRIPS_A_DAY, HABIT_SIGMA, TRIP_MINUTES = 2, 0.5, (5, 35)
"""The median car drives 40 minutes a day."""
NUM_TRIPS = 150
"""Of each car after the release, which is enough for three stages."""


class Schedules(NamedTuple):
    """The trips after a release, by car and trip."""

    starts: Values
    lengths: Values

    def driven(self, now: float) -> Values:
        """Return how long each car has driven. After its last trip, it repeats them all."""
        laps, rest = np.divmod(now, (self.starts + self.lengths).max(1))
        within = np.clip(rest[:, None] - self.starts, 0, self.lengths).sum(1)
        return np.asarray(laps * self.lengths.sum(1) + within)


def draw_schedules(rng: np.random.Generator, num_cars: int, table: Path | None) -> Schedules:
    """Draw a fleet. A table's trips repeat when it ends, and the release comes at any time.

    Raises:
        TableError: the table cannot be used.
    """
    if table is None:
        gaps = DAY / TRIPS_A_DAY * rng.lognormal(0, HABIT_SIGMA, (num_cars, 1))
        starts = np.cumsum(gaps * rng.exponential(size=(num_cars, NUM_TRIPS)), axis=1)
        return Schedules(starts, rng.uniform(*TRIP_MINUTES, starts.shape))
    vehicles, period = _read(table)
    released, cars = rng.uniform(0, period), []
    for index in rng.integers(len(vehicles), size=num_cars):
        starts, lengths = vehicles[index]
        laps, own = np.divmod(starts.searchsorted(released) + np.arange(NUM_TRIPS), len(starts))
        cars.append((starts[own] + laps * period - released, lengths[own]))
    return Schedules(*np.swapaxes(cars, 0, 1))


@lru_cache(maxsize=1)
def _read(table: Path) -> tuple[list[Values], float]:
    """Return each vehicle's starts and lengths, and the whole days that they span, in minutes."""
    columns = ("vehicle", "start_s", "seconds")
    rows = sorted([row.number(name) for name in columns] for row in read_table(table))
    if not rows or min(seconds for *_, seconds in rows) < 0:
        raise TableError(f"{table} needs trips with {', '.join(columns)}, and no negative seconds")
    owners, starts, lengths = np.transpose(rows)
    trips = np.array([starts - starts.min(), lengths]) / 60
    period = DAY * (trips.sum(0).max() // DAY + 1)
    return [trips[:, owners == each] for each in np.unique(owners)], float(period)
