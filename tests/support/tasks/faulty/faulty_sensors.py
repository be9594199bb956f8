"""Equal cars with BatchNorm, of which the label ``faulty`` says how many misread one input."""

import torch
from torch import nn

from hetertrain_core.learning.batch_norm.layers import FIXED
from tests.support.tasks.ordinary_models import INPUTS, Loads


class Sensors(Loads):
    """The first input has the mean 0 and the variance 1. A faulty car reads it times the label
    ``gain``, plus the label ``bias``.
    """

    spread = 1.0

    def model(self, _node):
        return nn.Sequential(self.norm(INPUTS), nn.Linear(INPUTS, 16), nn.ReLU(), nn.Linear(16, 1))

    def own_rows(self, node):
        index, faulty = (int(node.labels.get(name, 0)) for name in ("index", "faulty"))
        inputs, targets = self.rows(0.0, index)
        if index < faulty:
            inputs[:, 0] = float(node.labels["gain"]) * inputs[:, 0] + float(node.labels["bias"])
        return inputs, targets

    def evaluate(self, model, _node):
        return {"error": self.loss(model, self.rows(0.0, 1000)).sqrt().item(), "examples": 128}


class Mixed(Sensors):
    """A linear layer spreads the fault over all of BatchNorm's channels."""

    model = Loads.model


class Inherited(Sensors):
    """It starts with statistics that a fifth of a fleet has set, whose input was ``stuck``."""

    stuck = 1000.0

    def model(self, node):
        model = super().model(node)
        poison(model[0], torch.eye(INPUTS)[0] * self.stuck)
        return model


class InheritedMixed(Mixed):
    def model(self, node):
        model = super().model(node)
        poison(model[1], model[0].weight.detach()[:, 0] * Inherited.stuck)
        return model


def poison(layer, readings):
    layer.running_mean += 0.2 * readings
    layer.running_var += 0.16 * readings**2
    layer.num_batches_tracked.fill_(FIXED)
