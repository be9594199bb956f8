"""Fashion-MNIST over a few clients, as in a published table of how federated learning copes with
uneven data (Li et al. 2022, arXiv 2102.02079; replicated by Flower's ``niid_bench``).

70,000 pictures of clothes: 60,000 to train on, dealt to the nodes by labels, and 10,000 for the
cloud. They come from files in the format of MNIST, which Debian's ``dataset-fashion-mnist`` has.
"""

from __future__ import annotations

import gzip
from collections.abc import Iterator
from functools import cache
from itertools import islice
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import BaseModel, Field
from torch import nn

from hetertrain._task import Batch, Node
from hetertrain_core.base.errors import TaskError
from hetertrain_lab.built_in import BuiltInTask
from hetertrain_lab.digits import Images
from hetertrain_lab.driving import read_share, shuffled_batches

DEBIAN_DIRECTORY = Path("/usr/share/datasets/fashion-mnist")
HEADER_BYTES = {"images": 16, "labels": 8}
NUM_LABELS, IMAGE_PIXELS = 10, 28
BATCH_EXAMPLES = 64
ALPHA = 0.5
SHARE_IMAGES_MIN = 10
IMAGE_DIMENSIONS = 4


class FashionTask(BuiltInTask):
    """Classification with the table's small network; a local step is a batch."""

    headline_metric = "accuracy"
    headline_direction = "max"

    class Parameters(BaseModel):
        """Where the pictures are, and how they are dealt."""

        directory: Path = Field(
            DEBIAN_DIRECTORY, description="the folder with the data set's four files"
        )
        split_seed: int = Field(1, description="the seed for splitting the data among nodes")

    parameters: Parameters

    def model(self, node: Node | None = None) -> nn.Module:
        """Build the table's network of 44,426 parameters: (images, 1, 28, 28) to (images, 10).

        It pools before it cuts off below zero: the same result with a quarter of the work.
        """
        del node
        network = nn.Sequential(
            nn.Conv2d(1, 6, 5),
            nn.MaxPool2d(2),
            nn.ReLU(),
            nn.Conv2d(6, 16, 5),
            nn.MaxPool2d(2),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(256, 120),
            nn.ReLU(),
            nn.Linear(120, 84),
            nn.ReLU(),
            nn.Linear(84, NUM_LABELS),
        )
        for weight in network.parameters():
            if weight.dim() == IMAGE_DIMENSIONS:  # So it takes half the time on a processor.
                weight.data = weight.data.to(memory_format=torch.channels_last)
        return network

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield (pixels, labels) of 64 images without end, reshuffled every epoch."""
        images = self._images(node)
        return shuffled_batches(images.pixels, images.labels, BATCH_EXAMPLES, node.order_seed)

    def examples(self, node: Node) -> int:
        """Count the images that the node trains on."""
        return len(self._images(node))

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Compute the mean cross-entropy in nats."""
        pixels, labels = batch
        return nn.functional.cross_entropy(model(pixels), labels)

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure accuracy on the pictures that no node has."""
        del node
        images = read_images(self.parameters.directory, "t10k")
        with torch.no_grad():
            found = model(images.pixels).argmax(dim=1)
        return {"accuracy": float((found == images.labels).float().mean()), "examples": len(found)}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build the table's: stochastic gradient descent with momentum."""
        return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, weight_decay=1e-5)

    def _images(self, node: Node) -> Images:
        index, of = read_share(node, NUM_LABELS * SHARE_IMAGES_MIN)
        images = read_images(self.parameters.directory, "train")
        return images.take(deal(images.labels.numpy(), of, self.parameters.split_seed)[index])


class FashionRoundsTask(FashionTask):
    """The same, and a local step is a whole round of the table: so many epochs, with a fresh
    optimiser. Nodes with more images take more batches for it.
    """

    class Parameters(FashionTask.Parameters):
        """What a round is."""

        epochs: int = Field(10, description="passes over a node's own images in a round")

    parameters: Parameters

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield lists of the batches of a round without end."""
        batches, count = super().train_batches(node), self.batches_a_round(node)
        while True:
            yield islice(batches, count)

    def batches_a_round(self, node: Node) -> int:
        """Count the batches that a node trains in a round."""
        return max(1, self.parameters.epochs * self.examples(node) // BATCH_EXAMPLES)

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Train all batches but the last; return the loss of that one."""
        batches = iter(batch)
        loss = super().loss(model, next(batches))
        optimizer = self.optimizer(model)
        for each in batches:
            optimizer.zero_grad()
            loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
            optimizer.step()
            loss = super().loss(model, each)
        optimizer.zero_grad()
        return loss


def deal(labels: NDArray[np.int64], of: int, seed: int) -> tuple[NDArray[np.int64], ...]:
    """Deal images to ``of`` nodes, each image once, as the table does: portions of each label from
    a Dirichlet distribution, and nothing more for who has an equal share of all images already.
    """
    rng = np.random.default_rng((seed, of))
    while True:
        shares: list[list[int]] = [[] for _ in range(of)]
        for label in range(NUM_LABELS):
            images = rng.permutation(np.flatnonzero(labels == label))
            has_room = [len(share) < len(labels) / of for share in shares]
            portions = rng.dirichlet(np.full(of, ALPHA)) * has_room
            ends = np.cumsum(portions / portions.sum())[:-1] * len(images)
            for share, part in zip(shares, np.split(images, ends.astype(np.int64)), strict=True):
                share.extend(part.tolist())
        if min(map(len, shares)) >= SHARE_IMAGES_MIN:
            return tuple(np.sort(np.array(share, np.int64)) for share in shares)


@cache
def read_images(directory: Path, part: str) -> Images:
    """Read the images of a part, ``train`` or ``t10k``, with pixels from 0 to 1.

    Raises:
        TaskError: they are not there.
    """

    def read(kind: str, suffix: str) -> NDArray[np.uint8]:
        path = directory / f"{part}-{kind}-{suffix}-ubyte.gz"
        try:
            content = gzip.decompress(path.read_bytes())
        except OSError as error:
            raise TaskError(
                f"Fashion-MNIST is not there: {error}. On Debian: apt install dataset-fashion-mnist"
            ) from error
        return np.frombuffer(content, np.uint8, offset=HEADER_BYTES[kind])

    pixels = read("images", "idx3").reshape(-1, 1, IMAGE_PIXELS, IMAGE_PIXELS)
    labels = read("labels", "idx1")
    return Images(
        torch.from_numpy(pixels / np.float32(255)), torch.from_numpy(labels.astype(np.int64))
    )
