"""Aggregators that begin with a file: they load no PyTorch, and evaluate nothing."""

from __future__ import annotations

from pathlib import Path

from hetertrain._arrays import write_initial
from hetertrain._task import build_model, layout_of, load_task, read_tensors

TASK = "hetertrain_lab.driving:DrivingTask"


def aggregator_of(directory: Path) -> list[str]:
    """Return the command of an aggregator whose nodes train ``TASK``."""
    task, file = load_task(TASK), directory / "initial.safetensors"
    if not file.exists():
        model = build_model(task, None)
        write_initial(file, layout_of(task, model), read_tensors(model))
    return ["aggregator", "--initial-model", str(file)]
