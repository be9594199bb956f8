"""A regression with the default export, and a bias that each node trains for itself."""

import torch
from torch import nn

from hetertrain import Task
from tests.support.tasks.exported.exporting import Line


class Personal(Line):
    local, export = ("0.bias",), Task.export

    def model(self):
        model = super().model()
        model[0].bias = nn.Parameter(torch.zeros(1))
        return model
