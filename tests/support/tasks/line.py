"""A task that fits a line."""

import torch
from torch import nn

from hetertrain._task import Task

INPUTS = torch.linspace(-1, 1, 64)[:, None]


class Line(Task):
    """Its model is exact from the start."""

    headline_metric, headline_direction = "mse", "min"
    targets, batch = INPUTS, 64
    wrap = unwrap = staticmethod(lambda output: output)

    def model(self, _node):
        layer = nn.Linear(1, 1)
        nn.init.ones_(layer.weight)
        nn.init.zeros_(layer.bias)
        layer.register_forward_hook(lambda _module, _inputs, output: self.wrap(output))
        return layer

    def train_batches(self, _node):
        return [(INPUTS, INPUTS)]

    def examples(self, _node):
        return 64

    def loss(self, model, batch):
        return (model(batch[0]) - batch[1]).square().mean()

    def evaluate(self, model, _node):
        outputs = torch.cat([self.unwrap(model(part)) for part in INPUTS.split(self.batch)])
        return {"mse": (outputs - self.targets).square().mean()}

    def optimizer(self, model):
        return torch.optim.Adam(model.parameters(), 0.01)
