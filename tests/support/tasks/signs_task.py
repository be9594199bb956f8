"""A model as large as people have them, for vehicles that have less memory than it needs."""

from __future__ import annotations

import torch
from torch import nn

from hetertrain._task import Batch, Node, Task

NUM_SIGNS, IMAGES, PIXELS = 43, 24, 224


def convolution(inputs: int, outputs: int, size: int, stride: int) -> nn.Sequential:
    layer = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs), nn.ReLU())


def stage(inputs: int, outputs: int) -> nn.Sequential:
    first = convolution(inputs, outputs, 3, outputs // inputs)
    return nn.Sequential(first, *(convolution(outputs, outputs, 3, 1) for _ in range(3)))


class SignsTask(Task):
    """Trains ResNet-18 without its shortcuts, or only its last stage with the label part=last."""

    headline_direction = "max"

    def model(self, node: Node | None) -> nn.Module:
        stem = convolution(3, 64, 7, 2), nn.MaxPool2d(3, 2, 1)
        front = nn.Sequential(*stem, stage(64, 64), stage(64, 128), stage(128, 256))
        front.requires_grad_(node is None or node.labels["part"] != "last")
        head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, NUM_SIGNS)
        return nn.Sequential(front, stage(256, 512), *head)

    def train_batches(self, node: Node) -> list[Batch]:
        generator = torch.Generator().manual_seed(node.seed)
        return [torch.randn(IMAGES, 3, PIXELS, PIXELS, generator=generator)]

    def examples(self, node: Node) -> int:
        del node
        return IMAGES

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        return nn.functional.cross_entropy(model(batch), torch.arange(IMAGES) % NUM_SIGNS)

    def evaluate(self, model: nn.Module, node: Node | None) -> dict[str, float]:
        del node
        return {"size": float(sum(p.numel() for p in model.parameters()))}

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
