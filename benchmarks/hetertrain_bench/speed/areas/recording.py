"""Recording 50 signals at 10 Hz, in virtual time, from the source's reports to the disk.

The baseline gives each report to ``csv`` and ``gzip``, and syncs its file as often as the recorder.
"""

from __future__ import annotations

import csv
import gzip
import os
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from hetertrain._data.live.table import SignalsHeard
from hetertrain_bench.cost.recording import JOB, NAMES, RATE
from hetertrain_bench.harness import Bench
from hetertrain_bench.speed.case import Cost, with_tenfold
from hetertrain_bench.speed.meter import cpu_costs
from hetertrain_core.base.logging import get_logger
from hetertrain_core.protocol.rules.eligibility import Value
from hetertrain_core.protocol.rules.recording import RecordPlan
from hetertrain_vehicle.recording.recorder import FLUSH_SECONDS, Recorder
from hetertrain_vehicle.settings import VehicleSettings

PLAN = RecordPlan(signals=NAMES, rate=RATE)
TRIP_SECONDS, EARLIER_TRIPS = 300, 100

type Reports = Sequence[dict[str, Value | None]]


def reports_of(seconds: int) -> Reports:
    """Return a value of each signal for each row of a trip."""
    steps = np.random.default_rng(0).integers(-3, 4, (RATE * seconds, len(NAMES)))
    rows = ((10_000 + steps.cumsum(axis=0)) / 100).tolist()
    return [dict(zip(NAMES, row, strict=True)) for row in rows]


class Car:
    """A recorder whose clock goes on by one row with each report."""

    def __init__(self, directory: Path) -> None:
        settings = VehicleSettings.model_validate(
            {
                "node": "car",
                "job": JOB,
                "state_directory": directory,
                "signals": f"file:{directory / 'signals.json'}",
                "record_signals": ["*"],
            }
        )
        settings.directory.mkdir(parents=True, exist_ok=True)
        self.recordings = settings.recordings_directory
        self._recorder = Recorder(settings, {JOB: PLAN.instance}, get_logger(), {JOB: PLAN})
        self._now = time.clock_gettime(time.CLOCK_BOOTTIME)

    def drive(self, reports: Reports) -> None:
        """Record one trip."""
        self._recorder.follow({JOB: PLAN})
        for number, values in enumerate(reports):
            self._now += 1 / RATE
            self._recorder.on_signals(SignalsHeard(values, is_whole=True), self._now)
            if not number % RATE:
                self._recorder.tick(self._now, time.time())
        self._recorder.follow({})
        self._recorder.tick(self._now, time.time())


def _trip(bench: Bench, seconds: int, earlier_trips: int) -> tuple[Cost, Cost]:
    car, reports = Car(bench.directory), reports_of(seconds)
    car.drive(reports[:RATE])
    (first,) = (car.recordings / JOB).iterdir()
    for number in range(2, earlier_trips + 1):
        first.copy(first.with_name(f"{number:08}{first.name[8:]}"))
    car = Car(bench.directory)

    def plain() -> None:
        with gzip.open(bench.directory / "plain.csv.gz", "wt", 6, newline="") as file:
            writer = csv.writer(file)
            writer.writerow(["time", *NAMES])
            for number, values in enumerate(reports):
                writer.writerow([number / RATE, *(values[name] for name in NAMES)])
                if not number % (FLUSH_SECONDS * RATE):
                    file.flush()
                    os.fdatasync(file.fileno())

    return cpu_costs(lambda: car.drive(reports), plain)


CASES = (
    *with_tenfold("trip", lambda b, factor: _trip(b, factor * b.choose(TRIP_SECONDS, 10), 1)),
    *with_tenfold(
        "archive",
        lambda b, factor: _trip(b, b.choose(TRIP_SECONDS, 10), factor * b.choose(EARLIER_TRIPS, 2)),
    ),
)
