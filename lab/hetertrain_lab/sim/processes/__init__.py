"""The processes of a simulated fleet: production's drivers, on virtual links and disks.

It may import what ``sim`` may.
"""

from hetertrain_lab.sim.processes.base import (
    CLOUD_SHAPE,
    JOB,
    Process,
    between,
    mark_power_cut,
    new_uplink,
    up_seconds,
)
from hetertrain_lab.sim.processes.cloud import CloudProcess
from hetertrain_lab.sim.processes.gateway import GatewayProcess
from hetertrain_lab.sim.processes.vehicle import Vehicle, VehicleProcess, VehicleUsage

__all__ = [
    "CLOUD_SHAPE",
    "JOB",
    "CloudProcess",
    "GatewayProcess",
    "Process",
    "Vehicle",
    "VehicleProcess",
    "VehicleUsage",
    "between",
    "mark_power_cut",
    "new_uplink",
    "up_seconds",
]
