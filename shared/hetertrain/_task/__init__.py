"""The user's task, and what the fleet does with it.

A task is named in settings as ``module:Class`` or by its file, and built without arguments, in the
trainer process of a vehicle and in the evaluator of the cloud. Nothing here imports torch, so that
an agent that only relays vectors stays small.

It may import ``_arrays`` and the layers below.
"""

from hetertrain._task.evaluating import evaluate, measure
from hetertrain._task.interface import MODEL_SEED, Batch, Node, OldModel, Step, Task
from hetertrain._task.loading import find_task, load_task, make_task
from hetertrain._task.tensors import (
    COMPILED,
    build_model,
    check_node_model,
    check_tensors,
    freeze,
    frozen_of,
    job_layout_of,
    layout_of,
    personal_of,
    read_tensors,
    write_tensors,
)
from hetertrain._task.weights import (
    FROZEN_KEY,
    PARAMETERS_KEY,
    check_weights,
    load_model,
    read_weights,
)

__all__ = [
    "COMPILED",
    "FROZEN_KEY",
    "MODEL_SEED",
    "PARAMETERS_KEY",
    "Batch",
    "Node",
    "OldModel",
    "Step",
    "Task",
    "build_model",
    "check_node_model",
    "check_tensors",
    "check_weights",
    "evaluate",
    "find_task",
    "freeze",
    "frozen_of",
    "job_layout_of",
    "layout_of",
    "load_model",
    "load_task",
    "make_task",
    "measure",
    "personal_of",
    "read_tensors",
    "read_weights",
    "write_tensors",
]
