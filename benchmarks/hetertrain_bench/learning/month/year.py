"""The year of ``bench month``: does a released model stay good through the seasons, and does a
car's traffic stay within that of the job's first month?
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np

from hetertrain_bench.harness import Bench, Results, Target, missed
from hetertrain_bench.learning.month.year_data import YEAR_DAYS
from hetertrain_bench.learning.month.year_run import run_year
from hetertrain_bench.learning.month.year_task import CHECKED_DAYS, POOLED_STEPS, Year
from hetertrain_lab.page import BLUE, ORANGE

SEEDS = (21, 22, 23)
LONG_RECORD_DAYS = 400
"""The target for quality applies to cars that keep their recordings this long."""
ERROR_RATIO_MAX, TRAFFIC_RATIO_MAX = 1.1, 1.0
PLAIN = "plain"
VARIATIONS: dict[str, dict[str, Any]] = {
    "other model, optimiser and link": {
        "hidden_units": (64, 64),
        "has_adamw": True,
        "rate": 0.001,
        "step_seconds": 1.0,
        "round_trip_seconds": 1.0,
    },
    "a broken sensor": {"broken_cars": 1},
    "three times the rate": {"rate": 0.01},
}
QUICK: dict[str, Any] = {"cars": 4, "year_days": 56, "days": 60}
QUICK_POOLED_STEPS = 200


def plan(bench: Bench, table: str) -> list[tuple[str, Year, int]]:
    """Return the arguments of ``measure`` for each run.

    Args:
        bench: says whether the run is quick, and may name its seeds.
        table: one of ``examples/energy``; if it is empty, all data is generated.

    Raises:
        TableError: the table has too few vehicles or trips for a year.
    """
    tables, seeds = list(dict.fromkeys(("", table))), bench.choose_seeds(SEEDS)
    size = QUICK if bench.is_quick else {}
    long = size | {"record_days": LONG_RECORD_DAYS}
    cases = [
        (PLAIN, Year(table=each, seed=seed, **changes))
        for each in tables
        for changes in bench.choose((long, size), (long,))
        for seed in seeds
    ]
    if not bench.is_quick:
        for name, changes in VARIATIONS.items():
            cases.append((name, Year(table=table, seed=seeds[0], **long, **changes)))
    _ = cases[-1][1].driving  # Reads the table now, and not after the month's runs.
    return [(*case, bench.choose(POOLED_STEPS, QUICK_POOLED_STEPS)) for case in cases]


def measure(case: str, year: Year, pooled_steps: int) -> Results:
    """Run one year, and name its case and its data."""
    data = "table" if year.table else "generated"
    return {"case": case, "data": data} | run_year(year, pooled_steps)


def summarise(runs: list[Results], *, is_quick: bool = False) -> Results:
    """Return a row for each run under ``year``, and the missed targets under ``failures``. In a
    quick year, winter comes within two weeks, so its figures only have to be finite.
    """
    rows = sorted(
        map(_row, runs),
        key=lambda row: (row["case"] != PLAIN, row["data"], -row["record_days"], row["seed"]),
    )
    failures = [each for row in rows for each in _failures(row)]
    if is_quick:
        failures = [each for each in failures if not math.isfinite(each["measured"])]
    return {"year": rows, "failures": failures}


def _row(run: Results) -> Results:
    """Divide the released model's errors by pooled training's, and later traffic by the first."""
    row = {key: run[key] for key in ("case", "data")}
    row |= {key: run["year"][key] for key in ("record_days", "seed")}
    for suffix, key in (("", "all_seasons"), ("_only", "season")):
        for name, pooled in run["pooled"].items():
            row[name + suffix] = run[key][pooled["day"] - 1] / pooled[key]
    months = np.array(run["megabytes_by_month_and_car"])
    traffic = float((months[1:] / months[0]).max()) if len(months) > 1 else math.nan
    return row | {"traffic": traffic, "releases": len(run["release_days"])}


def _failures(row: Results) -> Iterator[Results]:
    """Yield the targets that a run misses. A figure without a value misses its target."""
    targets = {"traffic": Target(at_most=TRAFFIC_RATIO_MAX)}
    if row["record_days"] >= LONG_RECORD_DAYS:
        targets |= dict.fromkeys(CHECKED_DAYS, Target(at_most=ERROR_RATIO_MAX))
    case = "{case}, {data}, record_days {record_days:g}, seed {seed}".format(**row)
    return missed(row, targets, case)


def draw_error(axes: Any, runs: list[Results], key: str) -> None:
    """Draw the released model's daily error, ``all_seasons`` or ``season``, in one data's runs."""
    for record_days, colour, own in _groups(runs):
        label = f"released, record_days {record_days:g}"
        draw_band(axes, np.array([each[key] for each in own]), colour, label)
    for name, pooled in runs[0]["pooled"].items():
        value = np.median([each["pooled"][name][key] for each in runs])
        label = "pooled, and 10 % more" if name == "winter" else ""
        above = [[0], [(ERROR_RATIO_MAX - 1) * value]]
        axes.errorbar(pooled["day"], value, above, fmt="ko", capsize=4, label=label)
    tested = "the present season" if key == "season" else "all seasons so far"
    axes.set_title(f"{runs[0]['data']}: mean absolute error on {tested}")
    year_days = runs[0]["year"]["year_days"]
    winter = np.array([150, 240]) * year_days / YEAR_DAYS
    axes.axvspan(*winter, color="grey", alpha=0.12, lw=0, label="winter")
    finish_plot(axes, "days")


def draw_traffic(axes: Any, runs: list[Results]) -> None:
    """Draw each month's traffic of the cars in one data's runs."""
    for record_days, colour, own in _groups(runs):
        months = np.array([each["megabytes_by_month_and_car"] for each in own])
        if months.size:
            by_car = np.concatenate(months.transpose(0, 2, 1))
            draw_band(axes, by_car, colour, f"record_days {record_days:g}")
    axes.set_title(f"{runs[0]['data']}: a car's traffic in MB")
    axes.set_ylim(0, 1.1 * axes.get_ylim()[1])
    finish_plot(axes, "months")


def _groups(runs: list[Results]) -> Iterator[tuple[float, str, list[Results]]]:
    limits = sorted({each["year"]["record_days"] for each in runs}, reverse=True)
    for limit, colour in zip(limits, (BLUE, ORANGE), strict=False):
        yield limit, colour, [each for each in runs if each["year"]["record_days"] == limit]


def draw_band(axes: Any, values: Any, colour: str, label: str, **line: Any) -> None:
    """Draw the median and the range of values of shape ``(runs, times)``."""
    times = np.arange(values.shape[1]) + 1
    axes.plot(times, np.median(values, axis=0), color=colour, label=label, **line)
    axes.fill_between(times, values.min(0), values.max(0), color=colour, alpha=0.15, lw=0)


def finish_plot(axes: Any, unit: str) -> None:
    """Name the unit of time, mark only whole ones, and put the legend beside the plot."""
    axes.set_xlabel(unit)
    axes.xaxis.get_major_locator().set_params(integer=True)
    if axes.lines:
        axes.legend(frameon=False, loc="center left", bbox_to_anchor=(1.0, 0.5))
