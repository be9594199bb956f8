"""Runs the three sides on one case's cars with one seed.

All begin with the same model. Each averages its models as a job does, chooses among the averages on
the validation data by a job's rule, and is scored on the test data.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from math import ceil, nan
from typing import NamedTuple

import torch

from hetertrain._task import Node
from hetertrain._task.device import find_device
from hetertrain_bench.baselines.pooled import train_pooled
from hetertrain_bench.baselines.tuning import scaled_rate
from hetertrain_bench.baselines.turns import BaselineSettings, plan_turns, train_in_turns
from hetertrain_bench.harness import Results
from hetertrain_bench.learning.federation.cases import Case
from hetertrain_bench.learning.federation.records import Curve, Records, data_digest, recipe_digest
from hetertrain_bench.learning.federation.tasks import reference_of
from hetertrain_cloud.forecast.schedule import DAY_SECONDS
from hetertrain_core.base.errors import TrainError
from hetertrain_core.learning.recipe import RECIPE
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.baselines.choice import ValidatedModel
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_lab.sim.scenario import Scenario, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory
from hetertrain_vehicle.trainer.process.allocator import keep_freed_memory

CARS = {
    "step_seconds": (0.5, 2),
    "rate_bits_per_second": (2e6, 50e6),
    "latency_seconds": 0.25,
    "schedule": {"unevenness": 3},
}
FIRST_CANDIDATE_STEPS = 100
SERVER_DAYS_MAX = 90
"""The baseline server drives on until it has made the fleet's steps, but not for longer."""
STEPS_TOLERANCE = 0.25
"""A baseline's candidate stands for a number of steps if it is within this share of them."""


class Variant(NamedTuple):
    """How a fleet departs from the table's: by its data, its plateaus, or its learning rate."""

    is_mixed: bool = False
    never_rests: bool = False
    rate_factor: float = 1.0


VARIANTS = {
    "random_deal": Variant(is_mixed=True),
    "no_plateau": Variant(never_rests=True),
    "lower_rate": Variant(rate_factor=0.3),
}
_NO_PLATEAU = {"patience_windows": 1e6}


@dataclass(frozen=True)
class Sides:
    """Each method returns a side's curve, which it takes from the records if they have it."""

    case: Case
    seed: int
    records: Records

    def pooled(self, factor: float) -> Curve:
        """Train on all cars' data, at ``factor`` times the task's learning rate."""
        total = self.case.pooled_steps
        steps = [*self._ladder(total)[:-1], total]

        def make() -> Curve:
            nodes = [self._pool]
            run = train_pooled(self._task, nodes, steps, rate_factor=factor, evaluations=1)
            return self._scored(run.chosen)

        terms = self._terms | {
            "factor": float(factor),
            "steps": total,
            "spacing": self.case.spacing,
        }
        return self.records.curve(self._name("pooled"), terms, total, make)

    def server(self, method: str, settings: BaselineSettings, turn_steps: int, steps: int) -> Curve:
        """Train with the baseline server for so many ``steps`` of all cars. The ``local_rate`` of
        the settings is a factor on the task's learning rate.
        """
        ladder = self._ladder(steps)

        def make() -> Curve:
            scenario, task = self.scenario(SERVER_DAYS_MAX), self._task
            turns = plan_turns(scenario, self.seed, task.count, turn_steps)
            own = settings._replace(local_rate=self._rate(settings.local_rate))
            return self._scored(train_in_turns(task, turns, method, own, ladder).chosen)

        terms = {name: float(value) for name, value in settings._asdict().items()}
        terms |= {"turn_steps": turn_steps, "spacing": self.case.spacing}
        return self.records.curve(self._name(method), self._terms | terms, ladder[-1], make)

    def fleet(self, factor: float, days: int, variant: str = "") -> Curve:
        """Run a job with its defaults in the simulator, or one of ``VARIANTS`` of it.

        Returns:
            A point for the end of each ``day``, with the job's best version. It also has the
            ``turns`` of all cars so far, and whether the job ``has_rested`` on a plateau.
        """
        changes = VARIANTS.get(variant, Variant())
        if changes.never_rests:
            usual = self.fleet(factor, days)
            if not any(point["has_rested"] for point in usual):
                return usual
        terms = self._terms | {"factor": float(factor), "recipe": recipe_digest(RECIPE)}
        make = partial(self._simulate, factor, days, changes)
        return self.records.curve(self._name(variant or "fleet"), terms, days, make)[:days]

    def scenario(self, days: int, rate: float | None = None, *, is_mixed: bool = False) -> Scenario:
        """Describe the cars, and a job that evaluates on the validation data in the cloud."""
        learning = {
            "task": reference_of(self.case.task),
            "task_parameters": self._parameters | {"is_mixed": is_mixed},
            "learning_rate": rate,
            "evaluates_in_cloud": True,
            "device": self._device,
        }
        return parse_scenario(
            {"name": "federation", "installed": True, "days": days, "learning": learning}
            | {"vehicles": [CARS | {"count": self.case.cars}]}
            | {"evaluation_seconds": days * DAY_SECONDS}  # Only the job's own evaluation counts.
        )

    def _simulate(self, factor: float, days: int, variant: Variant) -> Curve:
        rate = self._rate(factor * variant.rate_factor)
        scenario = self.scenario(days, rate, is_mixed=variant.is_mixed)
        recipe = RECIPE.vary(stopping=_NO_PLATEAU) if variant.never_rests else RECIPE
        curve, errors = list[Results](), {0: self._errors(self._task.initial)}
        with memory_directory() as directory:
            fleet = SimulatedFleet(scenario, self.seed, directory, is_checked=False, recipe=recipe)
            rested = list[bool]()

            def watch(_version: Checkpoint) -> None:
                rested.append(fleet.cloud.driver.turns.is_settled)

            def note() -> None:
                files = fleet.cloud.driver.versions.files
                if (best := files.best or 0) not in errors:
                    errors[best] = self._errors(files.read(best) or fleet.initial)
                point = {"day": len(curve) + 1, "steps": fleet.num_steps, "has_rested": any(rested)}
                point["turns"] = sum(vehicle.usage().updates for vehicle in fleet.vehicles)
                curve.append(point | errors[best])

            fleet.on_version = watch
            for day in range(1, days + 1):
                fleet.clock.at(day * DAY_SECONDS - 1, note)
            with suppress(TrainError):  # As on the other sides, the best model so far then stands.
                fleet.run()
            while len(curve) < days:
                note()
        return curve

    def _scored(self, chosen: Mapping[int, ValidatedModel]) -> Curve:
        models = {each.model.version: each.model for each in chosen.values()}
        errors = {version: self._errors(model) for version, model in models.items()}
        return [{"steps": steps} | errors[each.model.version] for steps, each in chosen.items()]

    def _errors(self, model: Checkpoint) -> Results:
        tasks = {"validation": self._task, "error": self._test}
        return {key: task.in_cloud(model).metrics.get("error", nan) for key, task in tasks.items()}

    def _ladder(self, steps: int) -> list[int]:
        """Return the candidates' steps up to the first that reaches ``steps``."""
        ladder = [FIRST_CANDIDATE_STEPS]
        while ladder[-1] < steps:
            ladder.append(ceil(ladder[-1] * self.case.spacing))
        return ladder

    def _rate(self, factor: float) -> float:
        double = scaled_rate(self._task, self._pool, 2.0)
        assert double is not None, "only a factor of 1 has no rate"
        return factor * double / 2

    def _name(self, side: str) -> str:
        return f"{self.case.task}-{self.case.cars}-{self.seed}-{side}"

    @property
    def _pool(self) -> Node:
        return Node(id="pooled", labels={"index": "0", "of": "1"}, seed=self.seed)

    @property
    def _parameters(self) -> Results:
        case = self.case
        return {"name": case.task, "path": case.path, "cars": case.cars, "seed": self.seed}

    @property
    def _terms(self) -> Results:
        # A GPU rounds differently, so its runs are kept apart from the CPU's.
        on_gpu = {} if self._device == "cpu" else {"device": self._device}
        return {"data": data_digest(self.case.path)} | on_gpu

    @cached_property
    def _device(self) -> str:
        return find_device(self.case.device)

    @cached_property
    def _task(self) -> FleetTask:
        torch.set_num_threads(1)
        task = FleetTask(
            reference_of(self.case.task), self._parameters, self.seed, {}, device=self._device
        )
        keep_freed_memory(task.layout.size)
        return task

    @cached_property
    def _test(self) -> FleetTask:
        parameters = self._parameters | {"part": "test"}
        return FleetTask(
            reference_of(self.case.task), parameters, self.seed, {}, device=self._device
        )


def at_steps(curve: Curve, steps: int) -> Results | None:
    """Return a baseline's point that is nearest to so many steps, or None if none is near."""
    nearest = min(curve, key=lambda point: abs(point["steps"] - steps), default=None)
    is_near = nearest is not None and abs(nearest["steps"] - steps) <= STEPS_TOLERANCE * steps
    return nearest if is_near else None
