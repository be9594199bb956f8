"""When the vehicles of a group drive, and when they have a link: a pure function of a seed.

Virtual second 0 is midnight. A longer run has the same first days, apart from long parking.
"""

import math
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

DAY_SECONDS = 86_400.0
MONTH_DAYS = 30
DAYS_MAX = 3660
STOP_SECONDS_MIN = 60.0
"""After each trip; longer than a broker takes to notice that a vehicle is gone."""

_Hour = Annotated[float, Field(ge=0, le=24)]


class UsageSchedule(BaseModel):
    """How a group's vehicles are used."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    minutes_a_day: float = Field(default=40.0, gt=0)
    """Of all of a vehicle's trips together; the group's mean."""
    trips_a_day: int = Field(default=2, ge=1, le=1000)
    hours: tuple[_Hour, _Hour] = (6.0, 22.0)
    """Trips lie at random between these times of day."""
    unevenness: float = Field(default=1.0, ge=1, le=1e6)
    """The busiest vehicle drives this many times as long as the least used."""
    never_together: bool = False
    """No two vehicles of the group drive at the same time."""
    parked_share: float = Field(default=0.0, ge=0, le=1)
    """The share of vehicles, rounded up, that stand still once for ``parked_days``."""
    parked_days: int = Field(default=14, ge=1)
    wifi_share: float | None = Field(default=None, ge=0, le=1)
    """Only this share of trips has a link, in its last ``wifi_minutes``; None: always a link."""
    wifi_minutes: float = Field(default=5.0, gt=0)

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.hours[0] >= self.hours[1]:
            raise ValueError("hours must go from an earlier to a later time of day")
        changed = self.model_dump(exclude_defaults=True)
        for key, needed in (("parked_days", "parked_share"), ("wifi_minutes", "wifi_share")):
            if key in changed and needed not in changed:
                raise ValueError(f"{key} needs {needed}")
        return self

    def daily_seconds(self, count: int) -> list[float]:
        """Return how long each of a group's vehicles drives in a day, the least used first."""
        uses = [self.unevenness ** (index / max(count - 1, 1)) for index in range(count)]
        total = sum(uses)
        return [60 * self.minutes_a_day * count * use / total for use in uses]

    def check_fit(self, count: int) -> None:
        """Raise a ``ValueError`` unless a day has room for the trips of ``count`` vehicles."""
        each = [s + self.trips_a_day * STOP_SECONDS_MIN for s in self.daily_seconds(count)]
        needed = (sum(each) if self.never_together else max(each, default=0.0)) / 60
        if needed > (room := 60 * (self.hours[1] - self.hours[0])):
            raise ValueError(
                f"trips and stops take {needed:.0f} minutes a day, but {self.hours[0]:g} to "
                f"{self.hours[1]:g} o'clock has {room:.0f}: use fewer minutes a day"
            )


@dataclass(frozen=True, slots=True)
class IgnitionSpan:
    """From ignition on to ignition off, in virtual seconds."""

    start: float
    end: float
    link_at: float | None
    """From then on it has a link; None: never."""


def plan_trips(
    schedule: UsageSchedule, count: int, seconds: float, seed: str
) -> list[list[IgnitionSpan]]:
    """Return, for each of ``count`` vehicles, the trips that begin within ``seconds``, in order."""
    # Apart, so that parking and Wi-Fi move no trip.
    rng, parking, wifi = (random.Random(f"{seed} {n}") for n in range(3))  # noqa: S311  # replayed
    days = math.ceil(seconds / DAY_SECONDS)
    daily = rng.sample(schedule.daily_seconds(count), count)
    parked = _parked_days(schedule, count, days, parking)
    queues = [list(range(count))] if schedule.never_together else [[i] for i in range(count)]
    trips: list[list[IgnitionSpan]] = [[] for _ in range(count)]
    for day in range(days):
        for queue in queues:
            for index, at, length in _one_day(schedule, {i: daily[i] for i in queue}, rng):
                trip = _trip(schedule, day * DAY_SECONDS + at, length, wifi)
                if trip.start < seconds and day not in parked.get(index, ()):
                    trips[index].append(trip)
    return trips


def _parked_days(
    schedule: UsageSchedule, count: int, days: int, rng: random.Random
) -> dict[int, range]:
    chosen = rng.sample(range(count), math.ceil(round(schedule.parked_share * count, 9)))
    firsts = {index: rng.randint(0, max(days - schedule.parked_days, 0)) for index in chosen}
    return {index: range(first, first + schedule.parked_days) for index, first in firsts.items()}


def _one_day(
    schedule: UsageSchedule, daily: dict[int, float], rng: random.Random
) -> Iterator[tuple[int, float, float]]:
    """Yield (vehicle, second of the day, seconds) of trips that follow one another."""
    lengths = []
    for index, seconds in daily.items():
        parts = [0.5 + rng.random() for _ in range(schedule.trips_a_day)]
        lengths += [(index, seconds * part / sum(parts)) for part in parts]
    rng.shuffle(lengths)
    at, last = (3600 * hour for hour in schedule.hours)
    free = last - at - sum(daily.values()) - len(lengths) * STOP_SECONDS_MIN
    waits = sorted(free * rng.random() for _ in lengths)
    for (index, length), waited in zip(lengths, waits, strict=True):
        yield index, at + waited, length
        at += length + STOP_SECONDS_MIN


def _trip(
    schedule: UsageSchedule, start: float, seconds: float, rng: random.Random
) -> IgnitionSpan:
    end = start + seconds
    if schedule.wifi_share is None:
        return IgnitionSpan(start, end, start)
    has_wifi = rng.random() < schedule.wifi_share
    return IgnitionSpan(
        start, end, max(start, end - 60 * schedule.wifi_minutes) if has_wifi else None
    )


def time_unit(seconds: float) -> tuple[str, float]:
    """Return the unit in which to show a run of this length, and its seconds."""
    return ("days", DAY_SECONDS) if seconds >= DAY_SECONDS else ("seconds", 1.0)
