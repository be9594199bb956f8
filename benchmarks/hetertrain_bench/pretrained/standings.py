"""Turns the runs of the race of ten cars into tables, verdicts and charts."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from hetertrain_bench.harness import Results, Target
from hetertrain_bench.pretrained.cars import SCHEDULE, Race
from hetertrain_bench.pretrained.race import (
    OURS,
    POOLED,
    ROUNDS,
    SHORT,
    TUNING,
    best_accuracy,
    first_mark,
)
from hetertrain_cloud.forecast.schedule import MONTH_DAYS
from hetertrain_lab.page import draw

SIDES = (OURS, SHORT, ROUNDS)
A_THIRD = Target(at_most=1 / 3)
AXES = {"day": "virtual days", "megabytes": "megabytes of a mean car"}


def standings(race: Race, seeds: Sequence[int], runs: Sequence[Results]) -> Results:
    """Judge the results of ``run_entry``, given in any order.

    Returns:
        The tables ``turns``, ``turns_tuning`` and ``turns_pooled``, in which the costs of an
        accuracy that was not reached are None, and the judged ``figures``. A figure that could
        not be measured is NaN, and is not met.
    """
    ordered = sorted(runs, key=lambda run: (run["seed"], run["policy"]))
    of = {side: [r for r in ordered if r["side"] == side] for side in (*SIDES, TUNING, POOLED)}
    figures = [each for seed in seeds for each in _figures(race, seed, ordered)]
    # A setting that diverges in the tuning only loses it.
    problems = [run["problem"] for run in ordered if "problem" in run and run["side"] != TUNING]
    figures += [(problem, math.nan, Target()) for problem in problems]
    return {
        "turns": [_row(race, run) | _month(run) for side in SIDES for run in of[side]],
        "turns_tuning": [_row(race, run) for run in of[TUNING]],
        "turns_pooled": [_row(race, run, ("steps",)) for run in of[POOLED]],
        "figures": [
            {"model": race.workload.name, "figure": name, "value": value}
            | asdict(target)
            | {"is_met": target.is_met(value)}
            for name, value, target in figures
        ],
    }


def charts(race: Race, runs: Sequence[Results], directory: Path) -> list[Results]:
    """Draw the accuracy over days and over megabytes into the directory; return ``plots``."""
    directory.mkdir(parents=True, exist_ok=True)
    paths = {key: directory / f"{race.workload.name}-{key}.png" for key in AXES}
    for key, path in paths.items():
        path.write_bytes(_chart(race, runs, key))
    return [{"model": race.workload.name, "file": str(path)} for path in paths.values()]


def _row(
    race: Race, run: Results, costs: Sequence[str] = ("day", "megabytes", "cpu_minutes")
) -> Results:
    mark = first_mark(run["curve"], race.accuracy)
    row = {"policy": run["policy"], "seed": run["seed"], "target": race.accuracy}
    row |= {"is_reached": mark is not None} | {key: mark[key] if mark else None for key in costs}
    return row | {"best_accuracy": best_accuracy(run["curve"]), "curve": run["curve"]}


def _month(run: Results) -> Results:
    # A run may end at noon, and cars drive only by day, so trips measure its length.
    last = run["curve"][-1] if run["curve"] else {"trips": 0}
    months = last["trips"] / (SCHEDULE.trips_a_day * MONTH_DAYS)
    return {
        f"projected_{key}_a_month": last[key] / months if months else None
        for key in ("megabytes", "cpu_minutes")
    }


def _figures(race: Race, seed: int, runs: Sequence[Results]) -> Iterator[tuple[str, float, Target]]:
    curves = {run["side"]: run["curve"] for run in runs if run["seed"] == seed}
    ours = curves.get(OURS, [])
    end = next((mark for mark in curves.get(SHORT, []) if mark["day"] >= race.days), None)
    # If short turns have learnt nothing, the untrained model would win at no cost.
    has_learnt = end is not None and end["accuracy"] > curves[SHORT][0]["accuracy"]
    mark = first_mark(ours, end["accuracy"]) if end and has_learnt else None
    for key, name in (("day", "days"), ("megabytes", "bytes")):
        share = mark[key] / end[key] if mark and end else math.nan
        yield f"share_of_short_turns_{name}, seed {seed}", share, A_THIRD
    mark = first_mark(ours, race.accuracy)
    yield f"days_to_target, seed {seed}", mark["day"] if mark else math.nan, Target()


def _chart(race: Race, runs: Sequence[Results], key: str) -> bytes:
    def paint(axes: Any) -> None:
        for colour, side in enumerate(SIDES):
            for number, run in enumerate(each for each in runs if each["side"] == side):
                marks = [mark for mark in run["curve"] if mark[key] or key == "day"]
                points = ([mark[name] for mark in marks] for name in (key, "accuracy"))
                axes.plot(
                    *points, ".-", color=f"C{colour}", label=None if number else run["policy"]
                )
        for run in (each for each in runs if each["side"] == POOLED):
            axes.axhline(best_accuracy(run["curve"]), color="grey", linestyle="--", label=POOLED)
        axes.axhline(race.accuracy, color="grey", linestyle=":", label="target")
        axes.set(title="Ten cars in turns", xlabel=AXES[key], ylabel="test accuracy")
        axes.set_xscale("linear" if key == "day" else "log")
        axes.legend(loc="best")

    return draw(paint, (7.0, 4.0))
