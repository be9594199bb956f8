"""A pretrained classifier and a segmenter. Both have BatchNorm and AdamW, and report an error."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from pydantic import BaseModel, Field
from torch import Tensor, nn
from torch.nn import functional

from hetertrain import metrics
from hetertrain.errors import TaskError
from hetertrain.task import Batch, Node, Task
from hetertrain_lab.bench.pretrained.cars import CarResNet
from hetertrain_lab.driving import read_share, shuffled_batches

CLASSES, VOID, BATCH_FRAMES, DRIVES = 11, 255, 4, 3


class Clothing(CarResNet):
    """ResNet-18 on the images of the race of ten cars."""

    headline_metric = "error"
    headline_direction = "min"  # type: ignore[assignment]  # The base's value has narrowed the type.

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure the share of wrong classes."""
        found = super().evaluate(model, node)
        return {"error": 1 - found["accuracy"], "examples": found["examples"]}


class Segmenter(nn.Module):
    """Maps frames of shape ``(N, 3, H, W)`` to logits of shape ``(N, CLASSES, H, W)``."""

    def __init__(self) -> None:
        super().__init__()
        self.fine = _layer(3, 12, stride=2)
        self.coarse = nn.Sequential(
            _layer(12, 24, stride=2), _layer(24, 32, stride=2), _layer(32, 32, dilation=2)
        )
        self.head = nn.Conv2d(12 + 32, CLASSES, 1)

    def forward(self, frames: Tensor) -> Tensor:
        """Classify each pixel from its fine and its coarse features."""
        fine = self.fine(frames)
        coarse = functional.interpolate(self.coarse(fine), fine.shape[2:], mode="bilinear")
        logits = self.head(torch.cat([fine, coarse], 1))
        return functional.interpolate(logits, frames.shape[2:], mode="bilinear")


class Streets(Task):
    """Segments street scenes. Each car holds one stretch of the drives."""

    headline_metric, headline_direction = "error", "min"

    class Parameters(BaseModel):
        """The data and the learning rate."""

        directory: Path = Field(Path("camvid"), description="has DRIVE/train and DRIVE/val")
        learning_rate: float = Field(5e-3, description="of AdamW")

    parameters: Parameters

    def model(self, node: Node | None = None) -> nn.Module:
        """Build the network with random weights."""
        del node
        return Segmenter()

    def train_batches(self, node: Node) -> Iterator[Batch]:
        """Yield frames and their masks without end."""
        return shuffled_batches(*self._stretch(node), BATCH_FRAMES, node.order_seed)

    def examples(self, node: Node) -> int:
        """Count the car's frames."""
        return len(self._stretch(node)[0])

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the mean cross-entropy of the labelled pixels."""
        return functional.cross_entropy(model(batch[0]), batch[1], ignore_index=VOID)

    @torch.no_grad()
    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        """Measure one minus the mean IoU of all held-out frames."""
        del node
        frames, masks = read_frames(self.parameters.directory, "val")
        return {"error": 1 - float(metrics.iou(model(frames), masks)), "examples": len(frames)}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Build AdamW."""
        return torch.optim.AdamW(model.parameters(), self.parameters.learning_rate)

    def _stretch(self, node: Node) -> tuple[Tensor, Tensor]:
        frames, masks = read_frames(self.parameters.directory, "train")
        index, of = read_share(node, len(frames))
        # The simulator deals cars to gateways in turn, so each gateway gets adjacent stretches.
        place = sorted(range(of), key=lambda car: car % DRIVES).index(index)
        return frames.tensor_split(of)[place], masks.tensor_split(of)[place]


@cache
def read_frames(directory: Path, part: str) -> tuple[Tensor, Tensor]:
    """Read ``DRIVE/part/NAME.jpg`` and its mask ``NAME.png``, in the order of their paths.

    Returns:
        Frames of shape ``(N, 3, H, W)`` with values from 0 to 1, and masks of shape ``(N, H, W)``.

    Raises:
        TaskError: there are no frames, a file is unreadable, or the sizes differ.
    """
    paths = sorted(directory.glob(f"*/{part}/*.jpg"))
    if not paths:
        raise TaskError(f"{directory} has no frames that match */{part}/*.jpg")
    try:
        frames = np.stack([np.asarray(Image.open(path).convert("RGB")) for path in paths])
        masks = np.stack([np.asarray(Image.open(path.with_suffix(".png"))) for path in paths])
    except (OSError, ValueError) as error:
        raise TaskError(f"cannot read the frames and masks in {directory}: {error}") from error
    return torch.from_numpy(frames).permute(0, 3, 1, 2) / 255, torch.from_numpy(masks).long()


def _layer(inputs: int, outputs: int, *, stride: int = 1, dilation: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, 3, stride, dilation, dilation, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs), nn.ReLU())
