"""Does a multi-machine node have exact gradients, a fast plan, little memory and a quick return?

The ranks are real processes on this machine. Their layers compute, and their tensors travel over
TCP; ``padding`` makes both slower. Links have no delay, and step times omit the optimiser.

It may import what ``hetertrain_bench`` may.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import Any

from hetertrain.site.alternatives import DATA_PARALLEL, ONE_DEVICE
from hetertrain_bench.harness import Bench, Results, Target, worst
from hetertrain_bench.multi_machine import models
from hetertrain_bench.multi_machine.padding import calibrate
from hetertrain_bench.ranks import isolation_problem, run_isolated, run_ranks
from hetertrain_core.base.errors import SettingsError, SiteError

MODELS = ("resnet18", "transformer")
MEGABITS, PINNED_MEGABITS = ("1000", "100"), "50"
SEEDS = (11,)
"""The road forecast runs with these. The other parts measure time, and run once."""
MICRO_BATCHES = 8
JOB = "site"
LIMIT_MIB = 320
PLANNED, EQUAL_LAYERS, EQUAL_WORK = "planned pipeline", "equal layers", "equal work"
ONE_THREAD = {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
"""As in the calibration."""
UNFRAGMENTED = ONE_THREAD | {"MALLOC_MMAP_THRESHOLD_": "65536"}
"""glibc returns each freed tensor to the kernel, so a rank takes little more than it needs."""
COLUMNS = ("model", "mbit_per_second", "way", "split", "seconds", "predicted_seconds")

Row = dict[str, Any]


def run(bench: Bench) -> Results:
    """Measure everything. ``failures`` lists the missed targets, and ``pipeline_loses`` the cases
    in which another way was measured to be faster.

    Raises:
        SettingsError: there can be no network namespace, or ``--table`` is no folder.
    """
    from hetertrain_bench.learning import roads

    if problem := isolation_problem():
        raise SettingsError(problem)
    names = bench.choose(MODELS, MODELS[1:])
    total = 2 * len(names) + 2
    # First, so that a wrong folder is refused at once.
    forecasts, seeds = [], bench.choose_seeds(SEEDS)
    for index, seed in enumerate(seeds):
        tell = bench.part(index / len(seeds) / total, (index + 1) / len(seeds) / total).on_progress
        row = roads.measure(bench.table, is_quick=bench.is_quick, seed=seed, on_progress=tell)
        forecasts.append({"seed": seed} | row if bench.seeds else row)
    steps: list[Row] = []
    pinned: list[Row] = []
    for index, model in enumerate(names):
        parts = getattr(models, model)()
        size = len(parts[3][1])
        calibration = json.dumps(calibrate(parts, [size // MICRO_BATCHES, size]))
        steps += _steps(model, calibration, 3, *bench.choose(MEGABITS, MEGABITS[:1]))
        bench.on_progress((2 * index + 2) / total)
        pinned += _steps(model, calibration, 2, PINNED_MEGABITS)
        bench.on_progress((2 * index + 3) / total)
    job = _job(bench.new_directory())
    bench.on_progress(1.0)
    return summary(steps, pinned, job, *forecasts, is_quick=bench.is_quick)


def _steps(model: str, calibration: str, ranks: int, *megabits: str) -> list[Row]:
    arguments = ["-m", f"{__name__}.steps", model, calibration, *megabits]
    rows = json.loads(run_ranks(arguments, ranks=ranks, environment=ONE_THREAD))
    return [dict.fromkeys(COLUMNS) | row for row in rows]


def _job(directory: Path) -> Row:
    alone = run_ranks(["-m", f"{__name__}.depot"], ranks=1, environment=UNFRAGMENTED)
    found = {"limit_mib": LIMIT_MIB, "exceeds_one_rank": json.loads(alone)["is_exceeded"]}
    command = [sys.executable, "-m", f"{__name__}.job", str(directory)]
    try:
        return found | dict(json.loads(run_isolated(command, environment=UNFRAGMENTED)))
    except SiteError as error:
        return found | {"error": str(error).splitlines()[-1]}


def summary(
    steps: list[Row], pinned: list[Row], job: Row, forecast: Row, *more: Row, is_quick: bool = False
) -> Results:
    """Hold the measured rows against the targets. Of several seeds' forecasts, the worst counts. A
    quick forecast trains too little to be judged.
    """
    forecasts = [forecast, *more]
    targets = [*_targets(steps, pinned, job), *(() if is_quick else _road_targets(forecasts))]
    losses = [
        {"case": case, "to": way, "times_as_slow": ways[PLANNED]["seconds"] / ways[way]["seconds"]}
        for case, ways in _cases(steps)
        for way in (ONE_DEVICE, DATA_PARALLEL, EQUAL_LAYERS, EQUAL_WORK)
        if ways[way]["seconds"] < ways[PLANNED]["seconds"]
    ]
    return {
        "three_ranks": steps,
        "pipeline_loses": losses,
        "pinned_first_stage": pinned,
        "job": [job],
        "roads": forecasts,
        "targets": targets,
        "failures": [target for target in targets if not target["is_met"]],
    }


def _cases(rows: list[Row]) -> Iterator[tuple[str, dict[str, Row]]]:
    for (model, rate), group in groupby(rows, lambda row: (row["model"], row["mbit_per_second"])):
        yield f"{model}, {rate:g} Mbit/s", {row["way"]: row for row in group}


def _targets(steps: list[Row], pinned: list[Row], job: Row) -> Iterator[Row]:
    errors = [row["gradient_error"] for row in steps + pinned if "gradient_error" in row]
    yield _target("gradients' relative error", worst(errors, -1), at_most=1e-5)
    for case, ways in _cases(steps):
        seconds = ways[PLANNED]["seconds"]
        equal = min(ways[EQUAL_LAYERS]["seconds"], ways[EQUAL_WORK]["seconds"])
        yield _target(
            f"speed-up over the better equal split: {case}", equal / seconds, at_least=1.4
        )
        error = abs(ways[PLANNED]["predicted_seconds"] / seconds - 1)
        yield _target(f"prediction's relative error: {case}", error, at_most=0.1)
    for case, ways in _cases(pinned):
        speed_up = ways[ONE_DEVICE]["seconds"] / ways[PLANNED]["seconds"]
        yield _target(f"speed-up of a pinned first stage: {case}", speed_up, at_least=4)
    is_valid = job["exceeds_one_rank"] and "error" not in job
    fall = 1 - job["last_loss"] / job["first_loss"] if is_valid else math.nan
    yield _target("fall of the loss, in a job that exceeds a rank's memory", fall, at_least=0.01)
    back = job.get("back_seconds", math.nan)
    yield _target("seconds until a killed rank is back", back, at_most=60)


def _road_targets(forecasts: list[Row]) -> Iterator[Row]:
    above, below = ([row[key] for row in forecasts] for key in ("over_pooled", "below_last_value"))
    yield _target("roads: error above pooled", worst(above, -1), at_most=0.03)
    yield _target("roads: error below the last value", worst(below, 1), at_least=0.1)


def _target(name: str, value: float, **bounds: float) -> Row:
    target = Target(**bounds)
    bound = f"{'≥' if 'at_least' in bounds else '≤'} {target.limit:g}"
    return {"target": name, "value": value, "bound": bound, "is_met": target.is_met(value)}
