"""The best model of a trial, as a file for ``job create --initial-model`` and ``load_model``."""

import json
from pathlib import Path

import numpy as np
from safetensors.numpy import save
from torch import nn

from hetertrain._task import FROZEN_KEY, PARAMETERS_KEY, build_model, write_tensors
from hetertrain._task.names import names_metadata
from hetertrain_core.protocol.model import Checkpoint
from hetertrain_core.storage.outputs import check_entries, replacing
from hetertrain_lab.trial.checks.probe import Probe

MODEL_FILE = "best-model.safetensors"


def check_model_file(directory: Path) -> None:
    """Raise a ``SettingsError`` if the model would replace a file of the user's."""
    check_entries(directory, [MODEL_FILE], lambda _: False)


def write_model_file(probe: Probe, checkpoint: Checkpoint) -> tuple[nn.Module, bytes]:
    """Write a version into the output folder. Return its model, in eval mode, and the file's bytes.

    The file has only the shared tensors, because a job refuses values that would reach no node.
    """
    fleet, settings = probe.new_task(), probe.settings
    tensors = fleet.layout.unflatten(checkpoint.vector, checkpoint.integers)
    model, values = build_model(fleet.new_task(), None), fleet.task.parameters
    write_tensors(model, tensors)
    metadata = {FROZEN_KEY: json.dumps(dict(fleet.frozen)), **names_metadata(fleet.task)}
    if settings.parameters:
        metadata[PARAMETERS_KEY] = values.model_dump_json(include=set(settings.parameters))
    content = save({name: np.array(each) for name, each in tensors.items()}, metadata)
    with replacing(settings.directory, [MODEL_FILE], lambda _: False):
        (settings.directory / MODEL_FILE).write_bytes(content)
    return model.eval(), content
