"""A generated dense prediction: each car has a few frames, with a label for each pixel."""

from functools import cache

import torch
from torch import nn

from hetertrain import Task
from hetertrain_lab.driving import shuffled_batches

FRAMES, SIDE, CLASSES = 16, 12, 4


@cache
def frames(seed, count=FRAMES):
    """Return noisy frames of patches, and each pixel's class, which sets its patch's colour."""
    random = torch.Generator().manual_seed(seed)
    patches = torch.randint(CLASSES, (count, SIDE // 4, SIDE // 4), generator=random)
    labels = patches.repeat_interleave(4, 1).repeat_interleave(4, 2)
    colours = torch.cat([torch.eye(3), torch.zeros(1, 3)])[labels].permute(0, 3, 1, 2)
    return colours + 0.5 * torch.randn(colours.shape, generator=random), labels


class FewFrames(Task):
    headline_metric, headline_direction = "error", "min"

    def model(self):
        return nn.Sequential(
            nn.Conv2d(3, 8, 3, padding=1), nn.ReLU(), nn.Conv2d(8, CLASSES, 3, padding=1)
        )

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), 1e-3, fused=True)

    def examples(self, _node):
        return FRAMES

    def train_batches(self, node):
        return shuffled_batches(*frames(1 + int(node.labels["index"])), 4, node.order_seed)

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model, _node=None):
        inputs, labels = frames(0, 64)
        wrong = model(inputs).argmax(1) != labels
        return {"error": wrong.float().mean().item(), "examples": len(labels)}
