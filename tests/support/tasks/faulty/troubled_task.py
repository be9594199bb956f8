"""Tasks whose data makes trouble, or is loaded by a process of its own."""

from __future__ import annotations

import time
from collections.abc import Iterator

from torch.utils.data import DataLoader, IterableDataset

from hetertrain._task import Batch, Node
from hetertrain_core.base.errors import TaskError
from hetertrain_lab.driving import DrivingTask

MISSING, HANGS = "drive.bin", "hang"


class TroubledTask(DrivingTask):
    """Needs a file, and hangs in a step while there is another."""

    def examples(self, node: Node) -> int:
        assert node.data_directory is not None
        if not (node.data_directory / MISSING).exists():
            raise TaskError(f"there is no {MISSING}: {'record a drive first; ' * 20}")
        return super().examples(node)

    def train_batches(self, node: Node) -> Iterator[Batch]:
        assert node.data_directory is not None
        for batch in super().train_batches(node):
            while (node.data_directory / HANGS).exists():
                time.sleep(0.1)
            yield batch


class _Batches(IterableDataset):  # type: ignore[type-arg]  # of anything
    def __init__(self, node: Node) -> None:
        self._node = node

    def __iter__(self) -> Iterator[Batch]:
        return DrivingTask().train_batches(self._node)


class LoaderTask(DrivingTask):
    """Has its batches from one worker of a ``DataLoader``."""

    def train_batches(self, node: Node) -> Iterator[Batch]:
        return iter(DataLoader(_Batches(node), batch_size=None, num_workers=1))
