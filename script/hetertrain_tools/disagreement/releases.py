"""Takes releases without true values through the fleets of ``bench month --releases``.

Each row of the table is a pair of real models: its kind, both models' mean IoU, and their
disagreement on each frame of some drives. A car stays on one drive's scenes for good, so the
differences between drives never average out. Two cars of each fleet have a broken camera, which
always speaks for the wrong decision.
"""

from __future__ import annotations

import argparse
import csv
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import numpy as np

from hetertrain_bench.harness import Results
from hetertrain_bench.learning.verdicts import fleet
from hetertrain_bench.learning.verdicts.car import NEW, OLD, Car, Course
from hetertrain_bench.learning.verdicts.cases import Agent, Case
from hetertrain_bench.learning.verdicts.metrics import Metric
from hetertrain_bench.learning.verdicts.sources import Values

RELEASES = {12: 20, 30: 40, 300: 4}
"""For each pair, by the size of the fleet. Half of them have stages."""
STAGES = (1.0,), (0.05, 0.25, 1.0)
POOL_CARS, BROKEN_CARS, MINUTES_MAX = 45, 2, 120
SCENE_SECONDS, CAR_SIGMA = (5, 60), 0.1
"""How long a frame's disagreement lasts, and how much its level varies between cars."""
SOUND_RATIO, LEAP_RATIO = 0.95, 1.2
"""A sound model has this multiple of the old one's mean IoU, and a far better one the second."""


def main() -> None:
    """Print the outcomes by the kind of the new model and the size of the fleet."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--table", type=Path, default=Path(__file__).with_name("camvid.csv"))
    parser.add_argument("--watch", default="disagreement <= 0.4 for 10m")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    rng, case = np.random.default_rng(arguments.seed), Case("", 1, metric=Metric(arguments.watch))
    outcomes: defaultdict[tuple[str, int], list[Results]] = defaultdict(list)
    for row in csv.DictReader(arguments.table.read_text().splitlines()):
        ratio = float(row["new_miou"]) / float(row["old_miou"])
        is_sound = ratio >= SOUND_RATIO
        kind = row["kind"] + ", worse" * (not is_sound) + ", far better" * (ratio > LEAP_RATIO)
        drives = [np.array(row[key].split(), float) for key in row if key.startswith("drive")]
        cars = [_course(rng, drives[car % len(drives)], case) for car in range(POOL_CARS)]
        pool = fleet.Pool(cars, [_course(rng, np.array([2.0 * is_sound]), case)])
        for size, num in RELEASES.items():
            own = [replace(case, shares=each, harm=(BROKEN_CARS / size, 1)) for each in STAGES]
            outcomes[kind, size] += [
                fleet.release(rng, pool, own[index % 2], size) for index in range(num)
            ]
    figures = "rolled_back", "undecided", "cars_without", "cars_exposed", "days"
    print("model", "cars", "releases", *figures, sep="\t")
    for (kind, size), found in sorted(outcomes.items()):
        means = (f"{fmean(each[name] for each in found):.3f}" for name in figures)
        print(kind, size, len(found), *means, sep="\t")


def _course(rng: np.random.Generator, frames: Values, case: Case) -> Course:
    """Let a car try the new release, with a report for each second."""
    car, num_scenes = Car(case, Agent.PAIRED), 60 * MINUTES_MAX // SCENE_SECONDS[0]
    car.install(OLD)
    car.install(NEW)
    scenes = np.minimum(rng.choice(frames, num_scenes) * rng.lognormal(0, CAR_SIGMA), 1)
    seconds = np.repeat(scenes, rng.integers(*SCENE_SECONDS, num_scenes))[: 60 * MINUTES_MAX]
    records = [car.heartbeat()[NEW]]
    for minute in seconds.reshape(-1, 60):
        car.drive({}, minute.tolist())
        records.append(car.heartbeat()[NEW])
        if not car.is_comparing:
            break
    return Course(records, 0.0, iter(()), [])


if __name__ == "__main__":
    main()
