"""Finds the mistakes with which a task runs without an error, but learns little or nothing, or
releases something else than it evaluates.

A finding is an error only if no sound task explains the evidence. An inspection never raises: what
it cannot examine, it does not judge. A sound task costs two more evaluations, and the steps of a
short epoch.

It may import what ``dry_run`` may.
"""

from hetertrain_vehicle.dry_run.inspection.attributes import TaskValues
from hetertrain_vehicle.dry_run.inspection.counts import inspect_counts, inspect_counts_without_data
from hetertrain_vehicle.dry_run.inspection.devices import inspect_devices, may_mix_devices
from hetertrain_vehicle.dry_run.inspection.epoch import finish_epoch
from hetertrain_vehicle.dry_run.inspection.evaluation import inspect_evaluation
from hetertrain_vehicle.dry_run.inspection.files import inspect_files
from hetertrain_vehicle.dry_run.inspection.frozen import inspect_frozen
from hetertrain_vehicle.dry_run.inspection.rebuilt import Rebuilt
from hetertrain_vehicle.dry_run.inspection.split import SplitCheck
from hetertrain_vehicle.dry_run.inspection.state import inspect_state, list_state
from hetertrain_vehicle.dry_run.inspection.steps import inspect_optimizer, inspect_steps

__all__ = [
    "Rebuilt",
    "SplitCheck",
    "TaskValues",
    "finish_epoch",
    "inspect_counts",
    "inspect_counts_without_data",
    "inspect_devices",
    "inspect_evaluation",
    "inspect_files",
    "inspect_frozen",
    "inspect_optimizer",
    "inspect_state",
    "inspect_steps",
    "list_state",
    "may_mix_devices",
]
