"""The task of the simulated year, and the pooled training that its releases are compared with."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from typing import Self

import torch
from pydantic import BaseModel, ConfigDict, Field, PositiveInt, model_validator
from torch import nn

from hetertrain._task import Node
from hetertrain_bench.baselines.pooled import train_pooled
from hetertrain_bench.baselines.tuning import tune
from hetertrain_bench.learning.month.tasks import INPUTS, TARGET_SCALE
from hetertrain_bench.learning.month.year_data import (
    YEAR_DAYS,
    Drive,
    Driving,
    fleet_driving,
    joined,
    kept_by_day,
)
from hetertrain_cloud.forecast.schedule import DAYS_MAX, MONTH_DAYS
from hetertrain_core.evaluation.evaluation import Headline, Result
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_lab.baselines.choice import ValidatedModel
from hetertrain_lab.built_in import BuiltInTask
from hetertrain_lab.driving import Batch, shuffled_batches
from hetertrain_lab.sim.learning.fleet_task import FleetTask
from hetertrain_vehicle.settings import VehicleSettings

DAYS = 13 * MONTH_DAYS
CHECKED_DAYS = {"winter": 180, "summer": DAYS}
"""Winter begins on day 150."""
BATCH_EXAMPLES = 64
BROKEN_DAY = 60
"""From this day on, a broken sensor reports three times the energy."""
POOLED_STEPS, POOLED_BATCH_EXAMPLES = 3000, 512


class Year(BaseModel):
    """A simulated fleet and its data. These are the task's parameters too."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    table: str = ""
    """A table of ``examples/energy``; empty: the data is generated."""
    seed: int = Field(default=1, ge=0)
    cars: int = Field(default=6, ge=1, le=1000)
    days: int = Field(default=DAYS, ge=1, le=DAYS_MAX)
    year_days: int = Field(default=YEAR_DAYS, ge=2, le=DAYS_MAX)
    """A shorter year brings the seasons sooner."""
    record_days: float = Field(default=VehicleSettings.model_fields["record_days"].default, gt=0)
    record_mib: float = Field(default=VehicleSettings.model_fields["record_mib"].default, ge=1)
    hidden_units: tuple[PositiveInt, ...] = (16,)
    """The width of each hidden layer."""
    rate: float = Field(default=0.003, gt=0)
    has_adamw: bool = False
    """The optimiser is AdamW instead of Adam."""
    step_seconds: float = Field(default=0.03, gt=0)
    round_trip_seconds: float = Field(default=0.04, ge=0)
    broken_cars: int = Field(default=0, ge=0)
    """The first cars, whose sensors break on ``BROKEN_DAY``."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.broken_cars > self.cars:
            raise ValueError("broken_cars must not exceed cars")
        return self

    @property
    def driving(self) -> Driving:
        """All trips, as sound sensors record them. A short run has the first days of a year."""
        days = max(self.days, DAYS * self.year_days // YEAR_DAYS)
        return fleet_driving(self.table, self.cars, days, self.year_days, self.seed)

    @property
    def checked_days(self) -> dict[str, int]:
        """The days at whose end the released model is compared with pooled training."""
        return {name: day * self.year_days // YEAR_DAYS for name, day in CHECKED_DAYS.items()}

    def logged(self, drive: Drive) -> Drive:
        """Return a trip as its car's sensors have recorded it."""
        if drive.car >= self.broken_cars or drive.day < BROKEN_DAY:
            return drive
        return Drive(drive.car, drive.day, drive.inputs, 3 * drive.targets, drive.is_held_out)

    def held(self, car: int, day: int, *, is_held_out: bool) -> list[Drive]:
        """Return the training or held-out trips that a car holds on a day's morning."""
        return [each for each in _mornings(self)[car][day] if each.is_held_out == is_held_out]


@lru_cache(maxsize=1)
def _mornings(year: Year) -> list[list[list[Drive]]]:
    logged = ([*map(year.logged, year.driving.drives[car])] for car in range(year.cars))
    return [kept_by_day(own, year.days, year.record_days, year.record_mib) for own in logged]


def error(model: nn.Module, batch: Batch) -> float:
    """Return a model's mean absolute error, in Wh or ml."""
    with torch.no_grad():
        return TARGET_SCALE * nn.functional.l1_loss(model(batch[0]).squeeze(1), batch[1]).item()


class SeasonsTask(BuiltInTask):
    """Estimates a minute's energy. A car has the trips that it holds on the day in its label
    ``day``. The default model is that of ``examples/energy``.
    """

    headline_metric = "mae"
    headline_direction = "min"
    Parameters = Year
    parameters: Year
    batch_examples = BATCH_EXAMPLES

    def model(self, node: Node | None = None) -> nn.Module:
        """Build a network from (minutes, 10) to (minutes, 1)."""
        del node
        widths = (len(INPUTS) + 1, *self.parameters.hidden_units)
        hidden = (layer for pair in pairwise(widths) for layer in (nn.Linear(*pair), nn.SiLU()))
        return nn.Sequential(*hidden, nn.Linear(widths[-1], 1))

    def _held(self, node: Node, *, is_held_out: bool) -> list[Drive]:
        car, day = int(node.labels["index"]), int(node.labels.get("day", 0))
        return self.parameters.held(car, day, is_held_out=is_held_out)

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield batches without end."""
        held = joined(self._held(node, is_held_out=False))
        yield from shuffled_batches(*held, self.batch_examples, node.order_seed)

    def examples(self, node: Node) -> int:
        """Count the training minutes. The simulator wants one, also of a car that waits for any."""
        return max(1, sum(len(each.targets) for each in self._held(node, is_held_out=False)))

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Compute the mean absolute error of the scaled target."""
        return nn.functional.l1_loss(model(batch[0]).squeeze(1), batch[1])

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure the error on a car's held-out trips. The cloud has no data."""
        if node is None or not (drives := self._held(node, is_held_out=True)):
            return {"examples": 0}
        held_out = joined(drives)
        return {"mae": error(model, held_out), "examples": len(held_out[1])}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build Adam or AdamW."""
        kind = torch.optim.AdamW if self.parameters.has_adamw else torch.optim.Adam
        return kind(model.parameters(), self.parameters.rate, fused=True)


class CollectedSeasonsTask(SeasonsTask):
    """One node has all cars' trips before its ``day``, from sound sensors and with none deleted."""

    batch_examples = POOLED_BATCH_EXAMPLES

    def _held(self, node: Node, *, is_held_out: bool) -> list[Drive]:
        drives = self.parameters.driving.recorded(int(node.labels["day"]))
        return [each for each in drives if each.is_held_out == is_held_out]


def pooled_model(year: Year, day: int, steps: int = POOLED_STEPS) -> nn.Module:
    """Train the task's model from scratch on all training trips before a day. The cars' held-out
    trips choose its learning rate and its best model.
    """
    fleet = FleetTask(f"{__name__}:CollectedSeasonsTask", year.model_dump(), year.seed, {})
    node = Node(id="pooled", labels={"day": str(day)}, seed=year.seed)
    judge = fleet.trainer(node)

    def validate(model: Checkpoint) -> list[Result]:
        return [fleet.on_vehicle(model, judge)]

    def train(factor: float) -> ValidatedModel:
        run = train_pooled(fleet, [node], [steps], rate_factor=factor, validate=validate)
        return run.chosen[steps]

    _, best = tune(train, lambda each: each.results, Headline("mae", "min"))
    judge.load(best.model.vector, best.model.integers)
    return judge.model
