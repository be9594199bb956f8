"""When a fleet is online and together, and how often a vehicle is reached, from sampled trips."""

from itertools import groupby
from typing import NamedTuple

import numpy as np

from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS, UsageSchedule, plan_trips
from hetertrain_core.learning import algorithm

VEHICLES_MAX, TRIPS_MAX = 64, 4000
TICK_SECONDS, SPELL_TICKS = 300.0, 24
INTERVALS = np.geomspace(1.0, 3 * DAY_SECONDS, 128)


class Spell(NamedTuple):
    """A part of a day, in its seconds, in which this ``share`` of the fleet is online."""

    start: float
    end: float
    share: float
    is_majority: bool


class FleetPresence:
    """Up to a month of a fleet's ``days``. The other attributes describe a mean vehicle's day."""

    def __init__(self, schedule: UsageSchedule, vehicles: int, seed: int) -> None:
        count = min(vehicles, VEHICLES_MAX, TRIPS_MAX // schedule.trips_a_day)
        days = min(TRIPS_MAX // (count * schedule.trips_a_day), MONTH_DAYS)
        seconds = days * DAY_SECONDS
        # The simulator derives the same trips from this seed. Here, vehicles follow one another.
        spans = [
            (index * seconds + trip.link_at, index * seconds + trip.end)
            for index, trips in enumerate(plan_trips(schedule, count, seconds, f"{seed} 0"))
            for trip in trips
            if trip.link_at is not None
        ]
        times = np.array([(0.0, 0.0), *spans])
        totals = np.cumsum(times - times[:, :1])
        self.trips, self.seconds = len(spans) / (count * days), float(totals[-1]) / (count * days)
        edges = np.arange(0, count * seconds + 1, TICK_SECONDS)
        online = np.diff(np.interp(edges, times.ravel(), totals)) / TICK_SECONDS
        sampled = online.reshape(count, days, -1).sum(0)
        crowds = sampled + (vehicles / count - 1) * sampled.mean(0)
        self.days = [_spells(day, vehicles) for day in crowds.tolist()]
        due, visits = np.zeros((2, len(INTERVALS)))
        for start, end in spans:
            begin = np.maximum(due, start)
            more = np.ceil(np.maximum(end - begin, 0) / INTERVALS)
            due, visits = begin + more * INTERVALS, visits + more
        self._delays = count * seconds / np.maximum(visits, 1) - INTERVALS

    def rate(self, interval: float) -> float:
        """Return how often, in a second online, a vehicle does what is due after ``interval``."""
        delay = float(np.interp(interval, INTERVALS, self._delays))
        return DAY_SECONDS / self.seconds / (max(interval, 1.0) + delay)


def _spells(crowds: list[float], vehicles: int) -> list[Spell]:
    def kind(tick: int) -> tuple[int, bool]:
        return tick // SPELL_TICKS, algorithm.are_together(round(crowds[tick]), vehicles)

    found = []
    for (_, is_majority), group in groupby(range(len(crowds)), kind):
        ticks = list(group)
        if share := sum(crowds[tick] for tick in ticks) / (len(ticks) * vehicles):
            start, end = ticks[0] * TICK_SECONDS, (ticks[-1] + 1) * TICK_SECONDS
            found.append(Spell(start, end, share, is_majority))
    return found
