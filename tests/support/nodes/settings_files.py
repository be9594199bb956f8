"""A vehicle's settings, read from a file."""

from pathlib import Path

from hetertrain_core.base import config
from hetertrain_vehicle.settings import VehicleSettings


def vehicle(file: Path | None) -> VehicleSettings:
    return config.load(VehicleSettings, {"node": "car-1"}, file).settings
