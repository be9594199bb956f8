"""A vehicle's recorder in virtual time, with real files."""

from __future__ import annotations

import csv
import gzip

from hetertrain._data.live.table import SignalsHeard
from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.rules.recording import RecordPlan
from hetertrain_vehicle.recording.recorder import Recorder
from hetertrain_vehicle.settings import VehicleSettings

PLAN = RecordPlan(signals=("Speed", "Rpm"), rate=10, gap_seconds=5, min_seconds=30, min_trips=1)
GRANTED = {"job": 0, "other": 0}
WALL = 1_800_000_000.0


def settings_in(directory, **more):
    usual = {"signals": "file:signals.json", "record_signals": ("*",), "record_days": 10_000}
    return VehicleSettings(node="car", state_directory=directory, **usual | more)


class Car:
    """One life of a recorder. Dropping it without ``park`` is a power cut."""

    def __init__(self, directory, plans=None, granted=None, private=(), **more):
        plans = {"job": PLAN} if plans is None else plans
        granted = granted or GRANTED | {job: plan.instance for job, plan in plans.items()}
        self.settings = settings_in(directory, **more)
        self.settings.directory.mkdir(exist_ok=True)
        self.recorder, self.steps = Recorder(self.settings, granted, silent_logger(), plans), 0
        self.recorder._upkeep_at = 0.0
        self.recorder.follow(plans, private)

    def drive(self, seconds, values=lambda t: {"Speed": t, "Rpm": 800.0}, units=None):
        for _ in range(round(seconds * 10)):
            now = self.steps / 10
            if said := values(now):
                self.recorder.on_signals(SignalsHeard(said, False, units=units or {}), now)
            if not self.steps % 10:
                self.recorder.tick(now, WALL + now)
            self.steps += 1
        return self

    def park(self, seconds=7):
        return self.drive(seconds, lambda _: None)

    def files(self, job="job"):
        return sorted((self.settings.recordings_directory / job).glob("*.csv.gz"))

    def status(self, plan=PLAN):
        return self.recorder.status("job", plan)


def rows(path):
    with gzip.open(path, "rt") as file:
        return list(csv.reader(file))
