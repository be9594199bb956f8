"""What of a trainer outlives ignition: its personal tensors, and how often it has started.

Neither is worth a failure of training, so a disk that fails is only logged.
"""

from __future__ import annotations

import io
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
from torch import nn

from hetertrain.errors import StoreError
from hetertrain.logging import get_logger
from hetertrain.storage.files import write_whole
from hetertrain.storage.vector_file import SAVE_SECONDS
from hetertrain.task import Task, personal_of, read_tensors, write_tensors

STARTS, PERSONAL = "starts", "personal.npz"
SAVE_BYTES_PER_SECOND = 1 << 14
"""Large personal layers are saved less often, to spare the flash."""


class TrainerState:
    """One job's folder on one vehicle; None: nothing is kept."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self._names: list[str] = []
        self._save_at = time.monotonic() + SAVE_SECONDS

    def count_start(self) -> int:
        """Return this start's number, from 1; 0: starts are not counted."""
        if self._folder is None:
            return 0
        start, path = 1, self._folder / STARTS
        with suppress(OSError, ValueError):
            start += int(path.read_text(encoding="utf-8"))
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            path.write_text(str(start), encoding="utf-8")  # Not synced: a loss repeats an order.
        except OSError as error:
            get_logger().warning("start_not_counted", error=str(error))
        return start

    def restore(self, task: Task, model: nn.Module) -> None:
        """Load the personal tensors, if they are whole and of this model."""
        self._names = personal_of(task, model)
        if self._folder is None or not (path := self._folder / PERSONAL).exists():
            return
        try:
            with np.load(io.BytesIO(path.read_bytes()), allow_pickle=False) as file:
                saved = {name.removeprefix("/"): array for name, array in file.items()}
        except Exception as error:  # a damaged archive raises errors of many kinds
            get_logger().error("personal_tensors_unusable", path=str(path), error=repr(error))
            return
        built = read_tensors(model)
        wanted = {name: built[name].shape for name in self._names}
        if wanted == {name: array.shape for name, array in saved.items()}:
            write_tensors(model, saved)
        else:
            get_logger().error("personal_tensors_unusable", path=str(path), error="another model")

    def save(self, model: nn.Module, *, is_last: bool = False) -> bool:
        """Write the personal tensors if that is due, and return whether it was. Those that diverged
        replace no good ones.
        """
        if (
            self._folder is None
            or not self._names
            or not (is_last or time.monotonic() >= self._save_at)
        ):
            return False
        tensors, content = read_tensors(model), io.BytesIO()
        # The slash keeps a tensor's name from being one of savez's own arguments.
        arrays = {f"/{name}": tensors[name] for name in self._names}
        np.savez(content, **arrays)  # type: ignore[arg-type]  # no key is allow_pickle
        self._save_at = time.monotonic() + max(SAVE_SECONDS, content.tell() / SAVE_BYTES_PER_SECOND)
        if all(np.isfinite(array).all() for array in arrays.values()):
            try:
                write_whole(self._folder / PERSONAL, (content.getbuffer(),))
            except StoreError as error:
                get_logger().error("personal_tensors_not_kept", error=str(error))
        return True
