"""Does a vehicle judge a release truly, in a trial and as a shadow? A part of ``bench month``.

Cars run the agent's ``Trial`` and ``Pairs`` on ``verdict_errors``, from random places in a drive.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, SupportsInt

import numpy as np

from hetertrain.errors import TableError
from hetertrain.ota.probation import Trial
from hetertrain.ota.release import Manifest, ReleaseFile, WatchRule
from hetertrain.ota.shadow import Pairs, difference_of
from hetertrain_lab.bench.harness import Bench, Results, Target, missed
from hetertrain_lab.bench.learning import verdict_errors
from hetertrain_lab.bench.learning.verdict_errors import WORSE, Car, Values

SEEDS = (71, 72, 73)
CARS, TRIALS, QUICK_SIZE = 20, 10, (2, 1)
RULE, TRIAL_SECONDS, REPORTS = "mae <= 1.05 * current for 2h", 7200, 20
HISTORY_HOURS = (2, 8)
"""The previous release was in use for a time in this range."""
BAD_FACTOR, BAD_SECONDS, BETTER_FACTOR = 3.0, 600, 0.8
SURE_SHARE = 0.95
MINUTES = np.unique(np.geomspace(1, 20_000, 100).round()).astype(int)
"""The lengths of driving that are tried, in steps of a tenth."""
SHADOW_SECONDS_MAX, INTERVAL_SECONDS = 8 * 3600, 2400
TARGETS = {
    "good_rolled_back_early": Target(at_most=0.01),
    "bad_rolled_back_in_10_min": Target(at_least=0.95),
    "shadow_share_of_driving": Target(at_most=0.2),
}
_SOURCES: dict[str, Callable[..., Car]] = {
    "generated": partial(verdict_errors.generated, has_trips=False),
    "generated trips": partial(verdict_errors.generated, has_trips=True),
    "logs": verdict_errors.of_logs,
    "table": verdict_errors.of_table,
}


def plan(bench: Bench) -> list[tuple[str, Path | None, int, int, int]]:
    """Return the arguments of ``measure`` for each run. A table of too short drives is left out.

    Raises:
        LogError, SignalError: the logs cannot be used.
    """
    sources: dict[str, Path | None] = {"generated": None, "generated trips": None}
    if bench.logs is not None:
        verdict_errors.of_logs(np.random.default_rng(0), bench.logs)
        sources["logs"] = bench.logs
    if bench.table is not None:
        with suppress(TableError):
            verdict_errors.of_table(np.random.default_rng(0), bench.table)
            sources["table"] = bench.table
    size, seeds = bench.choose((CARS, TRIALS), QUICK_SIZE), bench.choose_seeds(SEEDS)
    return [(name, path, seed, *size) for name, path in sources.items() for seed in seeds]


def measure(data: str, path: Path | None, seed: int, cars: int, trials: int) -> Results:
    """Return, by figure, a value for each trial or car. ``path`` has ``data`` that is real."""
    rng, found = np.random.default_rng(seed), defaultdict[str, list[Any]](list)
    for _ in range(cars):
        car = _SOURCES[data](rng, *filter(None, [path]))
        before, place = Trial(), partial(rng.integers, len(car.errors))
        for error in _drive(car, car.errors, place(), 3600 * rng.uniform(*HISTORY_HOURS)):
            before.add({"mae": error}, "mae")
            before.pass_time(car.seconds)
        for _ in range(trials):
            errors = _drive(car, car.errors, place(), TRIAL_SECONDS)
            for name, value in (_trials(car, before, errors) | _shadow(car, place(), rng)).items():
                found[name].append(value)
        for order, drive in {"": car, "_redrawn": car.redrawn(rng)}.items():
            found[f"trial{order}"].append(_right_share(drive, is_paired=False))
            found[f"shadow{order}"].append(_right_share(drive, is_paired=True))
    return {"data": data, **found}


def summarise(runs: list[Results], *, is_quick: bool) -> Results:
    """Return a row for each kind of data under ``verdicts``, and missed targets under ``failures``.

    A quick run has too few trials for the targets.
    """
    rows = []
    for data in sorted({run["data"] for run in runs}):
        own = [run for run in runs if run["data"] == data]
        of = {name: np.concatenate([run[name] for run in own]) for name in own[0] if name != "data"}
        trial, shadow = _minutes_needed(of["trial"]), _minutes_needed(of["shadow"])
        redrawn = _minutes_needed(of["shadow_redrawn"]) / _minutes_needed(of["trial_redrawn"])
        threshold = np.quantile(of["first_mean"], 1 - TARGETS["good_rolled_back_early"].at_most)
        shares = {name: float(np.mean(each)) for name, each in of.items() if each.dtype == bool}
        rows.append(
            {"data": data, "trials": len(of["first_mean"]), **shares}
            | {
                "bad_found_by_best_threshold": float(
                    np.mean(BAD_FACTOR * of["first_mean"] > threshold)
                ),
                "trial_minutes": trial,
                "shadow_minutes": shadow,
                "shadow_share_of_driving": shadow / trial,
                "shadow_share_with_trips_redrawn": redrawn,
                "shadow_shown_minutes_median": float(np.median(of["shown_minutes"])),
            }
        )
    failures = [each for row in rows if not is_quick for each in missed(row, TARGETS, row["data"])]
    return {"verdicts": rows, "failures": failures}


def _drive(car: Car, values: Values, start: SupportsInt, seconds: float) -> list[float]:
    places = int(start) + np.arange(int(seconds) // car.seconds)
    return list(map(float, values.take(places, mode="wrap")))


def _manifest(car: Car) -> Manifest:
    """A car that reports once a minute has only ten reports in ten minutes, so it asks for five."""
    files, reports = (
        {"none": ReleaseFile(sha256="0" * 64, bytes=0)},
        REPORTS if car.seconds == 1 else 5,
    )
    return Manifest(job="bench", number=1, version=0, files=files, watch=RULE, reports=reports)


def _trials(car: Car, before: Trial, errors: list[float]) -> dict[str, bool | float]:
    """Try an unchanged model and a bad one. A better model fails early no more than the first."""
    manifest, rule = _manifest(car), WatchRule.parse(RULE)
    current = before.usual(rule)[0]

    def fails(values: list[float], *, is_naive: bool = False) -> bool:
        trial = Trial()
        for value in values:
            trial.add({"mae": value}, "mae")
            trial.pass_time(car.seconds)
            if trial.seconds > BAD_SECONDS and trial.seconds % 20:
                continue  # By now a second changes little, and judging takes most of the time.
            if is_naive:
                found = rule.judge(trial.means["mae"], current, trial.seconds, manifest.reports)
            else:
                found = trial.judge(manifest, before)
            if found.is_good is False:
                return True
        return False

    first, limit = errors[: BAD_SECONDS // car.seconds], rule.limit_for(current.value)
    return {
        "good_rolled_back_early": fails(errors[:-1]),
        "good_rolled_back_early_by_reports": fails(errors[:-1], is_naive=True),
        "bad_rolled_back_in_10_min": fails([BAD_FACTOR * each for each in first]),
        "unchanged_fails_at_end": bool(np.mean(errors) > limit),
        "fifth_better_fails_at_end": bool(BETTER_FACTOR * np.mean(errors) > limit),
        "first_mean": float(np.mean(first)) / limit,
    }


def _shadow(car: Car, start: SupportsInt, rng: np.random.Generator) -> dict[str, bool | float]:
    """Run the better or the worse model as the other's shadow, until the cloud shows a verdict."""
    ours, theirs = (_drive(car, each, start, SHADOW_SECONDS_MAX) for each in car[:2])
    truth = 1 / WORSE - 1
    if rng.integers(2):
        ours, theirs, truth = theirs, ours, WORSE - 1
    pairs = Pairs()
    minutes, is_wrong, is_covered, last = math.inf, False, False, None
    for pair in zip(ours, theirs, strict=True):
        pairs.add({"mae": pair})
        pairs.pass_time(car.seconds)
        is_due = pairs.seconds == INTERVAL_SECONDS
        if (pairs.result is not last or is_due) and (paired := pairs.paired(REPORTS)):
            found, last = difference_of([paired]), pairs.result
            assert found.change is not None, "the errors are finite"
            assert found.margin is not None, "and so is their noise"
            is_covered |= is_due and abs(found.change - truth) <= found.margin
            if minutes == math.inf and abs(found.change) > found.margin:
                minutes, is_wrong = pairs.seconds / 60, found.change * truth < 0
        if pairs.seconds >= max(60 * minutes, INTERVAL_SECONDS):
            break
    return {
        "shadow_shown_wrongly": is_wrong,
        "shadow_interval_covers": is_covered,
        "shown_minutes": minutes,
    }


def _right_share(car: Car, *, is_paired: bool) -> list[float]:
    """Return, for each of ``MINUTES``, the share of drives whose mean says which model is better.

    A trial gets its best case: the rule ``<= current``, and the other model's exact mean.
    """
    cases = [car.worse - car.errors]
    if not is_paired:
        cases = [car.worse - car.errors.mean(), car.worse.mean() - car.errors]
    size = len(car.errors)
    starts, shares = np.arange(0, size, max(1, size // 2000)), []
    for excess in cases:
        sums = np.r_[0, np.cumsum(excess)]
        laps, ends = np.divmod(starts + MINUTES[:, None] * 60 // car.seconds, size)
        shares.append(np.mean(laps * sums[-1] + sums[ends] > sums[starts], axis=1))
    return list(map(float, np.mean(shares, axis=0)))


def _minutes_needed(shares: Values) -> float:
    """Return the shortest drive that is right often enough, given each car's ``_right_share``."""
    enough = MINUTES[shares.mean(axis=0) >= SURE_SHARE]
    return float(enough[0]) if len(enough) else math.nan
