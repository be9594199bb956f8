"""The race's figures, tables and plots, from its runs' curves."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from math import inf, isfinite, nan
from typing import Any

import numpy as np

from hetertrain_bench.baselines.turns import METHODS
from hetertrain_bench.harness import Results, Target, median, medians, missed
from hetertrain_bench.learning.race.course import Point
from hetertrain_lab.page import BLUE, GREEN, GREY, ORANGE

OURS, NEVER = "Heter-Train", "never"
SIDES = dict(zip((OURS, *METHODS), (BLUE, ORANGE, GREEN, GREY), strict=True))
FIXED_ERROR, NEAR_POOLED = 0.136, 1.05
"""The race's two goals: a fixed error, and a multiple of the pooled model's."""
COSTS = ("days", "megabytes", "turns", "steps")
SETTLING_DAYS = 3
JUDGED_CARS = 300
TARGETS = {
    "times_sooner": Target(at_least=2),
    "times_fewer_bytes": Target(at_least=1),
    "best_over_pooled": Target(at_most=NEAR_POOLED),
    "late_traffic_share": Target(at_most=0.2),
}

Plot = tuple[str, str, Callable[[Any], None]]
"""A file's name, a description, and what paints the axes."""
Sides = dict[str, list[Results]]


def goals(pooled: float) -> dict[str, float]:
    """Return the errors to reach, by name."""
    return {"fixed_error": FIXED_ERROR, "near_pooled": NEAR_POOLED * pooled}


def figures(curve: Sequence[Point], pooled: float) -> Results:
    """Sum up a run. A goal that it never reached has infinite costs."""
    found: Results = {}
    for name, goal in goals(pooled).items():
        first = next((point for point in curve if point.error <= goal), None)
        found[name] = {cost: inf if first is None else getattr(first, cost) for cost in COSTS}
    best = min(curve, key=lambda point: point.error)
    return found | {
        "best_error": best.error,
        "best_over_pooled": best.error / pooled if pooled else nan,
        "best_at_days": best.days,
        "late_traffic_share": _late_share(curve, best.days + SETTLING_DAYS),
    }


def _late_share(curve: Sequence[Point], start: float) -> float:
    """Return the daily traffic from ``start`` on, over the first day's. Cars park at night, so only
    whole days count, and the share is NaN without one.
    """
    days, times = int(curve[-1].days - start), [point.days for point in curve]
    first, before, after = np.interp((1, start, start + days), times, [p.megabytes for p in curve])
    return float((after - before) / days / first) if days > 0 and first else nan


def summarise(runs: list[Results]) -> Results:
    """Return tables of medians over seeds, and the missed targets. The runs may be read from their
    file, in which a figure that is not finite is null.
    """
    names = ("race", "race_to_fixed_error", "race_to_near_pooled", "race_settings", "failures")
    found: Results = {name: [] for name in names}
    for case, sides in _cases(runs):
        for side, own in sides.items():
            for goal in goals(nan):
                found[f"race_to_{goal}"].append(case | {"side": side} | _arrival(own, goal))
            if side != OURS:
                found["race_settings"].append(case | {"side": side} | own[0]["settings"])
        if OURS in sides:
            keys = ("pooled_error", "best_over_pooled", "best_at_days", "late_traffic_share")
            row = case | medians(sides[OURS], keys) | _lead(sides)
            found["race"].append(row)
            if case["cars"] == JUDGED_CARS:
                found["failures"] += missed(row, TARGETS, _title(case))
    return found


def _cases(runs: list[Results]) -> Iterator[tuple[Results, Sides]]:
    runs = [r | figures([Point(*p) for p in r["curve"]], r["pooled_error"]) for r in runs]
    for cars, optimizer in sorted({(run["cars"], run["optimizer"]) for run in runs}):
        own = [run for run in runs if (run["cars"], run["optimizer"]) == (cars, optimizer)]
        sides = {side: [run for run in own if run["side"] == side] for side in SIDES}
        yield {"cars": cars, "optimizer": optimizer}, {k: each for k, each in sides.items() if each}


def _title(case: Results) -> str:
    return f"{case['cars']:,} cars, {case['optimizer']}"


def _arrival(runs: list[Results], goal: str) -> Results:
    costs = [run[goal] for run in runs]
    count = sum(isfinite(each["days"]) for each in costs)
    shown = {
        key: value if isfinite(value) else None for key, value in medians(costs, COSTS).items()
    }
    return {"reached": f"{count} of {len(runs)}" if count else NEVER} | shown


def _lead(sides: Sides) -> Results:
    """Compare with the first baseline at the fixed error; without two arrivals there is no lead."""
    costs = {side: medians([r["fixed_error"] for r in own], COSTS) for side, own in sides.items()}
    ours = costs.pop(OURS)
    arrived = [side for side in costs if isfinite(costs[side]["days"])]
    best = min(arrived, key=lambda side: costs[side]["days"], default=None)
    ratios = {"times_sooner": "days", "times_fewer_bytes": "megabytes"}
    return {"best_baseline": best} | {
        name: costs[best][cost] / ours[cost] if best and 0 < ours[cost] < inf else nan
        for name, cost in ratios.items()
    }


def plots(runs: list[Results]) -> Iterator[Plot]:
    """Yield a plot for each fleet and optimiser, and for each optimiser one of all its fleets that
    drove for more than a day.
    """
    fleets: dict[str, dict[str, Sides]] = {}
    for case, sides in _cases(runs):
        title = f"{_title(case)}: error of the averaged model, with a line for each seed"
        paint = partial(_draw, title=title, sides=sides)
        yield f"race_{case['cars']}_{case['optimizer']}", title, paint
        if OURS in sides and len(sides) > 1 and sides[OURS][0]["curve"][-1][0] > 1:
            fleets.setdefault(case["optimizer"], {})[f"{case['cars']:,} cars"] = sides
    for optimizer, own in fleets.items():
        text = f"{optimizer}: error and traffic by day, beside the most accurate baseline"
        yield f"road_{optimizer}", text, partial(_draw_fleets, fleets=own)


def _most_accurate_baseline(sides: Sides) -> str:
    errors = {side: median(run["best_error"] for run in own) for side, own in sides.items()}
    return min((side for side in sides if side != OURS), key=errors.__getitem__)


def _draw_fleets(axes: Any, fleets: dict[str, Sides]) -> None:
    """Replace the axes with a column for each fleet: the error above, and a car's traffic below."""
    figure = axes.figure
    axes.remove()
    figure.set_figheight(5)
    grid = figure.subplots(
        2, len(fleets), sharex=True, sharey="row", squeeze=False, height_ratios=(5, 2)
    )
    pooled = [median(run["pooled_error"] for run in sides[OURS]) for sides in fleets.values()]
    for (title, sides), error, (above, below) in zip(fleets.items(), pooled, grid.T, strict=True):
        rival = _most_accurate_baseline(sides)
        for side, name, colour in ((OURS, OURS, BLUE), (rival, f"tuned {rival}", ORANGE)):
            curves = [np.array(run["curve"]).T for run in sides[side]]
            days, lasts = curves[0][0], []
            for panel, column in ((above, 1), (below, 2)):
                values = np.array([np.interp(days, each[0], each[column]) for each in curves])
                panel.plot(days, np.median(values, 0), color=colour)
                panel.fill_between(days, values.min(0), values.max(0), fc=colour, alpha=0.15)
                lasts.append(np.median(values[:, -1]))
            above.lines[-1].set_label(f"{name}: {lasts[0]:.3f}, {lasts[1]:.2f} MB")
        above.axhline(error, color="black", ls="--", lw=1, label=f"pooled data: {error:.3f}")
        above.set(title=title, ylim=(0.9 * min(pooled), 1.7 * max(pooled)), xlim=(0, days[-1]))
        last = f"on day {days[-1]:.0f}"
        above.legend(frameon=False, loc="upper right", title=last, handlelength=1, fontsize=9)
        below.set(xlabel="days")
    grid[0, 0].set_ylabel("error on held-out data")
    grid[1, 0].set(ylabel="MB per car", ylim=(0, None))


def _draw(axes: Any, title: str, sides: Sides) -> None:
    for side, own in sides.items():
        style = {"color": SIDES[side]} | ({"lw": 1.8, "zorder": 3} if side == OURS else {"lw": 1})
        for run in own:
            days, errors, *_ = zip(*run["curve"], strict=True)
            axes.plot(days, errors, label=side if run is own[0] else None, **style)
    runs = [run for own in sides.values() for run in own]
    pooled, bests = median(r["pooled_error"] for r in runs), [r["best_error"] for r in runs]
    axes.axhline(FIXED_ERROR, color="black", ls=":", lw=1, label=f"fixed error {FIXED_ERROR}")
    axes.axhline(pooled, color="black", ls="--", lw=1, label=f"pooled {pooled:.3f}")
    limits = 0.92 * min(pooled, FIXED_ERROR, *bests), 1.5 * max(FIXED_ERROR, *bests)
    axes.set(xlabel="days", ylim=limits)
    axes.set_title(title)
    axes.legend(frameon=False, loc="center left", bbox_to_anchor=(1.0, 0.5))
