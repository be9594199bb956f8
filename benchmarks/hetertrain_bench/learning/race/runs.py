"""The runs of the race. Each is a row with its curve, which is kept as soon as it ends."""

from __future__ import annotations

import math
import time
from functools import lru_cache

import torch

from hetertrain_bench.baselines.turns import BaselineSettings
from hetertrain_bench.fashion import DEBIAN_DIRECTORY
from hetertrain_bench.harness import Bench, Results
from hetertrain_bench.learning.race import tuning
from hetertrain_bench.learning.race.baselines import POOLED_STEPS, points, pooled_error
from hetertrain_bench.learning.race.course import EVALUATION_SECONDS, Course, Point
from hetertrain_bench.learning.race.standings import OURS, figures
from hetertrain_bench.learning.race.task import RATES, small_images
from hetertrain_bench.learning.race.tuned import TUNED
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory

SEEDS = (71, 72, 73)
DAYS = {30: 8.0, 300: 8.0, 3000: 1.0}
ONE_SEED_FROM_CARS = 1000
QUICK_DAYS, QUICK_POOLED_STEPS = {30: 0.5}, 1000

Job = tuple[Course, str, BaselineSettings | None, int]
_pooled_error = lru_cache(pooled_error)


def plan(bench: Bench) -> list[Job]:
    """Return the arguments of each ``measure``, after tuning if the user has asked for it.

    Raises:
        TaskError: Fashion-MNIST is not there.
    """
    small_images(DEBIAN_DIRECTORY)
    days, seeds = bench.choose(DAYS, QUICK_DAYS), bench.choose_seeds(SEEDS)
    cases = [(cars, optimizer) for cars in days for optimizer in bench.choose([*RATES], ["sgd"])]
    tuned = bench.run_jobs(tuning.tune, cases) if bench.is_tuning else TUNED
    steps = bench.choose(POOLED_STEPS, QUICK_POOLED_STEPS)
    return [
        (Course(cars, optimizer, seed, days[cars], directory=DEBIAN_DIRECTORY), side, own, steps)
        for seed in seeds
        for cars, optimizer in cases
        if cars < ONE_SEED_FROM_CARS or seed == seeds[0]
        for side, own in [(OURS, None), *tuned[cars, optimizer].items()]
    ]


def measure(
    course: Course,
    side: str = OURS,
    settings: BaselineSettings | None = None,
    pooled_steps: int = POOLED_STEPS,
) -> Results:
    """Run one side to the course's end. A baseline has its stored settings by default."""
    torch.set_num_threads(1)
    began, pooled = time.process_time(), _pooled_error(course, pooled_steps)
    row = {key: getattr(course, key) for key in ("cars", "optimizer", "seed", "days", "arrives")}
    if side == OURS:
        curve = _simulate(course)
    else:
        settings = settings or TUNED[course.cars, course.optimizer][side]
        row["settings"] = settings._asdict()
        curve = list(points(course, side, settings))
    row |= {"side": side, "pooled_error": pooled} | figures(curve, pooled)
    return row | {"cpu_seconds": round(time.process_time() - began, 1), "curve": curve}


def _simulate(course: Course) -> list[Point]:
    spent: dict[float, list[float]] = {}
    with memory_directory() as directory:
        fleet = SimulatedFleet(course.scenario(), course.seed, directory, is_checked=False)

        def count() -> None:
            usages = [vehicle.usage() for vehicle in fleet.vehicles]
            megabytes = sum(each.bytes_up + each.bytes_down for each in usages) / 1e6
            totals = megabytes, sum(each.updates for each in usages), fleet.num_steps
            spent[fleet.clock.now] = [total / course.cars for total in totals]

        # The result's timeline has only hours, and a large fleet needs just a few of them.
        for seconds in range(0, math.ceil(fleet.scenario.seconds), EVALUATION_SECONDS):
            fleet.clock.at(seconds, count)
        result = fleet.run()
    end = result.timeline[-1]
    totals = (end.bytes_up + end.bytes_down) / 1e6, end.updates, end.steps
    spent[end.seconds] = [total / course.cars for total in totals]
    return [Point(at / DAY_SECONDS, error, *spent[at]) for at, error in result.curve()]
