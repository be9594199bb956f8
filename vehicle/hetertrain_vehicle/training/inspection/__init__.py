"""Finds the mistakes with which a task runs without an error, and learns little or nothing.

The rehearsal reports them as warnings. An inspection never raises: what it cannot examine, it does
not judge. A sound task costs two more evaluations and two more steps.
"""

from hetertrain_vehicle.training.inspection.evaluation import inspect_evaluation
from hetertrain_vehicle.training.inspection.frozen import inspect_frozen
from hetertrain_vehicle.training.inspection.release import inspect_release
from hetertrain_vehicle.training.inspection.state import inspect_state, list_state
from hetertrain_vehicle.training.inspection.steps import inspect_optimizer, inspect_steps

__all__ = [
    "inspect_evaluation",
    "inspect_frozen",
    "inspect_optimizer",
    "inspect_release",
    "inspect_state",
    "inspect_steps",
    "list_state",
]
