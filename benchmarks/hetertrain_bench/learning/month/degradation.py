"""How soon is a release's decay noticed, and how often without cause? A part of ``bench month``.

Cars run the agent's ``CanaryPeriod`` on one report a minute for 40 minutes a day, and the cloud's
``judge_production`` hears each of them after every trip. In every second fleet, a sensor breaks.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import cycle, islice, pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.tables import read_table
from hetertrain_bench.harness import Bench, Results, Target, median, missed
from hetertrain_bench.learning.month.tasks import DEFAULTS, INPUTS
from hetertrain_core.base.errors import TableError
from hetertrain_core.releases.canary.canary_period import CanaryPeriod
from hetertrain_core.releases.canary.production_error import (
    ProductionVerdict,
    Window,
    judge_production,
)
from hetertrain_core.releases.release import WatchRule

Errors = NDArray[np.float64]


class _Car(NamedTuple):
    """A car's errors. Those of a fleet's median car have a mean of 1."""

    trip: Callable[[], Errors]
    """Draws the absolute error of each minute of its next trip."""
    mean: float


SEEDS = (51, 52, 53)
QUICK_FLEETS, QUICK_DAYS = 3, 10
SIZES = (4, 5, 10, 30)
FLEETS, DAYS, MINUTES = 20, 365, 40
MARGIN = 1.25
"""A fixed limit is this many times the usual error of the fleet's median car."""
RULES = (f"mae <= {MARGIN} for 2h", "mae <= 1.05 * current for 2h")
DECAY_FACTOR, ALERT_DAYS_MAX, PATIENCE_DAYS = 1.5, 3, 30
CAR_SIGMA, TRIP_SIGMA, DAY_SIGMA = 0.2, 0.35, 0.05
"""Of the logarithm of the generated errors: between cars, a car's trips, and the fleet's days."""
TRIPS_MIN = 10
_NO_TRIAL = CanaryPeriod()
BROKEN = (10.0, 0.01, math.nan)
"""What a broken sensor does to a car's errors."""


class _Fleet:
    """Cars that have passed a release, and the cloud's judgement of it."""

    def __init__(self, cars: list[_Car], rule: str, fault: float, rng: np.random.Generator) -> None:
        self._cars, self._rule, self._rng = cars, WatchRule.parse(rule), rng
        self._faults = [1.0] * len(cars)
        self._windows: dict[str, Window] = {}
        self.verdict = ProductionVerdict()
        self._trials = earlier = [CanaryPeriod() for _ in cars]
        self.drive(PATIENCE_DAYS)  # With the release before, for ``current``.
        self._trials = [CanaryPeriod(is_good=True) for _ in cars]
        for trial, before in zip(self._trials, earlier, strict=True):
            trial.fix_baseline(self._rule, before)
        self._faults[0] = fault

    @property
    def limit(self) -> float:
        """What the rule allows the median sound car, as a multiple of its usual error."""
        windows = (self._windows[f"car-{index}"] for index in range(len(self._cars)))
        cars = zip(self._cars, windows, self._faults, strict=True)
        return 1 / median(car.mean / (own.limit or 0.0) for car, own, fault in cars if fault == 1)

    def drive(self, days: int, factor: float = 1.0) -> list[bool]:
        """Let all cars drive with their errors times ``factor``; say whether each day alerted."""
        return [any(list(self._day(factor))) for _ in range(days)]

    def _day(self, factor: float) -> Iterator[bool]:
        factor *= self._rng.lognormal(0, DAY_SIGMA)
        for car in self._rng.permutation(len(self._cars)).tolist():
            trial, left = self._trials[car], MINUTES
            while left:
                errors = self._cars[car].trip()[:left] * factor * self._faults[car]
                left -= len(errors)
                for error in errors.tolist():
                    trial.add({"mae": error}, "mae")
                    trial.pass_time(60.0)
                if trial.is_good:
                    trial.fix_baseline(self._rule, _NO_TRIAL)
                yield self._hear(car, trial.window(self._rule))

    def _hear(self, car: int, window: Window | None) -> bool:
        heard = window and Window.from_bytes(window.to_bytes())
        old = self._windows.get(name := f"car-{car}")
        if heard is not None and (old is None or old.number != heard.number):
            self._windows[name] = heard
            self.verdict = judge_production(
                self._windows,
                self._rule.sign,
                num_vehicles=len(self._cars),
                was_decayed=self.verdict.is_decayed,
            )
        return self.verdict.is_decayed


def plan(bench: Bench) -> list[tuple[int, Path | None, int, int]]:
    """Return the arguments of ``measure`` for each run. A table without trips is left out."""
    tables: list[Path | None] = [None]
    with suppress(TableError):
        tables += [bench.table] if bench.table and _errors_by_car(bench.table) else []
    size = bench.choose((FLEETS, DAYS), (QUICK_FLEETS, QUICK_DAYS))
    return [(seed, table, *size) for table in tables for seed in bench.choose_seeds(SEEDS)]


def measure(seed: int, table: Path | None, fleets: int, days: int) -> Results:
    """Let fleets drive without drift, and then with an error of 1.5 times the rule's limit.

    Args:
        seed: decides cars and trips.
        table: one of ``examples/energy``, whose trips give the errors; None generates them.
        fleets: how many; their sizes, rules and faults take turns.
        days: of each fleet without drift.

    Returns:
        The count of false alerts, and the days of driving until the true one is raised and until
        it clears. A fleet that needs over 30 days makes such a figure NaN.

    Raises:
        TableError: the table cannot be used.
    """
    rng, runs = np.random.default_rng(seed), []
    for index, size in enumerate(islice(cycle(SIZES), fleets)):
        turn = index // len(SIZES)
        fault = BROKEN[index % len(BROKEN)] if (index + turn // 2) % 2 else 1.0
        cars = _generated(size, rng) if table is None else _real(table, size, rng)
        fleet = _Fleet(cars, RULES[turn % len(RULES)], fault, rng)
        calm = fleet.drive(days)
        run = {
            "cars": size,
            "false": sum(now and not was for was, now in pairwise([False, *calm])),
            "unnamed": fault != 1 and "car-0" not in fleet.verdict.outliers,
            "alert": _first(fleet.drive(PATIENCE_DAYS, DECAY_FACTOR * fleet.limit), wanted=True),
        }
        runs.append(run | {"clear": _first(fleet.drive(PATIENCE_DAYS), wanted=False)})
    late = [each["cars"] for each in runs if not each["alert"] <= ALERT_DAYS_MAX]
    return {
        "data": "generated" if table is None else "table",
        "seed": seed,
        "fleet_years": round(fleets * days / DAYS, 2),
        "false_alerts": sum(each["false"] for each in runs),
        "alert_days": float(median(each["alert"] for each in runs)),
        "alert_days_max": float(np.max([each["alert"] for each in runs])),
        "late_fleets": len(late),
        "late_cars_max": max(late, default=0),
        "clear_days_max": float(np.max([each["clear"] for each in runs])),
        "unnamed_sensors": sum(each["unnamed"] for each in runs),
    }


def summarise(runs: list[Results]) -> Results:
    """Return the runs under ``decay``, and the missed targets under ``failures``."""
    rows = sorted(runs, key=lambda row: (row["data"], row["seed"]))
    targets = {"alert_days_max": Target(at_most=ALERT_DAYS_MAX), "false_alerts": Target(at_most=0)}
    failures = [f for r in rows for f in missed(r, targets, f"{r['data']}, seed {r['seed']}")]
    return {"decay": rows, "failures": failures}


def _first(days: list[bool], *, wanted: bool) -> float:
    return days.index(wanted) + 1 if wanted in days else math.nan


def _generated(size: int, rng: np.random.Generator) -> list[_Car]:
    def trips(level: float) -> Callable[[], Errors]:
        mean = -(TRIP_SIGMA**2) / 2
        return lambda: rng.exponential(level * rng.lognormal(mean, TRIP_SIGMA), rng.integers(5, 36))

    levels = rng.lognormal(0, CAR_SIGMA, size)
    return [_Car(trips(level), level) for level in levels / np.median(levels)]


def _real(table: Path, size: int, rng: np.random.Generator) -> list[_Car]:
    """Draw cars of the table. Each repeats its own trips in random order, so nothing drifts."""

    def trips(own: list[Errors]) -> Callable[[], Errors]:
        return lambda: own[rng.integers(len(own))] / usual

    known = _errors_by_car(table)
    cars = [known[each] for each in rng.choice(len(known), size, replace=size > len(known))]
    usual = float(np.median([np.concatenate(each).mean() for each in cars]))
    return [_Car(trips(each), np.concatenate(each).mean() / usual) for each in cars]


@lru_cache(maxsize=1)
def _errors_by_car(table: Path) -> list[list[Errors]]:
    """Return the absolute errors of a linear model on each trip of each car with enough trips."""
    rows = list(read_table(table))
    target = "fuel_ml" if rows and "fuel_ml" in rows[0] else "energy_wh"
    inputs = np.array([[1.0, *(row.number(n, DEFAULTS.get(n)) for n in INPUTS)] for row in rows])
    targets = np.array([row.number(target) for row in rows])
    errors = np.abs(inputs @ np.linalg.lstsq(inputs, targets, rcond=None)[0] - targets)
    found: defaultdict[float, defaultdict[float, list[float]]] = defaultdict(
        lambda: defaultdict(list)
    )
    for row, error in zip(rows, errors.tolist(), strict=True):
        found[row.number("vehicle")][row.number("trip")].append(error)
    cars = [list(map(np.array, own.values())) for own in found.values() if len(own) >= TRIPS_MIN]
    if not cars:
        raise TableError(f"{table} has no vehicle with {TRIPS_MIN} trips")
    return cars
