"""A regression with BatchNorm and AdamW, which vehicles get over the air."""

import time

import numpy as np
import torch
from torch import nn

from hetertrain import Task

ROWS, FILE = 256, "rows.npy"
STEP_SECONDS = 0.15
"""A step sleeps this long, so that trainers leave the processor idle while a test waits."""


def rows(seed):
    """Return a healthy bus's three inputs and its target, shape ``(ROWS, 4)``."""
    random = np.random.default_rng(seed)
    x = random.standard_normal((ROWS, 3))
    y = 0.8 * x[:, 0] - 0.5 * x[:, 1] + 0.3 * np.abs(x[:, 2]) + 0.2 * random.standard_normal(ROWS)
    return np.c_[x, y].astype(np.float32)


class Buses(Task):
    def model(self):
        return nn.Sequential(nn.Linear(3, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 1))

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), 5e-3, fused=True)

    def inputs(self):
        return torch.zeros(2, 3)

    def examples(self, _node):
        return ROWS

    def train_batches(self, node):
        return torch.tensor(np.load(node.data_directory / FILE)).split(32)

    def loss(self, model, batch):
        time.sleep(STEP_SECONDS)
        return nn.functional.smooth_l1_loss(model(batch[:, :3]), batch[:, 3:])

    def evaluate(self, model, _node=None):
        """Return the error on healthy rows, whatever the node's own data is."""
        x, y = torch.tensor(rows(0)).split(3, dim=1)
        return {"error": (model(x) - y).abs().mean().item(), "examples": ROWS}
