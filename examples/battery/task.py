"""Estimates a battery's voltage from its current and temperature."""

import torch
from torch import nn

from hetertrain import SignalTask


class Cell(nn.Module):
    """The voltage falls with the current, by a resistance that depends on the temperature."""

    def __init__(self):
        super().__init__()
        self.drop = nn.Linear(2, 1)
        nn.init.zeros_(self.drop.weight)

    def forward(self, windows):
        load, cold = windows[:, -1, 0] / 100, (20 - windows[:, -1, 1]) / 30
        return 380 - 10 * self.drop(torch.stack([load, load * cold], dim=1))[:, 0]


class Battery(SignalTask):
    signals = {"Battery.Current": "A", "Battery.Temperature": "degC"}  # noqa: RUF012
    rate, window = 20, 1
    target, target_unit = "Battery.Voltage", "V"

    def model(self):
        return Cell()

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.001)
