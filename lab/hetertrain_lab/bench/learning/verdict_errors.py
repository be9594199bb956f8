"""The errors that cars report, in their order of time, for the experiments in ``verdicts``.

Each car has the errors of a sound model, and those of another model whose mean error is 5 % higher.
The second is no multiple of the first: it is better on some windows, and worse on others.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain.errors import LogError, TableError
from hetertrain.logs.reading import read_trips
from hetertrain.logs.signal_task import dbc_files_in
from hetertrain.tables import read_table
from hetertrain_lab.bench.learning.decay import TRIP_SIGMA
from hetertrain_lab.bench.learning.month_tasks import DEFAULTS, INPUTS

Values = NDArray[np.float64]
WORSE = 1.05
GENERATED_SECONDS, MEMORY = 1_500_000, 0.95
"""A generated residual forgets its past in about 20 seconds."""
SIGNALS = (
    "Speed",
    *(f"{kind}{axis}" for kind in ("Acceleration", "AngularRate") for axis in "XYZ"),
)
RATE, HORIZON_ROWS = 5, 10
LAPS = 300
TABLE_MINUTES_MIN = 150
"""A car with fewer would repeat its minutes within one trial."""


class Car(NamedTuple):
    """One car's reports, which repeat when they end."""

    errors: Values
    worse: Values
    seconds: int
    """Between two reports."""
    trips: tuple[int, ...] = ()
    """The first report of each real trip but the first."""

    def redrawn(self, rng: np.random.Generator) -> Car:
        """Return a car that drives these trips many times in random order.

        One lap through real trips has exactly their mean, which no real trial of that length has.
        """
        if not self.trips:
            return self
        places = np.split(np.arange(len(self.errors)), self.trips)
        order = np.concatenate(
            [places[i] for i in rng.permutation(LAPS * len(places)) % len(places)]
        )
        return Car(self.errors[order], self.worse[order], self.seconds)


def generated(rng: np.random.Generator, *, has_trips: bool) -> Car:
    """Draw a car. If it ``has_trips``, its error has another level every 5 to 35 minutes."""
    kernel = MEMORY ** np.arange(120)
    residual, other = (
        np.convolve(rng.normal(size=GENERATED_SECONDS), kernel, "same") for _ in "ab"
    )
    if has_trips:
        lengths = rng.integers(300, 2100, GENERATED_SECONDS // 300)
        levels = np.repeat(rng.lognormal(0, TRIP_SIGMA, len(lengths)), lengths)[: len(residual)]
        residual, other = residual * levels, other * levels
    return Car(np.abs(residual), np.abs(residual + np.sqrt(WORSE**2 - 1) * other), 1)


def of_logs(rng: np.random.Generator, folder: Path) -> Car:
    """Draw a signal of the logs, which a linear model forecasts two seconds ahead.

    Raises:
        LogError, SignalError: the logs cannot be used.
    """
    inputs, residuals, trips = _logs(folder)
    errors, worse = _with_worse(rng, inputs, residuals[:, rng.integers(len(SIGNALS))])
    whole = len(errors) // RATE * RATE
    errors, worse = (each[:whole].reshape(-1, RATE).mean(1) for each in (errors, worse))
    return Car(errors, worse, seconds=1, trips=trips)


def of_table(rng: np.random.Generator, table: Path) -> Car:
    """Draw a car of a table as in ``examples/energy``, with the errors of the fleet's linear model.

    Raises:
        TableError: the table cannot be used.
    """
    cars = _table(table)
    inputs, residual, trips = cars[rng.integers(len(cars))]
    return Car(*_with_worse(rng, inputs, residual), seconds=60, trips=trips)


def _with_worse(
    rng: np.random.Generator, inputs: Values, residual: Values
) -> tuple[Values, Values]:
    """Return a linear model's errors, and those after a random change of its weights."""
    basis = np.linalg.qr(inputs)[0]
    change, errors = basis @ rng.normal(size=basis.shape[1]), np.abs(residual)
    change *= errors.mean() / np.abs(change).mean()
    size = _solve(lambda size: np.abs(residual + size * change).mean() < WORSE * errors.mean())
    return errors, np.abs(residual + size * change)


def _solve(is_too_small: Callable[[float], object]) -> float:
    low, high = 0.0, 4.0
    for _ in range(20):
        middle = (low + high) / 2
        low, high = (middle, high) if is_too_small(middle) else (low, middle)
    return high


def _residuals(inputs: Values, targets: Values) -> Values:
    return np.asarray(inputs @ np.linalg.lstsq(inputs, targets, rcond=None)[0] - targets)


@lru_cache(maxsize=1)
def _logs(folder: Path) -> tuple[Values, Values, tuple[int, ...]]:
    trips = read_trips(folder, SIGNALS, rate=RATE, dbc=dbc_files_in(folder))
    rows = [each.values.astype(np.float64) for each in trips if len(each) > RATE + HORIZON_ROWS]
    if not rows:
        raise LogError(f"{folder} has no trip with {', '.join(SIGNALS)}")
    span = RATE + HORIZON_ROWS
    past = np.concatenate([np.c_[each[RATE:-HORIZON_ROWS], each[:-span]] for each in rows])
    inputs = np.c_[past, np.ones(len(past))]
    starts = np.cumsum([len(each) - span for each in rows])[:-1] // RATE
    targets = np.concatenate([each[span:] for each in rows])
    return inputs, _residuals(inputs, targets), tuple(starts.tolist())


@lru_cache(maxsize=1)
def _table(table: Path) -> list[tuple[Values, Values, tuple[int, ...]]]:
    rows = list(read_table(table))
    target = "fuel_ml" if rows and "fuel_ml" in rows[0] else "energy_wh"
    inputs = np.array([[1.0, *(row.number(n, DEFAULTS.get(n)) for n in INPUTS)] for row in rows])
    inputs = inputs[:, [True, *(np.ptp(inputs[:, 1:], axis=0) > 0)]]
    residual = _residuals(inputs, np.array([row.number(target) for row in rows]))
    vehicles, trips = np.array([(row.number("vehicle"), row.number("trip")) for row in rows]).T
    masks = (vehicles == each for each in np.unique(vehicles))
    cars = [
        (inputs[own], residual[own], tuple((np.flatnonzero(np.diff(trips[own])) + 1).tolist()))
        for own in masks
        if own.sum() >= TABLE_MINUTES_MIN
    ]
    if not cars:
        raise TableError(f"{table} has no vehicle with {TABLE_MINUTES_MIN} minutes")
    return cars
