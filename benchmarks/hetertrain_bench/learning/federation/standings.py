"""Turns the sides' curves into the table, the causes of its gaps, and a plot.

Each cell is a text for people. A row's ``figures`` have the same values as numbers, seed by seed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import nan
from pathlib import Path
from typing import Any

from hetertrain_bench.harness import Results, Target, median, missed, table
from hetertrain_bench.learning.federation.cases import Case
from hetertrain_bench.learning.federation.sides import VARIANTS, at_steps
from hetertrain_core.storage.files import write_whole
from hetertrain_lab.page import GREY, draw, markdown

OVER_POOLED_MAX = 1.05
NOT_MEASURED = "not measured"
SIDES = ("pooled", "baseline", "heter_train")
Measured = Mapping[Case, Sequence[Results]]
"""For each case, what ``measure`` has returned for each seed."""


def summarise(measured: Measured, days: Sequence[int]) -> Results:
    """Return the ``table`` of these days, and what is ``not_measured`` of it. ``failures`` and
    ``causes`` have the cases that miss the target on the last of the days that they have.
    """
    results: Results = {"table": [], "causes": [], "failures": [], "not_measured": []}
    for case, runs in measured.items():
        if not runs:
            results["not_measured"].append(case.columns | {"missing": "its tuning"})
        last = None
        for day in days:
            seeds = [found for run in runs if (found := _figures(run, day))]
            if len(seeds) < len(runs):
                missing = f"day {day}, {len(runs) - len(seeds)} of {len(runs)} seeds"
                results["not_measured"].append(case.columns | {"missing": missing})
            if seeds:
                last = case.columns | {"day": day}, seeds
                results["table"].append(last[0] | _row(runs[0]["method"], seeds))
        if last is not None:
            columns, seeds = last
            ratio = {"over_pooled": median(each["over_pooled"] for each in seeds)}
            failures = list(
                missed(ratio, {"over_pooled": Target(at_most=OVER_POOLED_MAX)}, columns)
            )
            results["failures"] += failures
            results["causes"] += [columns | _causes(seeds) for _ in failures]
    return results


def _figures(run: Results, day: int) -> Results | None:
    """Return one seed's figures at the end of a day, or None without the fleet or pooled training.
    The baseline's figures are None if it has not got that far.
    """
    if len(run["fleet"]) < day or not run["pooled"]:
        return None
    fleet, pooled = run["fleet"][day - 1], run["pooled"][-1]
    server = at_steps(run["server"], fleet["steps"])
    # If the fleet has made more steps, pooled training still had enough to reach its best.
    early = at_steps(run["pooled"], min(fleet["steps"], pooled["steps"]))
    others = {"heter_train": fleet, "baseline": server, "pooled_at_equal_steps": early}
    others |= {name: run[name][day - 1] for name in VARIANTS if len(run.get(name, ())) >= day}
    errors = {name: point["error"] for name, point in others.items() if point is not None}
    ratios = {
        name: error / pooled["error"] if pooled["error"] else nan for name, error in errors.items()
    }
    chosen_at = next(p["steps"] for p in run["pooled"] if p["validation"] == pooled["validation"])
    return {
        "seed": run["seed"],
        "pooled": pooled["error"],
        "baseline": errors.get("baseline"),
        "heter_train": errors["heter_train"],
        "over_pooled": ratios.pop("heter_train"),
        "others_over_pooled": ratios,
        "steps": fleet["steps"],
        "turns": fleet["turns"],
        "baseline_steps": server and server["steps"],
        "pooled_chosen_at_steps": chosen_at,
        "plateau_day": next((p["day"] for p in run["fleet"][:day] if p["has_rested"]), None),
    }


def _row(method: str, seeds: Sequence[Results]) -> Results:
    row: Results = {"seeds": len(seeds), "steps": round(median(each["steps"] for each in seeds))}
    row |= {side: _spread([each[side] for each in seeds], 3) for side in SIDES}
    row["over_pooled"] = _spread([each["over_pooled"] for each in seeds], 2)
    return row | {"method": method, "figures": list(seeds)}


def _causes(seeds: Sequence[Results]) -> Results:
    """Return errors over pooled training's, for the fleet and without one possible cause each."""
    row: Results = {"heter_train": _spread([each["over_pooled"] for each in seeds], 2)}
    for name in ("pooled_at_equal_steps", *VARIANTS):
        row[name] = _spread([each["others_over_pooled"].get(name) for each in seeds], 2)
    return row


def _spread(by_seed: Sequence[float | None], digits: int) -> str:
    """Write the median and the range, and say if not all seeds have a value."""
    if not (values := [each for each in by_seed if each is not None]):
        return NOT_MEASURED
    text = f"{median(values):.{digits}f}"
    if len(values) > 1:
        text += f" ({min(values):.{digits}f} to {max(values):.{digits}f})"
    return text + (f", {len(values)} of {len(by_seed)} seeds" if len(values) < len(by_seed) else "")


def write_files(directory: Path, results: Results, measured: Measured) -> Results:
    """Write the tables as Markdown and draw the plot, if anything was measured; return their paths.

    Raises:
        StoreError: the disk is full or broken.
    """
    if not results["table"]:
        return {}
    names = ("table", "causes", "settings", "not_measured")
    text = "\n".join(markdown(table(name, results[name])) for name in names if results[name])
    report, plot = directory / "federation.md", directory / "federation.png"
    write_whole(report, [text.encode()])
    write_whole(plot, [draw(lambda axes: _paint(axes, measured), (10.0, 4.6), columns=2)])
    return {"report": str(report), "plot": str(plot)}


def _ratio(seeds: Sequence[Results], side: str) -> float:
    """Return a side's median error over pooled training's, or NaN if it has none."""
    return median(s[side] / s["pooled"] for s in seeds if s[side] is not None and s["pooled"])


def _paint(panels: Any, measured: Measured) -> None:
    ours, theirs = panels
    tasks = list(dict.fromkeys(case.task for case in measured))
    for case, runs in measured.items():
        days = range(1, max((len(run["fleet"]) for run in runs), default=0) + 1)
        found = {day: [f for run in runs if (f := _figures(run, day))] for day in days}
        if not (found := {day: seeds for day, seeds in found.items() if seeds}):
            continue
        is_first = case == next(each for each in measured if each.task == case.task)
        style = {"color": f"C{tasks.index(case.task)}", "linestyle": "-" if is_first else "--"}
        for axes, side in ((ours, "heter_train"), (theirs, "baseline")):
            ratios = [_ratio(own, side) for own in found.values()]
            axes.plot(list(found), ratios, marker=".", label=f"{case.task}, {case.cars}", **style)
    for axes, title in ((ours, "Heter-Train"), (theirs, "FedAvg or FedAdam at equal steps")):
        axes.axhspan(1, OVER_POOLED_MAX, color=GREY, alpha=0.15, linewidth=0)
        axes.set(title=title, xlabel="the fleet's day")
        axes.xaxis.get_major_locator().set_params(integer=True)
    low, high = zip(ours.get_ylim(), theirs.get_ylim(), strict=True)
    for axes in panels:
        axes.set_ylim(min(low), min(max(high), 1.6))
    ours.set_ylabel("test error over pooled training's")
    theirs.legend(title="task, cars", loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
