"""Verifies that an ONNX file takes windows of signals as its task declares them."""

from pathlib import Path

import numpy as np

from hetertrain._export.check import open_session, reason_of
from hetertrain_core.base.errors import TaskError

BATCH_SIZES = (1, 3)


def check_windows(path: Path, shape: tuple[int, int], *, has_target: bool) -> None:
    """Run a file on batches of windows, each of the ``shape`` (rows, signals).

    Raises:
        TaskError: it has other inputs, or its first output cannot be a target's prediction.
    """
    session = open_session(path)
    inputs = session.get_inputs()
    found = ", ".join(f"{each.name}: {each.type} {each.shape}" for each in inputs) or "none"
    expected = (
        f"{path.name} must have one float32 input of the declared shape "
        f"(batch, {shape[0]}, {shape[1]}), but it has {found}"
    )
    if [each.type for each in inputs] != ["tensor(float)"]:
        raise TaskError(expected)
    for size in BATCH_SIZES:
        try:
            first, *_ = session.run(None, {inputs[0].name: np.zeros((size, *shape), np.float32)})
        except Exception as error:  # onnxruntime's errors have no common base
            text = f"{expected}, and fails on a batch of {size}: {reason_of(error)}"
            raise TaskError(text) from error
        if has_target and (np.size(first) != size or np.shape(first)[:1] not in ((), (size,))):
            raise TaskError(
                f"with a target, the first output of {path.name} must have one value for each "
                f"window, but it has shape {list(np.shape(first))} for a batch of {size}"
            )
