"""Gives a model's file the ``Names`` by which a conversion matches and checks it.

The files of earlier releases lack some or all of them, which only their job or their manifest has.
"""

from pathlib import Path

from safetensors import SafetensorError

from hetertrain._task.names import Names, recorded_names
from hetertrain_cloud.store.checkpoints import copy_with_metadata, metadata_of
from hetertrain_core.base.errors import TaskError


def with_names(file: Path, names: Names, folder: Path) -> Path:
    """Return the file, or a copy in ``folder`` that has those of the names which the file lacks."""
    try:
        recorded = recorded_names(metadata_of(file))
    except SafetensorError, TaskError:
        return file  # Its reader says what is wrong with it.
    if (whole := recorded.completed(names)) == recorded:
        return file
    copy_with_metadata(file, named := folder / "named.safetensors", whole.metadata())
    return named
