"""A detector with torchvision's interface, which like those is written for the older exporter."""

import torch
from torch import nn


class Listed(nn.Module):
    """Takes a list of images, and returns a dict for each. ``prior`` is its scores' first bias."""

    def __init__(self, prior=-2.0):
        super().__init__()
        self.stride = 4
        self.body = nn.Sequential(nn.Conv2d(3, 8, 4, 4), nn.BatchNorm2d(8), nn.ReLU())
        self.head = nn.Conv2d(8, 2, 1)
        nn.init.constant_(self.head.bias, prior)

    def logits(self, images):
        return self.head(self.body(images))

    def forward(self, images):
        return [self.detect(images[index]) for index in range(self.count(images))]

    def count(self, images):
        return len(images) if isinstance(images, list) or not torch.jit.is_tracing() else 1

    def detect(self, image):
        scores, labels = self.logits(image[None])[0].sigmoid().max(0)
        cells = (scores > 0.5).nonzero()
        if not torch.jit.is_tracing() and not cells.any() and not len(cells):
            return {"boxes": torch.zeros(0, 4), "scores": scores[:0, 0], "labels": labels[:0, 0]}
        corners, rows, columns = self.stride * cells.flip(1).float(), cells[:, 0], cells[:, 1]
        boxes = torch.cat([corners, corners + self.stride], 1)
        return {"boxes": boxes, "scores": scores[rows, columns], "labels": labels[rows, columns]}
