"""One simulated year of a job with its defaults.

Cars record and delete trips, and each night a timer releases the best version if it beats the
released one.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import numpy as np
from torch import nn

from hetertrain._task import build_model, make_task, write_tensors
from hetertrain_bench.harness import Results
from hetertrain_bench.learning.month.year_data import TRIP_MINUTES
from hetertrain_bench.learning.month.year_task import (
    POOLED_STEPS,
    SeasonsTask,
    Year,
    error,
    pooled_model,
)
from hetertrain_cloud.forecast.schedule import DAY_SECONDS, MONTH_DAYS, IgnitionSpan
from hetertrain_cloud.store.records.comparison_record import COMPARISON_NOTE, STALE_SECONDS
from hetertrain_cloud.store.supervisor_files import ReleasedVersions
from hetertrain_core.protocol.rules.recording import AWAITED
from hetertrain_lab.sim.ignition import ScheduledVehicle
from hetertrain_lab.sim.processes import VehicleProcess
from hetertrain_lab.sim.scenario import NodePlan, Scenario, parse_scenario
from hetertrain_lab.sim.simulator import SimulatedFleet, memory_directory

MARGIN = 0.03
"""The timer's ``--if-better``."""


def year_scenario(year: Year) -> Scenario:
    """Describe cars that drive once a day, in a job that evaluates on their held-out data."""
    cars = {
        "count": year.cars,
        "step_seconds": (year.step_seconds,) * 2,
        "latency_seconds": year.round_trip_seconds / 2,
        "schedule": {"minutes_a_day": TRIP_MINUTES, "trips_a_day": 1},
    }
    task = f"{SeasonsTask.__module__}:{SeasonsTask.__name__}"
    return parse_scenario(
        {
            "name": "year",
            "days": year.days,
            "evaluation_seconds": year.days * DAY_SECONDS,
            "sync": {"evaluate_on_nodes": True},
            "vehicles": [cars],
            "learning": {"task": task, "task_parameters": year.model_dump()},
        }
    )


@dataclass(frozen=True, slots=True)
class Release:
    """A version that the timer has released."""

    day: int
    version: int
    model: nn.Module


class RecordingCar(ScheduledVehicle):
    """A car that holds what its owner's limits allow, and installs the newest release."""

    fleet: YearFleet
    installed: Release | None = None
    release_bytes = 0

    def data_stamp(self) -> str:
        """Name the trips that it holds."""
        held = self.fleet.year.held(self._index, self.num_trips - 1, is_held_out=False)
        return f"{len(held)} {held[0].day} {held[-1].day}" if held else ""

    def build(self) -> None:
        """Start a trip."""
        fleet = self.fleet
        fleet.lesson.relabel(self._index, {"day": str(self.num_trips - 1)})
        super().build()
        if not self.data_stamp():
            self.driver.permit(AWAITED, fleet.clock.now)
        if fleet.releases and self.installed is not fleet.releases[-1]:
            self.installed = fleet.releases[-1]
            self.release_bytes += fleet.initial.vector.nbytes

    @property
    def traffic_bytes(self) -> int:
        """All that it has sent and received so far, each release counted as a whole model."""
        usage = self.usage()
        return usage.bytes_up + usage.bytes_down + self.release_bytes


@dataclass(slots=True)
class Diary:
    """How things stood at the end of each day."""

    all_seasons: list[float] = field(default_factory=list)
    """The released model's error on the test data so far; NaN: nothing is released."""
    season: list[float] = field(default_factory=list)
    """The same on the test data of the present season."""
    best: list[float] = field(default_factory=list)
    """As ``all_seasons``, of the job's best version."""
    traffic_bytes: list[list[int]] = field(default_factory=list)
    """Of each car, since the start."""
    job_megabytes: list[float] = field(default_factory=list)
    """The size of the job's folder in the cloud, at the end of each month only."""
    resting_days: list[int] = field(default_factory=list)


class YearFleet(SimulatedFleet):
    """The simulator's fleet, with the publisher's timer."""

    def __init__(self, year: Year, directory: Path) -> None:
        self.year, self.diary = year, Diary()
        self.releases: list[Release] = []
        self.cars: list[RecordingCar] = []
        super().__init__(year_scenario(year), year.seed, directory, is_checked=False)
        self.write_meter = None
        for day in range(1, year.days + 1):
            self.clock.at(day * DAY_SECONDS - 1, partial(self._end_day, day))

    def _make_vehicle(
        self, plan: NodePlan, index: int, trips: list[IgnitionSpan] | None
    ) -> VehicleProcess:
        self.cars.append(RecordingCar(self, plan, index, trips or ()))
        return self.cars[-1]

    def _end_day(self, day: int) -> None:
        self._release_if_better(day)
        diary, driving, driver = self.diary, self.year.driving, self.cloud.driver
        model = self.releases[-1].model if self.releases else None
        diary.all_seasons.append(error(model, driving.test(day)) if model else math.nan)
        diary.season.append(error(model, driving.test_of_season(day)) if model else math.nan)
        best = driver.versions.files.best
        diary.best.append(error(self._model(best), driving.test(day)) if best else math.nan)
        diary.traffic_bytes.append([car.traffic_bytes for car in self.cars])
        if not day % MONTH_DAYS:
            files = (each for each in self.cloud.directory.rglob("*") if each.is_file())
            diary.job_megabytes.append(sum(each.stat().st_size for each in files) / 1e6)
        if driver.turns.plateau_seconds(self.clock.now):
            diary.resting_days.append(day)

    def _release_if_better(self, day: int) -> None:
        """Decide as ``release create --if-better`` does, and tell the aggregator of a release."""
        driver = self.cloud.driver
        assert driver.evaluation is not None, "the job evaluates on its nodes"
        best = driver.versions.files.best
        if not best or (self.releases and not self._beats_release(best)):
            return
        self.releases.append(Release(day, best, self._model(best)))
        released = ReleasedVersions(in_use=(best,), kept=(best,))
        self.cloud.act(partial(driver.evaluation.take_released, released))

    def _model(self, version: int) -> nn.Module:
        """Return a version's evaluated model."""
        checkpoint = self.cloud.driver.versions.files.read(version)
        assert checkpoint is not None, "nothing damages the file"
        model = build_model(make_task(SeasonsTask, self.year.model_dump()), None, self.seed)
        write_tensors(model, self.layout.unflatten(checkpoint.vector, checkpoint.integers))
        return model

    def _beats_release(self, best: int) -> bool:
        """Read the comparison that the aggregator has stored, as the control plane does."""
        comparison = COMPARISON_NOTE.read(self.cloud.driver.versions.history)
        if comparison is None or comparison.best != best:
            return False
        released = comparison.of(self.releases[-1].version)
        is_fresh = self.wall_milliseconds() / 1000 - comparison.at <= STALE_SECONDS
        return bool(is_fresh and released and released.gain and released.gain.reaches(MARGIN))


def run_year(year: Year, pooled_steps: int = POOLED_STEPS) -> Results:
    """Simulate a year, and train the pooled models of its checked days.

    Returns:
        The figures of each day and month. Errors are mean absolute errors, and NaN while nothing
        is released.

    Raises:
        TableError: the year's table cannot be used.
    """
    began, driving = time.process_time(), year.driving
    with memory_directory() as directory:
        fleet = YearFleet(year, directory)
        result = fleet.run()
    diary, pooled = fleet.diary, {}
    for name, day in year.checked_days.items():
        model = pooled_model(year, day, pooled_steps)
        pooled[name] = {
            "day": day,
            "all_seasons": error(model, driving.test(day)),
            "season": error(model, driving.test_of_season(day)),
        }
    ends = [[0] * year.cars, *diary.traffic_bytes[MONTH_DAYS - 1 :: MONTH_DAYS]]
    return {
        "year": year.model_dump(exclude={"table"}),
        "versions": result.versions,
        "release_days": [release.day for release in fleet.releases],
        "resting_days": diary.resting_days,
        "all_seasons": diary.all_seasons,
        "season": diary.season,
        "best": diary.best,
        "pooled": pooled,
        "megabytes_by_month_and_car": (np.diff(ends, axis=0) / 1e6).tolist(),
        "job_megabytes_by_month": diary.job_megabytes,
        "cpu_seconds": round(time.process_time() - began, 1),
    }
