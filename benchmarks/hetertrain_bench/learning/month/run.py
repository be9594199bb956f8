"""One run of ``bench month``: a fleet, a task and a seed, and the pooled model to compare with."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hetertrain_bench.baselines.pooled import final_pooled_metrics
from hetertrain_bench.harness import Results, worst
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.sim.scenario import Scenario, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory

FLEETS = {"pilot": 10, "city": 300}
_OWN = "hetertrain_bench.learning.month.tasks"
TASKS = {
    "driving": "hetertrain_lab.driving:DrivingTask",
    "digits": "hetertrain_lab.digits:SmallDigitsTask",
    "table": f"{_OWN}:EnergyTask",
    "404kb": f"{_OWN}:WideDrivingTask",
    "404kb_evaluated": f"{_OWN}:WideDrivingTask",
}
DRIFT = 0.5
RAW_VERSIONS_MAX = 300
"""Of the second half's versions, a random sample of this many is evaluated."""
POOLED_STEPS = 10_000


def month_scenario(
    fleet: str, task: str, days: int = MONTH_DAYS, table: Path | None = None
) -> Scenario:
    """Describe a fleet of ``FLEETS`` that learns one of ``TASKS`` with a job's defaults.

    Raises:
        SettingsError: a name is unknown, or the task needs a table.
    """
    if fleet not in FLEETS or task not in TASKS:
        raise SettingsError(f"fleets are {', '.join(FLEETS)}; tasks are {', '.join(TASKS)}")
    learning = {"task": TASKS[task], "averages": True, "arrives": True, "drift": DRIFT}
    if (fleet, task) == ("city", "driving"):
        learning["task"] = f"{_OWN}:CityDrivingTask"
    if task == "table":
        if table is None:
            raise SettingsError("the task 'table' needs a table")
        learning |= {"task_parameters": {"table": str(table)}, "drift": 1.0}
    cars = {
        "count": FLEETS[fleet],
        "step_seconds": (0.05, 0.5),
        "rate_bits_per_second": (1e6, 100e6),
        "schedule": {"never_together": fleet == "pilot"},
    }
    sync = {"evaluate_on_nodes": True} if task == "404kb_evaluated" else {}
    return parse_scenario(
        {"name": fleet, "days": days, "vehicles": [cars], "learning": learning, "sync": sync}
    )


def run_one(
    fleet: str,
    task: str,
    seed: int,
    *,
    days: int = MONTH_DAYS,
    table: Path | None = None,
    changes: Mapping[str, Any] | None = None,
) -> Results:
    """Simulate one fleet; a figure without a finite value is NaN. ``changes`` replaces keys of the
    scenario, for experiments: ``{"strategy": "fedavgm", "learning": {"drift": 0}}``.
    """
    plain = month_scenario(fleet, task, days, table).model_dump(exclude_unset=True)
    for key, value in (changes or {}).items():
        plain[key] = plain.get(key, {}) | value if isinstance(value, dict) else value
    began = time.process_time()
    with memory_directory() as directory:
        world = SimulatedFleet(parse_scenario(plain), seed, directory, is_checked=False)
        late = _sample_late_versions(world)
        result = world.run()
    assert result.headline is not None, "these tasks name their headline"
    metric, sign = result.headline.name, result.headline.score(1.0)
    curve = dict(result.curve())
    by_day = [curve.get(day * DAY_SECONDS, math.nan) for day in range(1, days + 1)]
    raw = [world.lesson.measure(version).get(metric, math.nan) for version in late]
    traffic = [use.bytes_up + use.bytes_down for use in result.vehicles.values()]
    return {
        "fleet": fleet,
        "task": task,
        "seed": seed,
        "days": days,
        "metric": metric,
        "quality": by_day[-1],
        "worst_late": worst(by_day[days // 2 :], sign),
        "worst_late_raw": worst(raw, sign),
        "megabytes_per_node_month": result.monthly_megabytes(sum(traffic)),
        "megabytes_up_per_node_month": result.monthly_megabytes(result.bytes_up),
        "megabytes_busiest_node_month": result.monthly_megabytes(max(traffic) * len(traffic)),
        "written_megabytes_per_node_month": result.monthly_megabytes(
            result.bytes_written or math.nan
        ),
        "versions": result.versions,
        "updates": result.updates,
        "steps": result.steps,
        "frames": result.frames,
        "refused": result.refused,
        "cpu_seconds": round(time.process_time() - began, 1),
        "by_day": by_day,
    }


def _sample_late_versions(world: SimulatedFleet) -> list[Checkpoint]:
    """Return a list that the run fills, by reservoir sampling."""
    sample: list[Checkpoint] = []
    rng, count = random.Random(world.seed), 0  # noqa: S311  # replayed, not secret

    def offer(version: Checkpoint) -> None:
        nonlocal count
        if world.clock.now < world.scenario.seconds / 2:
            return
        count += 1
        if count <= RAW_VERSIONS_MAX:
            sample.append(version)
        elif (place := rng.randrange(count)) < RAW_VERSIONS_MAX:
            sample[place] = version

    world.on_version = offer
    return sample


def pooled_quality(
    task: str, metric: str, seed: int, *, table: Path | None = None, steps: int = POOLED_STEPS
) -> float:
    """Train on all data that a fleet holds at the end; return the last averaged model's metric."""
    # Both fleets divide the same data, but a car of the city may have less than a batch of it.
    learning = month_scenario("pilot", task, table=table).learning
    return final_pooled_metrics(learning, FLEETS["pilot"], seed, steps).get(metric, math.nan)
