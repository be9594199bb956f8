"""Orders for a vehicle, and the job that it takes."""

from __future__ import annotations

from pathlib import Path

from hetertrain_core.base.logging import silent_logger
from hetertrain_core.protocol.messages import Assignment, WantedJob
from hetertrain_vehicle.releases.assignment import JobChoice
from hetertrain_vehicle.settings import VehicleSettings

TASK = "hetertrain_lab.driving:DrivingTask"


def choice(directory: Path, **settings: object) -> JobChoice:
    made = VehicleSettings(node="car-1", state_directory=directory, **settings)
    return JobChoice(made, silent_logger())


def order(number: int, *jobs: str, package: str = "", task: str = TASK) -> Assignment:
    wanted = tuple(WantedJob(job=job, task=task, package=package) for job in jobs)
    return Assignment(node="car-1", number=number, jobs=wanted)


def taken(made: JobChoice) -> str | None:
    return None if made.job is None else made.job.job
