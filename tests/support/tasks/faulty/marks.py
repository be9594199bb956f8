"""An image classifier with BatchNorm and AdamW, which vehicles get over the air."""

import numpy as np
import torch
from torch import nn

from hetertrain import Task

FRAMES, SIDE, CLASSES, FILE = 192, 8, 3, "frames.npz"
MAIN_SHARE = 0.9


def frames(seed, main=None):
    """Return noisy frames and their labels. Each class has a pattern; most are of the ``main``."""
    random = np.random.default_rng(seed)
    labels = random.integers(CLASSES, size=FRAMES)
    if main is not None:
        labels[random.random(FRAMES) < MAIN_SHARE] = main
    patterns = np.random.default_rng(0).standard_normal((CLASSES, 1, SIDE, SIDE))
    images = 0.6 * patterns[labels] + random.standard_normal((FRAMES, 1, SIDE, SIDE))
    return images.astype(np.float32), labels


class Marks(Task):
    def model(self):
        features = nn.Conv2d(1, 8, 3, stride=2), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten()
        return nn.Sequential(*features, nn.Linear(72, CLASSES))

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), 5e-3, fused=True)

    def inputs(self):
        return torch.zeros(2, 1, SIDE, SIDE)

    def examples(self, _node):
        return FRAMES

    def train_batches(self, node):
        own = np.load(node.data_directory / FILE)
        parts = (torch.tensor(own[name]).split(32) for name in ("images", "labels"))
        return list(zip(*parts, strict=True))

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model, _node=None):
        """Return the accuracy on all classes, whatever the node's own data is."""
        images, labels = map(torch.tensor, frames(100))
        hits = model(images).argmax(1) == labels
        return {"accuracy": hits.float().mean().item(), "examples": FRAMES}
