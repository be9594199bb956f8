"""Does a private job end with a good model if some vehicles are always on, or gone for good?

1,000 pinned vehicles train the driving task at ε = 4 with a new job's defaults, in the simulator
with production's drivers and under its invariants. A car makes two trips a day, 40 minutes in all,
with a round trip of a second. Figures are R² of the last version on the cloud's held-out trips.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from time import process_time
from typing import Any

from hetertrain_bench.harness import Bench, Results, Target
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_cloud.schemas.options.job_options import DEADLINE_DAYS
from hetertrain_lab.driving import CLASS_NAMES
from hetertrain_lab.sim.scenario import Scenario, parse_scenario
from hetertrain_lab.sim.simulator import simulate

TASK = "hetertrain_lab.driving:DrivingTask"
NUM_VEHICLES, EPSILON = 1000, 4
SEEDS = (1, 2, 3)
R2_MIN, CLASS_R2_MIN = 0.9, 0.8
SHIFT = {"minutes_a_day": 480, "trips_a_day": 1, "hours": (6, 15)}
QUIET_SECONDS = 1800.0
"""News still goes out at once. Heartbeats without any would only cost CPU time."""
CLOSING_SECONDS = 60.0
"""After the deadline, for the last batch and the plan's end."""


@dataclass(frozen=True, slots=True)
class Use:
    """How a fleet differs from one whose vehicles all make their two trips."""

    name: str
    busy_class: str = ""
    """Its vehicles are on for eight hours a day."""
    gone_share: float = 0.0
    """Of the planned vehicles never connect."""
    deadline_days: float = DEADLINE_DAYS


USES = (
    Use("even"),
    Use("busy petrol cars", busy_class="petrol_car"),
    Use("busy buses", busy_class="bus"),
    Use("30 % gone, 10 days", gone_share=0.3, deadline_days=10),
    Use("30 % gone", gone_share=0.3),
)
"""The last takes longest, and a quick run leaves it out."""


def run(bench: Bench) -> Results:
    """Run each fleet with each seed; list the runs that miss a limit."""
    uses, seeds = bench.choose(USES, USES[:-1]), bench.choose_seeds(SEEDS)
    runs = bench.run_jobs(run_one, [(use, seed) for seed in seeds for use in uses])
    return {
        "runs": list(runs.values()),
        "failures": [
            {"fleet": use.name, "seed": seed, "reason": reason}
            for (use, seed), row in runs.items()
            for reason in misses(use, row)
        ],
    }


def scenario_of(use: Use, seed: int, count: int = NUM_VEHICLES) -> Scenario:
    """Return a fleet of ``count`` planned vehicles; ``seed`` decides which are gone."""
    gone = random.Random(seed).sample(range(count), round(use.gone_share * count))  # noqa: S311
    classes = (CLASS_NAMES[index % len(CLASS_NAMES)] for index in range(count))
    car = {"count": 1, "latency_seconds": 0.5, "max_epsilon": EPSILON}
    return parse_scenario(
        {
            "name": use.name,
            "seconds": use.deadline_days * DAY_SECONDS + CLOSING_SECONDS,
            "deadline_days": use.deadline_days,
            "privacy": {"epsilon": EPSILON},
            "quiet_seconds": QUIET_SECONDS,
            "vehicles": [car | {"schedule": SHIFT if c == use.busy_class else {}} for c in classes],
            "learning": {"task": TASK, "left_out": [f"vehicle-{index:03d}" for index in gone]},
        }
    )


def run_one(use: Use, seed: int) -> dict[str, Any]:
    """Run one job until it is complete, or its deadline has passed."""
    began = process_time()
    result = simulate(scenario_of(use, seed), seed)
    assert result.privacy is not None, "the job is private"
    metrics = {} if result.last is None else result.last.metrics
    classes = {name: metrics.get(f"r2_{name}", -math.inf) for name in CLASS_NAMES}
    worst = min(classes, key=classes.__getitem__)
    return {
        "fleet": use.name,
        "seed": seed,
        "r2": metrics.get("r2", -math.inf),
        "worst_class": worst,
        "worst_r2": classes[worst],
        "is_complete": bool(result.privacy.outcome),
        "days": result.seconds / DAY_SECONDS,
        "versions": result.versions,
        "epsilon_spent": result.privacy.epsilon,
        "cpu_seconds": process_time() - began,
    }


def misses(use: Use, row: dict[str, Any]) -> list[str]:
    """Say which limits a run misses. The one for each class holds where no vehicle is gone."""
    found = [] if row["is_complete"] else ["the job is not complete at its deadline"]
    if not Target(at_least=R2_MIN).is_met(row["r2"]):
        found.append(f"R² is {row['r2']:.3f}, below {R2_MIN}")
    if not use.gone_share and not Target(at_least=CLASS_R2_MIN).is_met(row["worst_r2"]):
        found.append(f"R² of {row['worst_class']} is {row['worst_r2']:.3f}, below {CLASS_R2_MIN}")
    return found
