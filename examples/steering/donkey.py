"""Predicts a Donkey Car's steering from a folder with its images and a table that names them."""

import numpy as np
import torch
from torch import nn

from hetertrain import Task, is_held_out, metrics, read_frames, read_trips


class Network(nn.Sequential):
    def forward(self, image):
        return super().forward(image / 64 - 2)


class Donkey(Task):
    headline_metric, headline_direction = "rmse", "min"
    sides = None

    def frames(self, node):
        if self.sides is None:  # At 3.6 kB each, the decoded frames fit into memory.
            frames = read_frames(node, read_trips(node, ["angle"], rate=20), size=(30, 40))
            # A tub is often a single drive, so blocks of ten seconds are held out instead.
            held_out = np.array([is_held_out(time // 10) for time in frames.times])
            self.sides = list(frames[~held_out]), list(frames[held_out])
        return self.sides

    def model(self):
        layers = nn.Conv2d(3, 12, 5, 2), nn.ReLU(), nn.Conv2d(12, 24, 3, 2), nn.ReLU(), nn.Flatten()
        return Network(*layers, nn.Linear(24 * 6 * 8, 32), nn.ReLU(), nn.Linear(32, 1))

    def train_batches(self, node):
        return torch.utils.data.DataLoader(self.frames(node)[0], 32, shuffle=True)

    def examples(self, node):
        return len(self.frames(node)[0])

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=0.001)

    def evaluate(self, model, node):
        if not (items := node and self.frames(node)[1]):
            return {"examples": 0}
        images, angles = torch.utils.data.default_collate(items)
        return {"rmse": metrics.rmse(model(images), angles), "examples": len(items)}

    def inputs(self):
        return torch.zeros(2, 3, 30, 40, dtype=torch.uint8)
