"""Does a forecast from six vehicles match the full simulation of a fleet's first month?"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import replace
from math import inf
from pathlib import Path
from time import process_time
from typing import Any

from hetertrain._task import find_task, make_task
from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.learning.trials import tasks
from hetertrain_cloud.forecast.activity import Workload
from hetertrain_cloud.forecast.costs import estimate, rounded
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS
from hetertrain_cloud.schemas.options.job_options import JobOptions
from hetertrain_lab.sim.learning.folders import find_folders
from hetertrain_lab.trial.analysis.forecast import forecast
from hetertrain_lab.trial.checks.probe import probe_task
from hetertrain_lab.trial.data import TrialData, from_folders
from hetertrain_lab.trial.fleet import FleetRun, run_fleet
from hetertrain_lab.trial.settings import TrialSettings
from hetertrain_lab.trial.sizing import plan_size
from hetertrain_lab.trial.timing import plan_timing

SAMPLE, STEPS, STEP_SECONDS = 6, 600, 1.0
WIDE = {"width": 243, "rows": 600, "own_share": 0.5, "rate": 3e-4}
"""A model of 65,000 weights."""
FLEETS: dict[tuple[int, int], tuple[str, dict[str, Any], bool]] = {
    (30, 540): ("Surface", {"rows": 300, "width": 8, "own_share": 0.5}, False),
    (50, 120): ("Clusters", WIDE, True),
    (100, 40): ("Surface", {"rows": 750, "own_share": 0.5, "rate": 1e-3}, True),
}
"""By vehicles and minutes a day: the task, its parameters, and whether its data arrives."""
QUICK = (4, 10)
OTHER = ("Clusters", WIDE, True)
"""The task of any other fleet."""
RESNET_VALUES, SIZES = 11_200_000, (10, 30, 300, 1000, 3000, 10_000, 100_000)


def measure(bench: Bench, seeds: Sequence[int]) -> Results:
    """Return a row for each fleet and seed, and the CPU time of a forecast for 500 vehicles."""
    found = bench.run_cases(compare, bench.choose(list(FLEETS), [QUICK]), seeds)
    return {
        "forecasts": [row for rows in found.values() for row in rows],
        "resnet_forecasts": list(map(resnet_forecast, SIZES)),
        "forecast_500_cpu_seconds": max(
            _run(500, minutes, seeds[0], is_full=False)["cpu_seconds"]
            for minutes in bench.choose((40, 720), (720,))
        ),
    }


def resnet_forecast(vehicles: int) -> Results:
    """Return what ``job create`` forecasts for ResNet-18, with evaluation on the vehicles."""
    options = JobOptions(evaluate_on_nodes=True)
    costs = estimate(Workload(vehicles=vehicles, size=RESNET_VALUES, options=options))
    months = {"first_megabytes": costs.first_megabytes, "later_megabytes": costs.later_megabytes}
    row: Results = {"vehicles": vehicles, "turns_a_day": round(costs.days[0].turns, 2)}
    return row | {key: f"{rounded(s.likely)} ({s.range_text})" for key, s in months.items()}


def compare(vehicles: int, minutes: int, seed: int) -> Results:
    """Forecast a fleet from a sample, and simulate all of it."""
    said, full = (_run(vehicles, minutes, seed, is_full=each) for each in (False, True))
    row: Results = {"vehicles": vehicles, "minutes_a_day": minutes, "seed": seed}
    scale, level = full["scale"], said["level"]
    reached = (at for at, value in scale.curve if scale.lead(value, level) >= 0)
    full["days"] = None if level is None else next(reached, inf) / DAY_SECONDS
    row |= {"level_forecast": level, "best_simulated": scale.best()}
    for name in ("megabytes", "days", "cpu_minutes"):
        span, true = said[name], full[name]
        row |= {f"{name}_forecast": span and span.likely, f"{name}_simulated": true}
        row[f"{name}_ratio"] = span.likely / true if span and true else None
        row[f"{name}_in_range"] = bool(span) and span.low <= true <= span.high
    return row


def _run(vehicles: int, minutes: int, seed: int, *, is_full: bool) -> Results:
    task, parameters, arrives = FLEETS.get((vehicles, minutes), OTHER)
    settings = TrialSettings(
        task=f"{tasks.__name__}:{task}",
        steps=STEPS,
        step_seconds=STEP_SECONDS,
        schedule={"minutes_a_day": minutes},
        parameters=parameters,
        seed=seed,
    )
    if is_full:
        settings = replace(settings, steps=None, days=MONTH_DAYS)
    count = vehicles if is_full else min(SAMPLE, vehicles)
    with tempfile.TemporaryDirectory(prefix="hetertrain-forecast-") as name:
        data, root = TrialData(num_vehicles=count), Path(name) / "cars"
        if arrives:
            writer = make_task(find_task(settings.task), parameters)
            assert isinstance(writer, tasks.Generated)
            writer.write(root, count)
            data = from_folders(find_folders(root, None, seed), Path(name), arrives=True)
        probe = probe_task(settings, data)
        run = run_fleet(probe, plan_timing(settings, count, probe.measure_step))
        return _simulated(run) if is_full else _forecast(run, vehicles)


def _simulated(run: FleetRun) -> Results:
    result = run.result
    return {
        "megabytes": result.monthly_megabytes(result.bytes_up + result.bytes_down),
        "scale": run.scale,
        "cpu_minutes": sum(each.steps * each.step_seconds for each in run.vehicles)
        / (60 * MONTH_DAYS * len(run.vehicles)),
    }


def _forecast(run: FleetRun, vehicles: int) -> Results:
    began = process_time()
    sizing = plan_size([run], vehicles)
    found = forecast(run, vehicles, sizing.simulate(run) if sizing.turn_steps else run)
    return {
        "megabytes": found.costs.first_megabytes,
        "days": found.duration.days,
        "level": found.duration.level,
        "cpu_minutes": found.costs.cpu_minutes,
        "cpu_seconds": process_time() - began,
    }
