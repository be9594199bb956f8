"""The newest version that a node was given, on its disk: after a restart without a link it works
from that, and with one only what is new comes down.

A version comes every second or two, which would wear out a disk. So it is written seldom: a power
cut costs a few versions.
"""

import math
from collections.abc import Callable
from pathlib import Path

import numpy as np

from hetertrain_core.base.errors import StoreError
from hetertrain_core.base.logging import Logger
from hetertrain_core.protocol.exchanges.model_content import head_of
from hetertrain_core.protocol.messages import ModelContent
from hetertrain_core.protocol.model import Checkpoint, Model
from hetertrain_core.storage.vector_file import VectorFile, pause_seconds

WriteFile = Callable[[Callable[[], object], float], None]


class ModelCache:
    """One file with the newest version; one thread owns it."""

    def __init__(self, path: Path, write_file: WriteFile, log: Logger) -> None:
        """``write_file``: the store's."""
        self.write_file = write_file
        self._file = VectorFile(path, ModelContent, log)
        self._log = log
        self._unsaved: Model | None = None
        self._save_at = -math.inf

    def load(self) -> Model | None:
        """Return what was saved; None: nothing was, or it is damaged."""
        found = self._file.load()
        if found is None:
            return None
        head, vector = found
        integers = np.asarray(head.integers, np.int64)
        return Model(Checkpoint(head.version, vector, integers), head.config)

    def take(self, model: Model, now: float) -> None:
        """Keep a version, on disk too where that is due."""
        self._unsaved = model
        if now >= self._save_at:
            self.save(now)

    def save(self, now: float) -> None:
        """Write the newest version, if it is not written yet. Where the disk does not take it, the
        one before stays.
        """
        model, self._unsaved = self._unsaved, None
        if model is not None:
            self._save_at = now + pause_seconds(model.checkpoint.vector)
            self.write(model, now)

    def write(self, model: Model, now: float) -> None:
        """Write a version now."""
        self.write_file(lambda: self._write(model), now)

    def _write(self, model: Model) -> None:
        try:
            self._file.save(head_of(model), model.checkpoint.vector)
        except StoreError as error:
            self._log.error("model_not_saved", version=model.version, error=str(error))
