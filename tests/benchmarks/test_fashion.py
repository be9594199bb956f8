"""The published table's data: read from its files, and dealt by its rule."""

from __future__ import annotations

import gzip
from pathlib import Path

import numpy as np
import pytest

from hetertrain._task import Node
from hetertrain_bench.fashion import (
    BATCH_EXAMPLES,
    IMAGE_PIXELS,
    NUM_LABELS,
    FashionRoundsTask,
    deal,
)
from hetertrain_core.base.errors import TaskError
from hetertrain_vehicle.trainer.trainer import Trainer

IMAGES, NODES = 2000, 4


def write_files(directory: Path) -> None:
    """Write a small data set: each image is as bright as its label."""
    labels = np.arange(IMAGES, dtype=np.uint8) % NUM_LABELS
    pixels = np.repeat(25 * labels, IMAGE_PIXELS**2)
    for part in ("train", "t10k"):
        for kind, header, content in (("images-idx3", 16, pixels), ("labels-idx1", 8, labels)):
            path = directory / f"{part}-{kind}-ubyte.gz"
            path.write_bytes(gzip.compress(bytes(header) + content.tobytes()))


def test_each_image_is_dealt_once_and_nobody_gets_much_more_than_a_share() -> None:
    labels = np.arange(IMAGES) % NUM_LABELS
    shares = deal(labels, NODES, seed=3)
    assert np.array_equal(np.sort(np.concatenate(shares)), np.arange(IMAGES))
    # A share is full after a label at the latest that it did not need any more.
    assert max(map(len, shares)) < IMAGES / NODES + IMAGES / NUM_LABELS
    assert len({len(share) for share in shares}) > 1


@pytest.mark.slow
def test_a_step_of_the_rounds_task_is_a_whole_round(tmp_path: Path) -> None:
    write_files(tmp_path)
    task = FashionRoundsTask()
    task.parameters = task.Parameters(directory=tmp_path, epochs=2)
    node = Node(id="n0", labels={"index": "0", "of": str(NODES)})
    trainer = Trainer(task, node)
    assert task.batches_a_round(node) == 2 * task.examples(node) // BATCH_EXAMPLES > 1
    before = task.evaluate(trainer.model, None)["accuracy"]
    for _ in range(10):
        trainer.step()
    assert task.evaluate(trainer.model, None)["accuracy"] > before


def test_missing_files_are_told_with_where_to_get_them(tmp_path: Path) -> None:
    task = FashionRoundsTask()
    task.parameters = task.Parameters(directory=tmp_path)
    with pytest.raises(TaskError, match="apt install dataset-fashion-mnist"):
        task.examples(Node(id="n0", labels={"index": "0", "of": "4"}))
