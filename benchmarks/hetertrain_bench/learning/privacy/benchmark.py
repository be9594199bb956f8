"""What does privacy cost, and does it hold?

``private_costs`` measures a new job's defaults on real data. Here, 1,000 vehicles train the driving
task with them at several ε, each on its own few windows. Figures are R² of the last version on the
cloud's held-out trips, as means over seeds that no tuning has seen. Training draws seeded Gaussian
noise; the attack and the timing use OpenDP's.
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean
from time import process_time
from typing import Literal

import torch

from hetertrain_bench.harness import Bench, Results, median
from hetertrain_bench.learning.privacy import reconstruction
from hetertrain_bench.learning.privacy.private_costs import measure_costs
from hetertrain_cloud.key_holder.noise import secure_noise, simulated_noise
from hetertrain_cloud.schemas.options.privacy_options import PrivacyOptions
from hetertrain_core.privacy.plan import LEVELS
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.sim.private_fleet import PrivateFleet
from hetertrain_lab.sim.scenario import Learning

TASK = "hetertrain_lab.driving:DrivingTask"
NUM_VEHICLES, SMALL_FLEET = 1000, 100
EPSILONS = (2, 4, 8)
SEEDS = (41, 42, 43)
NOISE_VALUES = 1 << 15

Kind = Literal["independent", "correlated"]
Job = tuple[int, int | None, Kind]
"""Vehicles, ε and the kind of noise."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """Of one job with one seed."""

    r2: float
    worst_class: float
    epsilon: float
    masking_ms: float
    opening_ms: float


def run(bench: Bench) -> Results:
    """Train on real data, and at each ε with both kinds of noise; try to reconstruct rows."""
    seeds = bench.choose_seeds(SEEDS)
    costs = measure_costs(bench.part(0, 0.7), seeds)
    kinds: tuple[Kind, ...] = ("independent", "correlated")
    jobs: list[Job] = [(NUM_VEHICLES, each, kind) for kind in kinds for each in EPSILONS]
    jobs += [(NUM_VEHICLES, None, "independent"), (SMALL_FLEET, 4, "independent")]
    runs = bench.part(0.7, 1).run_cases(run_one, [(job,) for job in jobs], seeds)
    found = {job: [outcome for _, outcome in runs[(job,)]] for job in jobs}
    r2 = {job: fmean(each.r2 for each in outcomes) for job, outcomes in found.items()}
    timed = found[NUM_VEHICLES, 4, "independent"]
    attacks = {
        "plain update": reconstruction.against_plain_updates(),
        "masks alone": reconstruction.against_reports(None, secure_noise),
        "masks and noise, ε = 8": (private := reconstruction.against_reports(8, secure_noise)),
    }
    return {
        **costs,
        **{f"r2_epsilon_{e}": r2[NUM_VEHICLES, e, "independent"] for e in EPSILONS},
        **{f"r2_correlated_epsilon_{e}": r2[NUM_VEHICLES, e, "correlated"] for e in EPSILONS},
        "rows_recovered": private.rows,
        "masking_milliseconds": fmean(each.masking_ms for each in timed),
        "opening_milliseconds": fmean(each.opening_ms for each in timed),
        "noise_microseconds_per_value": _noise_microseconds(),
        "training": [
            {
                "vehicles": job[0],
                "noise": "none" if job[1] is None else job[2],
                "epsilon_spent": job[1] and max(each.epsilon for each in outcomes),
                "r2": r2[job],
                "lowest_seed": min(each.r2 for each in outcomes),
                "median_seed": median(each.r2 for each in outcomes),
                "highest_seed": max(each.r2 for each in outcomes),
                "worst_class": fmean(each.worst_class for each in outcomes),
            }
            for job, outcomes in found.items()
        ],
        "reconstruction": [
            {
                "against": name,
                "rows_recovered": each.rows,
                "of": reconstruction.NUM_VEHICLES,
                "median_error": each.median_error,
            }
            for name, each in attacks.items()
        ],
    }


def run_one(job: Job, seed: int) -> tuple[Job, Outcome]:
    """Train one job to its end."""
    torch.set_num_threads(1)
    vehicles, epsilon, kind = job
    task = FleetTask(TASK, {}, seed, {})
    trainers = [task.trainer(node) for node in Learning(task=TASK).nodes(vehicles, seed)]
    options = PrivacyOptions(epsilon=epsilon, vehicles=vehicles, noise=kind).for_new_job()
    fleet = PrivateFleet(task, trainers, options, simulated_noise(seed), seed)
    *_, last = fleet.run()
    metrics = task.in_cloud(last).metrics
    return job, Outcome(
        r2=metrics["r2"],
        worst_class=min(value for name, value in metrics.items() if name.startswith("r2_")),
        epsilon=fleet.epsilon,
        masking_ms=1e3 * fleet.masking_seconds / fleet.num_reports,
        opening_ms=1e3 * fleet.opening_seconds / fleet.num_reports,
    )


def _noise_microseconds() -> float:
    began = process_time()
    secure_noise(NOISE_VALUES, 4.0 * LEVELS)
    return 1e6 * (process_time() - began) / NOISE_VALUES
