"""A generated regression whose cars can have a faulty sensor. The cloud has healthy rows."""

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
    "nan": lambda values: values.index_fill(0, torch.arange(0, len(values), 64), torch.nan),
}
TARGET_FAULTS = {
    "target_stuck": torch.zeros_like,
    "target_unit": lambda values: 1000 * values,
    "target_sign": torch.neg,
    "target_tenfold": lambda values: 10 * values,
    "target_offset": lambda values: values + 20,
}
BUS = "bus"
"""No fault: a healthy vehicle with other inputs, for which the target follows another rule."""


@cache
def rows(seed, count=ROWS, spread=0.3):
    """Return a car's inputs and targets. The means of its inputs differ from the other cars'."""
    random = torch.Generator().manual_seed(seed)
    x = torch.randn(count, 4, generator=random) + spread * torch.randn(4, generator=random)
    y = 0.7 * x[:, :1] + 0.5 * x[:, 1:2].abs() - 0.4 * (x[:, 2:3] + x[:, 3:]).tanh()
    return x, y + 0.15 * torch.randn(count, 1, generator=random)


def logged(node, seed, count=ROWS):
    """Return rows as the car's sensors give them."""
    (x, y), fault = rows(seed + int(node.labels["index"]), count), node.labels.get("fault")
    if fault in SENSOR_FAULTS:
        return torch.cat([SENSOR_FAULTS[fault](x[:, :1]), x[:, 1:]], 1), y
    if fault == BUS:
        return x + torch.tensor([0.0, 0.0, 0.0, 5.0]), 4 + y
    return x, TARGET_FAULTS[fault](y) if fault in TARGET_FAULTS else y


def network(kind):
    norm = [nn.BatchNorm1d(32)] if kind == "adamw" else []
    return nn.Sequential(nn.Linear(4, 32), *norm, nn.ReLU(), nn.Linear(32, 1))


@cache
def pretrained(kind):
    """Return the weights of a network that has been trained on other healthy rows."""
    x, y = rows(10_000, 256)
    with torch.random.fork_rng(), torch.enable_grad():
        torch.manual_seed(0)
        model = network(kind)
        optimizer = torch.optim.Adam(model.parameters(), 1e-2)
        for _ in range(100):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
    return model.state_dict()


class FaultyCars(Task):
    """A car's label ``fault`` names what is wrong with its first input or its target."""

    headline_metric, headline_direction = "error", "min"

    class Parameters(BaseModel):
        model: str = "sgd"
        """``sgd`` has no BatchNorm, and ``adamw`` has."""
        is_pretrained: bool = False

    def model(self):
        model = network(self.parameters.model)
        if self.parameters.is_pretrained:
            model.load_state_dict(pretrained(self.parameters.model))
        return model

    def optimizer(self, model):
        if self.parameters.model == "adamw":
            return torch.optim.AdamW(model.parameters(), 3e-3, fused=True)
        return torch.optim.SGD(model.parameters(), 0.02, fused=True)

    def examples(self, _node):
        return ROWS

    def train_batches(self, node):
        return shuffled_batches(*logged(node, 1), 32, node.order_seed)

    def loss(self, model, batch):
        return nn.functional.smooth_l1_loss(model(batch[0]), batch[1])

    def evaluate(self, model, node=None):
        x, y = rows(0, 1000, 0.0) if node is None else logged(node, 5000, 100)
        return {"error": (model(x) - y).square().mean().sqrt().item(), "examples": len(y)}
