"""Predicts a Donkey Car's steering from a folder with its images and a table that names them."""

from functools import cache

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, default_collate

from hetertrain import Task, is_held_out, metrics, read_frames, read_trips


@cache  # The decoded frames fit into memory.
def share(tub, index=0, of=1, **_):
    frames = read_frames(tub, read_trips(tub, ["angle"], rate=20), size=(30, 40))
    own = frames[np.array_split(range(len(frames)), int(of))[int(index)]]
    # A tub is often a single drive, so blocks of ten seconds are held out instead.
    held_out = np.array([is_held_out(time // 10) for time in own.times])
    return list(own[~held_out]), list(own[held_out])


class Network(nn.Sequential):
    def forward(self, image):
        return super().forward(image / 64 - 2)


class Donkey(Task):
    headline_metric, headline_direction = "rmse", "min"

    def model(self):
        layers = nn.Conv2d(3, 12, 5, 2), nn.ReLU(), nn.Conv2d(12, 24, 3, 2), nn.ReLU(), nn.Flatten()
        return Network(*layers, nn.Linear(24 * 6 * 8, 32), nn.ReLU(), nn.Linear(32, 1))

    def train_batches(self, node):
        return DataLoader(share(self.parameters["tub"], **node.labels)[0], 32, shuffle=True)

    def examples(self, node):
        return len(self.train_batches(node).dataset)

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=0.001)

    def evaluate(self, model, node):
        if not (items := node and share(self.parameters["tub"], **node.labels)[1]):
            return {"examples": 0}
        images, angles = default_collate(items)
        return {"rmse": metrics.rmse(model(images), angles), "examples": len(items)}
