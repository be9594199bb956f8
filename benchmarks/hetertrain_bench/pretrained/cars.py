"""What every side of the race of ten cars is given: the cars, their trips and their images."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import TypedDict

import numpy as np

from hetertrain._task import Node
from hetertrain_bench.baselines.turns import trips_of
from hetertrain_bench.fashion import NUM_LABELS, read_images
from hetertrain_bench.pretrained.resnet import OWN_SHARE, FashionResNet
from hetertrain_bench.pretrained.workload import VEHICLES, Workload
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, IgnitionSpan, UsageSchedule
from hetertrain_core.learning.algorithm import long_turn_steps
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_lab.digits import Images
from hetertrain_lab.driving import read_share
from hetertrain_lab.sim.scenario import Scenario

NUM_CARS = NUM_LABELS
SCHEDULE = UsageSchedule(unevenness=3)
EVALUATION_SECONDS = 7200.0


class Mark(TypedDict):
    """An evaluated model, and what a mean car had done by then."""

    day: float
    """The time since the first midnight, in days."""
    accuracy: float
    megabytes: float
    """In both directions."""
    cpu_minutes: float
    """The virtual time of its training steps."""
    trips: float
    """Those that it has begun."""


class CarResNet(FashionResNet):
    """Deals the images to ten cars. Each has one class of its own, and some of all the others."""

    def images(self, node: Node) -> Images:
        """Return the node's training images."""
        index, of = read_share(node, NUM_CARS)
        return _share(self.parameters.directory, self.parameters.images, index, of)


@dataclass(frozen=True, slots=True, kw_only=True)
class Race:
    """A workload, whose ``steps`` are those of pooled training, and the end of a run."""

    workload: Workload
    accuracy: float
    """The fixed accuracy, at which a run ends."""
    days: int

    def scenario(self) -> Scenario:
        """Describe the ten cars with a job's defaults."""
        return self.workload.scenario(
            {
                "seconds": self.days * DAY_SECONDS,
                "evaluation_seconds": EVALUATION_SECONDS,
                "vehicles": [VEHICLES | {"count": NUM_CARS, "schedule": SCHEDULE}],
            }
        )

    def trips(self, seed: int) -> list[list[IgnitionSpan]]:
        """Return each car's trips, as the simulator plans them."""
        return trips_of(self.scenario(), seed)

    def turn_steps(self, step_seconds: float) -> int:
        """Return the most steps that a car of this speed makes in one of our long turns."""
        rules, images = RECIPE.schedule, int(self.workload.parameters["images"])
        in_time = math.ceil(rules.turn_seconds_max / step_seconds)
        return min(in_time, long_turn_steps(images, rules.turn_steps, rules.turn_steps_max, rules))


_WHOLE = Workload(
    name="resnet18-turns",
    task=f"{__name__}:CarResNet",
    steps=800,
    final_examples=1000,
    parameters={"images": 1200},
)
_NARROW = {"images": 160, "width": 4, "test_examples": 200}
RACE = Race(workload=_WHOLE, accuracy=0.7, days=3)
QUICK_RACE = Race(workload=replace(_WHOLE, steps=80, parameters=_NARROW), accuracy=0.2, days=1)


@cache
def _share(directory: Path, count: int, index: int, of: int) -> Images:
    images, rows = read_images(directory, "train"), []
    num_own = round(OWN_SHARE * count)
    # Every class sends its other images to the following cars in turn, so all cars get as many.
    offsets = np.r_[np.zeros(num_own, np.int64), 1 + np.arange(count - num_own) % (NUM_CARS - 1)]
    for label in range(NUM_LABELS):
        found = np.flatnonzero(images.labels.numpy() == label)[:count]
        rows.append(found[(label + offsets[: len(found)]) % NUM_CARS % of == index])
    return images.take(np.concatenate(rows))
