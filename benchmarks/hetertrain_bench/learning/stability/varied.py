"""Do the defaults of a job beat the plain server step, whatever the task and the time of a step?

This part of ``bench stability`` runs each task on each fleet from two sides: with the defaults, and
with a baseline that adds the updates as they are, once a second. Where vehicles take turns, the
baseline has the defaults too, but every turn is short. Pooled training is reported beside them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from math import inf, isfinite, nan
from statistics import geometric_mean
from typing import Any

from hetertrain_bench.baselines.pooled import final_pooled_metrics
from hetertrain_bench.harness import Bench, Results, Target, by_case, median, missed, worst
from hetertrain_bench.learning.stability.fleets import FLEETS
from hetertrain_bench.learning.stability.run import Outcome, run_one
from hetertrain_core.learning.recipe import RECIPE

DEFAULT, BASELINE = "default", "baseline"
SIDES: dict[str, dict[str, Any]] = {
    DEFAULT: {},
    BASELINE: {
        "strategy": "fedavg",
        "pace_seconds": 1,
        "pacing": "adaptive",
        "sync": {"cut_fraction": 0.25},
    },
}
SHORT_TURNS = RECIPE.vary(schedule={"turn_steps_max": 0})
"""In a fleet with a schedule, the baseline has this recipe instead of its entry in ``SIDES``."""
ALL_TASKS = "all"
"""A failure names this task where a fleet's mean misses its target."""

Job = tuple[str, str, str, int]
"""A job names a task, a fleet, a side and a seed."""


def pairs(*, is_quick: bool) -> list[tuple[str, str]]:
    """List the tasks that are run, each with the name of its fleet."""
    if is_quick:
        short = [(task, "short") for task in ("offset", "wide", "climates")]
        return [*short, ("lora", "slow"), ("lora", "turns_quick")]
    return [(task, name) for name, fleet in FLEETS.items() for task in fleet.tasks]


def run_varied(
    bench: Bench, seeds: Sequence[int], fleets: Sequence[str] = tuple(FLEETS)
) -> Results:
    """Run both sides of these fleets' tasks, and return what ``summary`` makes of them."""
    chosen = [pair for pair in pairs(is_quick=bench.is_quick) if pair[1] in fleets]
    # Going seed by seed spreads the costly fleets over the run, which keeps the progress even.
    jobs: list[Job] = [(*pair, side, seed) for seed in seeds for pair in chosen for side in SIDES]
    return summary(bench.run_jobs(run_task, jobs), is_quick=bench.is_quick)


def run_task(task: str, fleet: str, side: str, seed: int) -> Outcome:
    """Simulate one of ``RECIPES`` on one of ``FLEETS`` with one of ``SIDES``, in this process."""
    changes, recipe = SIDES[side], RECIPE
    if side == BASELINE and FLEETS[fleet].schedule is not None:
        changes, recipe = SIDES[DEFAULT], SHORT_TURNS
    scenario = FLEETS[fleet].scenario(task, seed, changes)
    found = run_one(scenario, seed, early_versions=0, recipe=recipe)
    if side == BASELINE or not isfinite(found.steps):
        return found
    vehicles = sum(group.count for group in scenario.vehicles)
    pooled = final_pooled_metrics(scenario.learning, vehicles, seed, round(found.steps))
    return replace(found, pooled=pooled.get("error", nan))


def summary(found: Mapping[Job, Outcome], *, is_quick: bool = False) -> Results:
    """Sum up runs of both sides as the tables ``tasks``, ``fleets`` and ``failures``. A fleet's
    targets are for the mean of all its tasks, so a quick run judges only the tasks.
    """
    runs = by_case(found)
    tasks = [
        _task_row(task, fleet, {side: runs[task, fleet, side] for side in SIDES})
        for task, fleet in dict.fromkeys(case[:2] for case in runs)
    ]
    fleets = [
        _fleet_row(name, rows)
        for name in FLEETS
        if (rows := [row for row in tasks if row["fleet"] == name])
    ]
    failures = list(_failures(tasks, () if is_quick else fleets))
    return {"tasks": tasks, "fleets": fleets, "failures": failures}


def _task_row(task: str, fleet: str, runs: Mapping[str, Sequence[Outcome]]) -> Results:
    error = {side: _median([run.final for run in each]) for side, each in runs.items()}
    megabytes = {side: _median([run.megabytes for run in each]) for side, each in runs.items()}
    steps = {side: _median([run.steps for run in each]) for side, each in runs.items()}
    pooled = _median([run.pooled for run in runs[DEFAULT]])
    return {
        "fleet": fleet,
        "task": task,
        "error": error[DEFAULT],
        "baseline_error": error[BASELINE],
        "error_over_baseline": error[DEFAULT] / error[BASELINE],
        "pooled_error": pooled,
        "error_over_pooled": error[DEFAULT] / pooled,
        "megabytes": megabytes[DEFAULT],
        "bytes_over_baseline": megabytes[DEFAULT] / megabytes[BASELINE],
        "steps_over_baseline": steps[DEFAULT] / steps[BASELINE],
    }


def _fleet_row(fleet: str, tasks: Sequence[Results]) -> Results:
    errors = [row["error_over_baseline"] for row in tasks]
    return {
        "fleet": fleet,
        "tasks": len(tasks),
        "error_over_baseline": _mean(errors),
        "worst_over_baseline": worst(errors, -1.0),
        "error_over_pooled": _mean([row["error_over_pooled"] for row in tasks]),
        "bytes_over_baseline": _mean([row["bytes_over_baseline"] for row in tasks]),
        "steps_over_baseline": _mean([row["steps_over_baseline"] for row in tasks]),
    }


def _median(values: Sequence[float]) -> float:
    """Return NaN unless all values are positive and finite, so that no diverged seed is hidden."""
    return median(values) if all(0 < value < inf for value in values) else nan


def _mean(ratios: Sequence[float]) -> float:
    return geometric_mean(ratios) if all(map(isfinite, ratios)) else nan


def _failures(tasks: Sequence[Results], fleets: Sequence[Results]) -> Iterator[Results]:
    for rows, figure, limit_name in (
        (tasks, "error_over_baseline", "task_error"),
        (fleets, "error_over_baseline", "mean_error"),
        (fleets, "bytes_over_baseline", "mean_bytes"),
    ):
        for row in rows:
            fleet = FLEETS[row["fleet"]]
            if (limit := getattr(fleet.limits, limit_name)) is not None:
                case = asdict(fleet.case(row.get("task", ALL_TASKS))) | {"fleet": row["fleet"]}
                yield from missed(row, {figure: Target(at_most=limit)}, case)
