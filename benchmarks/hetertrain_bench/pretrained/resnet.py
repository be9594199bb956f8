"""A pretrained ResNet-18 that learns Fashion-MNIST from vehicles with different classes.

The network has timm's tensor names, so it loads timm's weights without that library.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from pathlib import Path

import numpy as np
import torch
from pydantic import BaseModel, Field
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional

from hetertrain._task import Batch, Node, Task
from hetertrain_bench.fashion import DEBIAN_DIRECTORY, NUM_LABELS, read_images
from hetertrain_lab.digits import Images
from hetertrain_lab.driving import read_share, shuffled_batches

REPOSITORY = "timm/resnet18.a1_in1k"
WIDTH = 64
NUM_VEHICLES = 4
OWN_SHARE = 0.8
BATCH_IMAGES, EVALUATION_BATCH_IMAGES = 32, 250
PIXEL_MEAN, PIXEL_DEVIATION = 0.22, 0.33


class ThriftyConvolution(nn.Conv2d):
    """On a single pixel, only a kernel's centre meets anything but padding. Skipping the rest gives
    the same result, and saves about a third of a step's CPU time.
    """

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        """Convolve with a kernel of 3 by 3 and a padding of 1."""
        if features.shape[2:] != (1, 1):
            return super().forward(features)
        return functional.linear(features.flatten(1), self.weight[:, :, 1, 1])[:, :, None, None]


class Block(nn.Module):
    """Two convolutions with a shortcut (He et al. 2015, arXiv 1512.03385)."""

    def __init__(self, inputs: int, outputs: int, convolution: type[nn.Conv2d]) -> None:
        super().__init__()
        self.conv1 = convolution(inputs, outputs, 3, outputs // inputs, 1, bias=False)
        self.bn1 = nn.BatchNorm2d(outputs)
        self.conv2 = convolution(outputs, outputs, 3, 1, 1, bias=False)
        self.bn2 = nn.BatchNorm2d(outputs)
        self.downsample = nn.Sequential()
        if inputs != outputs:
            self.downsample.append(nn.Conv2d(inputs, outputs, 1, 2, bias=False))
            self.downsample.append(nn.BatchNorm2d(outputs))

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        """Return the next features; twice the channels come with half the resolution."""
        inner = functional.relu(self.bn1(self.conv1(features)))
        return functional.relu(self.bn2(self.conv2(inner)) + self.downsample(features))


class ResNet18(nn.Module):
    """Maps (images, 3, height, width) to (images, 10)."""

    def __init__(self, width: int = WIDTH, convolution: type[nn.Conv2d] = nn.Conv2d) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(3, width, 7, 2, 3, bias=False)
        self.bn1 = nn.BatchNorm2d(width)
        self.layer1, self.layer2, self.layer3, self.layer4 = (
            nn.Sequential(
                Block(width * first, width * then, convolution),
                Block(width * then, width * then, convolution),
            )
            for first, then in ((1, 1), (1, 2), (2, 4), (4, 8))
        )
        self.fc = nn.Linear(8 * width, NUM_LABELS)

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        """Return the logits."""
        features = functional.max_pool2d(functional.relu(self.bn1(self.conv1(pixels))), 3, 2, 1)
        features = self.layer4(self.layer3(self.layer2(self.layer1(features))))
        logits: torch.Tensor = self.fc(features.mean((2, 3)))
        return logits


class FashionResNet(Task):
    """Fine-tunes every weight with AdamW. A node with the label ``of=1`` holds all the data."""

    headline_metric, headline_direction = "accuracy", "max"
    convolution: type[nn.Conv2d] = ThriftyConvolution

    class Parameters(BaseModel):
        """The sizes of the network and of the data."""

        width: int = Field(WIDTH, description="channels; only 64 has pretrained weights")
        directory: Path = Field(DEBIAN_DIRECTORY, description="has Fashion-MNIST's four files")
        images: int = Field(3000, description="training images of each vehicle")
        test_examples: int = Field(1000, description="test images in an evaluation")
        learning_rate: float = Field(1e-3, description="of AdamW")

    parameters: Parameters

    def model(self, node: Node | None = None) -> nn.Module:
        """Build the network, with a new last layer."""
        del node
        network = ResNet18(self.parameters.width, self.convolution)
        if self.parameters.width == WIDTH:
            weights = load_file(weights_file())
            network.load_state_dict(weights | network.fc.state_dict(prefix="fc."))
        return network

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield (pixels, labels) of 32 images without end."""
        images = self.images(node)
        return shuffled_batches(images.pixels, images.labels, BATCH_IMAGES, node.order_seed)

    def examples(self, node: Node) -> int:
        """Count the node's training images."""
        return len(self.images(node))

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        """Compute the mean cross-entropy."""
        return functional.cross_entropy(model(prepared(batch[0])), batch[1])

    @torch.no_grad()
    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure the accuracy on the first test images."""
        images = self.test_images(node)
        parts = torch.split(images.pixels[: self.parameters.test_examples], EVALUATION_BATCH_IMAGES)
        found = torch.cat([model(prepared(part)).argmax(1) for part in parts])
        correct = int((found == images.labels[: len(found)]).sum())
        return {"accuracy": correct / len(found), "examples": len(found)}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build AdamW; its fused form only saves CPU time."""
        return torch.optim.AdamW(model.parameters(), self.parameters.learning_rate, fused=True)

    def images(self, node: Node) -> Images:
        """Return the node's training images."""
        index, of = read_share(node, NUM_VEHICLES)
        return _share(self.parameters.directory, self.parameters.images, index, of)

    def test_images(self, node: Node | None) -> Images:
        """Return the data set's test images, which have all classes."""
        del node
        return read_images(self.parameters.directory, "t10k")


def prepared(pixels: torch.Tensor) -> torch.Tensor:
    """Pad grey images to 32 by 32 pixels, normalise them, and repeat them as three channels."""
    padded = functional.pad(pixels, (2, 2, 2, 2))
    return ((padded - PIXEL_MEAN) / PIXEL_DEVIATION).expand(-1, 3, -1, -1)


@cache
def weights_file() -> str:
    """Download the pretrained weights, once: a simulated car builds its network on every trip."""
    from huggingface_hub import hf_hub_download

    return hf_hub_download(REPOSITORY, "model.safetensors")


@cache
def _share(directory: Path, count: int, index: int, of: int) -> Images:
    images, rows = read_images(directory, "train"), []
    classes = np.array_split(np.arange(NUM_LABELS), NUM_VEHICLES)
    num_own = round(OWN_SHARE * count)
    for vehicle in range(index, NUM_VEHICLES, of):
        pool = np.arange(vehicle, len(images), NUM_VEHICLES)
        is_own = np.isin(images.labels.numpy()[pool], classes[vehicle])
        rows += [pool[is_own][:num_own], pool[~is_own][: count - num_own]]
    return images.take(np.concatenate(rows))
