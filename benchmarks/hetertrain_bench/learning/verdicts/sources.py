"""The errors of an old and a retrained model, for each minute of some long, circular routes.

The retrained model is as good on average, but better on some routes and worse on others. A car
starts anywhere on a route, so the route's means are exactly its long-run errors.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.logs.reading import read_trips
from hetertrain._data.signal_task import dbc_files_in
from hetertrain._data.tables import read_table
from hetertrain_bench.learning.month.degradation import TRIP_SIGMA
from hetertrain_bench.learning.month.tasks import DEFAULTS, INPUTS
from hetertrain_core.base.errors import LogError, TableError

Values = NDArray[np.float64]
Indices = NDArray[np.int64]
GENERATED, TRIPS, LOGS, TABLE = "generated", "generated trips", "logs", "table"
ROUTE_MINUTES, ROUTES_PER_DRAW = 5000, 5
MEMORY = 0.95
"""A generated residual forgets its past in about 20 seconds."""
OWN_RESIDUAL, ROUTE_SIGMA = 0.32, 0.05
"""The size of the residual that only the retrained model has, and the spread of its quality."""
SIGNALS = (
    "Speed",
    *(f"{kind}{axis}" for kind in ("Acceleration", "AngularRate") for axis in "XYZ"),
)
RATE, HORIZON_ROWS, LOG_TRIP_MINUTES = 5, 10, 2
TRIPS_MIN = 10


class Source(NamedTuple):
    """Where errors come from. Real data has a ``path``."""

    name: str
    path: Path | None = None
    draws: int = 16
    """How many pairs of models are drawn or fitted."""


class _Recorded(NamedTuple):
    """Real data by minute and row, each trip's minutes, and each vehicle's trips."""

    inputs: Values
    targets: Values
    trips: list[Indices]
    vehicles: list[Indices]


@lru_cache(maxsize=2)
def routes_of(source: Source, seed: int) -> Values:
    """Return errors of about 1 by route, model (the old one first) and minute.

    Raises:
        LogError, SignalError, TableError: the real data cannot be used.
    """
    rng, found = np.random.default_rng(seed), []
    for _ in range(source.draws):
        if source.path is None:
            routes = np.array([_generate(rng, source.name) for _ in range(ROUTES_PER_DRAW)])
        else:
            read = _read_logs if source.name == LOGS else _read_table
            routes = np.array(list(_refit(rng, read(source.path))))
        old, new = routes.mean(2).T
        if not (old.all() and new.all()):
            raise TableError(f"a linear model makes no error on {source.path}: is a column zero?")
        routes[:, 1] /= np.mean(new / old)
        found.append(routes / old.mean())
    return np.concatenate(found)


def _generate(rng: np.random.Generator, name: str) -> Values:
    seconds = 60 * ROUTE_MINUTES
    kernel = np.fft.rfft(MEMORY ** np.arange(120), seconds)
    shared, own = np.fft.irfft(np.fft.rfft(rng.normal(size=(2, seconds))) * kernel)
    errors = np.abs([shared, (shared + OWN_RESIDUAL * own) * rng.lognormal(0, ROUTE_SIGMA)])
    if name == TRIPS:
        lengths = rng.integers(300, 2100, seconds // 300)
        errors *= np.repeat(rng.lognormal(0, TRIP_SIGMA, len(lengths)), lengths)[:seconds]
    return np.asarray(errors.reshape(2, -1, 60).mean(2))


def _refit(rng: np.random.Generator, data: _Recorded) -> Iterator[Values]:
    """Fit each model on a quarter of the trips; yield a route of each vehicle's own trips."""
    target, errors = data.targets[..., rng.integers(data.targets.shape[-1])], []
    for quarter in np.array_split(rng.permutation(len(data.trips)), 4)[:2]:
        seen = np.concatenate([data.trips[each] for each in quarter])
        weights = np.linalg.lstsq(np.vstack([*data.inputs[seen]]), target[seen].ravel(), None)[0]
        errors.append(np.abs(data.inputs @ weights - target).mean(1))
    for own in data.vehicles:
        minutes = np.concatenate([data.trips[each] for each in rng.choice(own, ROUTE_MINUTES)])
        yield np.array(errors)[:, minutes[:ROUTE_MINUTES]]


@lru_cache(maxsize=1)
def _read_logs(folder: Path) -> _Recorded:
    """Read one vehicle's signals, each of which is to be forecast two seconds ahead."""
    logged = read_trips(folder, SIGNALS, rate=RATE, dbc=dbc_files_in(folder))
    span = RATE + HORIZON_ROWS
    rows = [each.values.astype(np.float64) for each in logged if len(each) > span]
    rows = [np.c_[r[span:], r[RATE:-HORIZON_ROWS], r[:-span], np.ones(len(r) - span)] for r in rows]
    num, least = sum(map(len, rows)) // (60 * RATE), TRIPS_MIN * LOG_TRIP_MINUTES
    if num < least:
        raise LogError(f"{folder} has {num} minutes of {', '.join(SIGNALS)}, but needs {least}")
    minutes = np.concatenate(rows)[: num * 60 * RATE].reshape(num, 60 * RATE, -1)
    targets, inputs = np.split(minutes, [len(SIGNALS)], axis=2)
    trips = np.array_split(np.arange(num), num // LOG_TRIP_MINUTES)
    return _Recorded(inputs, targets, trips, [np.arange(len(trips))])


@lru_cache(maxsize=1)
def _read_table(table: Path) -> _Recorded:
    rows, minutes = list(read_table(table)), dict[tuple[float, float], list[int]]()
    for index, row in enumerate(rows):
        minutes.setdefault((row.number("vehicle"), row.number("trip")), []).append(index)
    owners = np.array([vehicle for vehicle, _ in minutes])
    vehicles = [np.flatnonzero(owners == each) for each in np.unique(owners)]
    if not (vehicles := [own for own in vehicles if len(own) >= TRIPS_MIN]):
        raise TableError(f"{table} has no vehicle with {TRIPS_MIN} trips")
    target = "fuel_ml" if "fuel_ml" in rows[0] else "energy_wh"
    names = [name for name in INPUTS if name not in DEFAULTS or any(name in row for row in rows)]
    inputs = np.array([[[1.0, *(row.number(n, DEFAULTS.get(n)) for n in names)]] for row in rows])
    targets = np.array([[[row.number(target)]] for row in rows])
    return _Recorded(inputs, targets, [np.array(each) for each in minutes.values()], vehicles)
