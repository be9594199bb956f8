"""Predicts the steering angle from a camera frame. The CAN bus provides the labels."""

from pathlib import Path

import torch
from torch import nn

from hetertrain import Task, read_frames, read_trips

PACKAGE_FILES = ["car.dbc"]  # Vehicles get the code, and only these other files.


def frames(node):
    dbc = Path(__file__).parent / "car.dbc"
    trips = read_trips(node, {"SteeringAngle": "deg"}, rate=50, dbc=dbc)
    return read_frames(node, trips, size=(24, 32)).split()


class Network(nn.Sequential):
    def forward(self, image):  # It takes uint8, so the release contains the scaling.
        return 30 * super().forward(nn.functional.layer_norm(image.float(), (24, 32)))


class Steering(Task):
    headline_metric, headline_direction = "mae", "min"
    onnx_outputs = ("angle",)

    def model(self):
        layers = nn.Conv2d(3, 8, 5, 2), nn.ReLU(), nn.Conv2d(8, 8, 3, 2), nn.ReLU()
        return Network(*layers, nn.Flatten(), nn.Linear(8 * 4 * 6, 1))

    def train_batches(self, node):
        return frames(node)[0].loader(16, shuffle=True)

    def examples(self, node):
        return len(frames(node)[0])

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0]) / 30, batch[1] / 30)

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), lr=0.002)

    def evaluate(self, model, node):
        batches = frames(node)[1].thin(1000).loader(64) if node else ()
        errors = [(model(images).detach() - angles).abs() for images, angles in batches]
        if not errors:
            return {"examples": 0}
        return {"mae": torch.cat(errors).mean().item(), "examples": sum(map(len, errors))}

    def inputs(self):
        return torch.zeros(2, 3, 24, 32, dtype=torch.uint8)
