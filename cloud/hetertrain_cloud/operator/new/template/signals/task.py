"""An anomaly detector: an autoencoder whose error on a window of signals is that window's score."""

import torch
from torch import nn

from hetertrain import SignalTask, metrics

SIGNALS = {"Speed": "m/s", "AccelerationY": "m/s^2", "AngularRateZ": "deg/s"}
MEANS, DEVIATIONS = (15, 0, 0), (6, 1, 4)


class Scorer(nn.Module):
    def __init__(self, size):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(size, 12), nn.SiLU(), nn.Linear(12, size))

    def forward(self, windows):  # (batch, window, signals) in the declared units, to (batch,)
        scaled = ((windows - windows.new_tensor(MEANS)) / windows.new_tensor(DEVIATIONS)).flatten(1)
        return (self.layers(scaled) - scaled).square().mean(1)


class Anomaly(SignalTask):
    signals = SIGNALS  # Vehicles record these, and a release names them as its input.
    rate, window, window_step = 10, 20, 2  # rows a second, in a window, and between two windows
    headline_metric, headline_direction, onnx_outputs = "error", "min", ("score",)

    def model(self):
        return Scorer(self.window * len(self.signals))

    def loss(self, model, batch):
        return model(batch).mean()

    def evaluate(self, model, node):
        scores = model(torch.from_numpy(self.windows(node, held_out=True)[:]))
        return {"error": scores.mean(), "threshold": metrics.quantile(scores, 0.99)}

    def optimizer(self, model):
        return torch.optim.Adam(model.parameters(), lr=3e-3)
