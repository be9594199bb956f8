"""The trips of the simulated year: generated ones, or a table's, ordered by temperature.

Day 0 is the job's first, in early July. An example is one minute of driving, with the inputs and
the scaling of ``tasks``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np
import torch
from numpy.typing import NDArray

from hetertrain_bench.learning.month.tasks import (
    HELD_OUT_TRIPS_ONE_IN,
    INPUTS,
    TARGET_SCALE,
    read_rows,
)
from hetertrain_core.base.errors import TableError
from hetertrain_lab.driving import Batch
from hetertrain_vehicle.recording.thinning import trips_to_thin

YEAR_DAYS, WARMEST_SHARE = 365, 12 / 365
MEAN_CELSIUS, SWING_CELSIUS, WEATHER_CELSIUS = 11.0, 14.0, 4.0
"""The climate's mean and amplitude, and the standard deviation of a trip around it."""
LEAD_DAYS = 14
"""Cars have recorded for this long when the job starts."""
TRIP_MINUTES = 40
MINUTE_BYTES = 32 << 10
"""A recorded minute on a car's disk. The default ``record_mib`` then holds 204 days of driving."""
SEASON_SHARE = 0.25
"""The present season is this share of the test trips: those whose days' climate is nearest."""
TEST = -1
"""The owner of the trips that no car holds."""
_TEMPERATURE = list(INPUTS).index("temperature")


@dataclass(frozen=True, slots=True, eq=False)
class Drive:
    """The minutes of one trip."""

    car: int
    """The index of the simulated car that records it, or ``TEST``."""
    day: int
    inputs: torch.Tensor
    """Shape ``(minutes, 10)``."""
    targets: torch.Tensor
    """Shape ``(minutes,)``."""
    is_held_out: bool = False
    """Its car evaluates on it, and does not train on it."""


def climate(day: float | NDArray[np.int64], year_days: int = YEAR_DAYS) -> NDArray[np.float64]:
    """Return the mean temperature of days in degrees Celsius, in a year of ``year_days``."""
    angle = 2 * np.pi * (np.asarray(day) / year_days - WARMEST_SHARE)
    return np.asarray(MEAN_CELSIUS + SWING_CELSIUS * np.cos(angle))


def joined(drives: Sequence[Drive]) -> Batch:
    """Return the inputs and targets of one or more trips."""
    return torch.cat([d.inputs for d in drives]), torch.cat([d.targets for d in drives])


@dataclass(frozen=True, slots=True)
class Driving:
    """All trips of a fleet, by their owner and in order of time."""

    drives: dict[int, list[Drive]]
    year_days: int

    def test(self, day: int) -> Batch:
        """Return the test data of all seasons before a day."""
        return joined([drive for drive in self.drives[TEST] if drive.day < day])

    def test_of_season(self, day: int) -> Batch:
        """Return the test data of a day's season, whatever its date."""
        drives = self.drives[TEST]
        days = np.array([drive.day for drive in drives])
        distance = abs(climate(days, self.year_days) - climate(day, self.year_days))
        nearest = np.argsort(distance, kind="stable")[: max(1, int(SEASON_SHARE * len(drives)))]
        return joined([drives[index] for index in nearest])

    def recorded(self, day: int) -> list[Drive]:
        """Return all that the cars have recorded before a day, whether they keep it or not."""
        cars = (drives for car, drives in self.drives.items() if car != TEST)
        return [drive for drives in cars for drive in drives if drive.day < day]


@lru_cache(maxsize=4)
def fleet_driving(table: str, cars: int, days: int, year_days: int, seed: int) -> Driving:
    """Return a fleet's trips for ``days`` days: a table's, or generated ones if ``table`` is empty.

    Every fifth trip of a car is held out.

    Raises:
        TableError: the table cannot be used, or has too few trips.
    """
    rng = np.random.default_rng(seed)
    means = {day: float(climate(day, year_days)) for day in range(-LEAD_DAYS, days)}
    found = _dealt(table, cars, means, rng) if table else _generated(cars, means, rng)
    drives: dict[int, list[Drive]] = {car: [] for car in (TEST, *range(cars))}
    for drive in sorted(found, key=lambda drive: drive.day):
        own = drives[drive.car]
        own.append(replace(drive, is_held_out=len(own) % HELD_OUT_TRIPS_ONE_IN == 1))
    return Driving(drives, year_days)


def kept_by_day(
    drives: Sequence[Drive], days: int, record_days: float, record_mib: float
) -> list[list[Drive]]:
    """Return what a car holds on the morning of each day, if its job asks it to thin old trips."""
    kept: list[Drive] = []
    mornings, waiting = [], list(reversed(drives))
    for day in range(days + 1):
        while waiting and waiting[-1].day < day:
            kept.append(waiting.pop())
        kept = [drive for drive in kept if day - drive.day <= record_days]
        sizes = [(float(drive.day), MINUTE_BYTES * len(drive.targets)) for drive in kept]
        thinned = trips_to_thin(sizes, record_mib * (1 << 20))
        mornings.append([drive for index, drive in enumerate(kept) if index not in thinned])
        kept = list(mornings[-1])
    return mornings


def _dealt(table: str, cars: int, means: dict[int, float], rng: np.random.Generator) -> list[Drive]:
    """Spread a table's trips evenly over the days, the coldest trips on the coldest days.

    ``means`` has each day's mean temperature. Every fifth trip by date is test data. Each real
    car's other trips go to one simulated car.
    """
    inputs, targets, owners = read_rows(table)
    trips, counts = np.unique(owners.numpy(), axis=0, return_counts=True)
    real, num_trips = np.unique(trips[:, 0], return_counts=True)
    if (num_trips >= HELD_OUT_TRIPS_ONE_IN).sum() < cars:
        raise TableError(f"the year needs {cars} vehicles with {HELD_OUT_TRIPS_ONE_IN} trips each")
    sizes = counts.tolist()
    parts = list(zip(torch.split(inputs, sizes), torch.split(targets, sizes), strict=True))
    dates = np.array(list(means))[np.arange(len(parts)) * len(means) // len(parts)]
    weather = np.array([means[day] for day in dates.tolist()]) + rng.normal(
        0, WEATHER_CELSIUS, len(dates)
    )
    ranks = np.argsort([float(each[:, _TEMPERATURE].mean()) for each, _ in parts], kind="stable")
    day_of = dict(zip(ranks.tolist(), dates[weather.argsort()].tolist(), strict=True))
    car_of, loads = {}, np.zeros(cars)
    for place in np.argsort(-num_trips, kind="stable"):
        car_of[real[place]] = car = int(loads.argmin())
        loads[car] += num_trips[place]
    by_date = sorted(day_of, key=day_of.__getitem__)
    tested = set(by_date[::HELD_OUT_TRIPS_ONE_IN])
    return [
        Drive(TEST if index in tested else car_of[float(trips[index, 0])], day_of[index], *part)
        for index, part in enumerate(parts)
    ]


def _generated(cars: int, means: dict[int, float], rng: np.random.Generator) -> list[Drive]:
    """Make one trip a day for each car, and two for testing, which random cars drive."""
    kinds = [(rng.uniform(1300, 2300), rng.uniform(0.8, 1.2)) for _ in range(cars)]
    return [
        Drive(car, day, *_minutes(mean, *kinds[rng.integers(cars) if car == TEST else car], rng))
        for day, mean in means.items()
        for car in (TEST, TEST, *range(cars))
    ]


def _minutes(mean_celsius: float, weight_kg: float, pace: float, rng: np.random.Generator) -> Batch:
    """Make a trip of an electric car.

    Its cabin is heated below 15 degrees and cooled above 22, most of all at the start, and a cold
    battery recovers less energy.
    """
    size, minute = TRIP_MINUTES, np.arange(TRIP_MINUTES)
    celsius = mean_celsius + rng.normal(0, WEATHER_CELSIUS) + rng.normal(0, 0.5, size)
    speed = pace * rng.uniform(8, 16) * rng.gamma(6, 1 / 6, size)
    standing = np.minimum(rng.exponential(120 / speed), 50)
    metres = speed * (60 - standing)
    gain, loss = rng.gamma(2, 55, (2, size))
    cold, heat = np.maximum(15 - celsius, 0), np.maximum(celsius - 22, 0)
    rolling_joules = (0.1 * weight_kg * (1 + 0.01 * cold) + 0.4 * speed**2) * metres
    recovered = 0.65 / (1 + np.exp((2 - celsius) / 4))
    cabin_watts = (120 * cold + 100 * heat) * (1 + np.exp(-minute / 6))
    joules = (rolling_joules + weight_kg * (gain - recovered * loss)) / 0.9 + 60 * cabin_watts
    energy_wh = joules / 3600 * rng.normal(1, 0.08, size) + rng.normal(0, 10, size)
    columns = {"weight_kg": weight_kg, "litres": 2, "minute": minute, "temperature": celsius}
    columns |= {"metres": metres, "top_kmh": 3.6 * speed * rng.uniform(1.1, 1.4, size)}
    columns |= {"standing_s": standing, "gain_j_kg": gain, "loss_j_kg": loss}
    inputs = np.zeros((size, len(INPUTS) + 1), np.float32)
    for place, (name, (typical, scale)) in enumerate(INPUTS.items()):
        inputs[:, place] = (np.asarray(columns[name]) - typical) / scale
    return torch.from_numpy(inputs), torch.from_numpy((energy_wh / TARGET_SCALE).astype(np.float32))
