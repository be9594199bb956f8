"""A server optimiser's state on disk. It has a file of its own, whose digest is in its checkpoint,
so no copy of a model includes it.
"""

from __future__ import annotations

from pathlib import Path

from safetensors.numpy import load_file

from hetertrain_cloud.store.tensor_file import tensor_file
from hetertrain_core.base.errors import StoreError
from hetertrain_core.learning.strategies import State
from hetertrain_core.protocol.transfer import content_digest
from hetertrain_core.storage.files import write_whole


def write_state(path: Path, state: State) -> str:
    """Write a state atomically, and return its digest.

    Raises:
        StoreError: the disk is full or broken.
    """
    parts = tensor_file(state, {})
    write_whole(path, parts)
    return content_digest(*parts)


def read_state(path: Path, digest: str) -> State:
    """Read what ``write_state`` wrote.

    Raises:
        StoreError, SafetensorError, OSError: the file is altered, torn or missing.
    """
    state = load_file(path)
    if content_digest(*tensor_file(state, {})) != digest:
        raise StoreError(f"{path} was altered: its digest is not {digest}")
    return state
