"""A generated regression whose cars can have a faulty input. It is evaluated on healthy rows."""

from functools import cache

import torch
from pydantic import BaseModel
from torch import nn

from hetertrain import Task
from hetertrain_lab.driving import shuffled_batches

ROWS = 320
SENSOR_FAULTS = {
    "stuck": lambda values: torch.full_like(values, 50.0),
    "unit": lambda values: 1000 * values,
    "nan": lambda values: values.index_fill(0, torch.arange(0, ROWS, 64), torch.nan),
}


@cache
def rows(seed, count=ROWS, spread=0.3):
    """Return a car's inputs and targets. The means of its inputs differ from the other cars'."""
    random = torch.Generator().manual_seed(seed)
    x = torch.randn(count, 4, generator=random) + spread * torch.randn(4, generator=random)
    y = 0.7 * x[:, :1] + 0.5 * x[:, 1:2].abs() - 0.4 * (x[:, 2:3] + x[:, 3:]).tanh()
    return x, y + 0.15 * torch.randn(count, 1, generator=random)


class FaultyCars(Task):
    """A car with the label ``fault`` has that entry of ``SENSOR_FAULTS`` in its first input."""

    headline_metric, headline_direction = "error", "min"

    class Parameters(BaseModel):
        model: str = "sgd"
        """``sgd`` has no BatchNorm, and ``adamw`` has."""

    def model(self):
        norm = [nn.BatchNorm1d(32)] if self.parameters.model == "adamw" else []
        return nn.Sequential(nn.Linear(4, 32), *norm, nn.ReLU(), nn.Linear(32, 1))

    def optimizer(self, model):
        if self.parameters.model == "adamw":
            return torch.optim.AdamW(model.parameters(), 3e-3, fused=True)
        return torch.optim.SGD(model.parameters(), 0.02, fused=True)

    def examples(self, _node):
        return ROWS

    def train_batches(self, node):
        x, y = rows(1 + int(node.labels["index"]))
        if (spoil := SENSOR_FAULTS.get(node.labels.get("fault"))) is not None:
            x = torch.cat([spoil(x[:, :1]), x[:, 1:]], 1)
        return shuffled_batches(x, y, 32, node.order_seed)

    def loss(self, model, batch):
        return nn.functional.smooth_l1_loss(model(batch[0]), batch[1])

    def evaluate(self, model, _node=None):
        x, y = rows(0, 1000, 0.0)
        return {"error": (model(x) - y).square().mean().sqrt().item(), "examples": len(y)}
