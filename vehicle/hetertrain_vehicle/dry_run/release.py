"""Finds an ``export`` that writes a copy of the model which no version has reached."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from safetensors.torch import load_file
from torch import nn

from hetertrain._export import WEIGHTS
from hetertrain._task import Task, build_model, read_tensors
from hetertrain._task.tensors import StateArrays
from hetertrain_core.base.acceptance import Finding
from hetertrain_core.learning.layout import Array


def inspect_release(task: Task, version: nn.Module, folder: Path) -> list[Finding]:
    """Return the findings about the files in ``folder``, which were exported from ``version``.

    ``task`` is a new task object, with which the untrained model is built.
    """
    if type(task).export is Task.export:
        return []
    with suppress(Exception):  # An export may write other formats only.
        written = _digests(StateArrays(load_file(folder / WEIGHTS)))
        trained = _digests(read_tensors(version))
        untrained = _digests(read_tensors(build_model(task, None)))
        if written & (untrained - trained) and not written & (trained - untrained):
            text = (
                "export writes untrained weights, so a release would not have the metrics that it "
                "states"
            )
            remedy = "Export the argument 'model', and keep an averaged copy as its submodule"
            return [Finding("release_differs", text, remedy)]
    return []


def _digests(tensors: Mapping[str, Array]) -> set[bytes]:
    """Leave out vectors and zeros, which unrelated layers may have in common."""
    matrices = (each for each in tensors.values() if each.ndim > 1 and each.any())
    return {sha256(each.tobytes()).digest() for each in matrices}
