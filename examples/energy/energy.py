"""Estimates the battery energy (Wh) or fuel (ml) that a car uses in one minute of driving."""

import torch
from torch import nn

from hetertrain import Task, read_columns

# Each input's typical value and scale: round figures for a car in town, not fleet statistics.
INPUTS = {"weight_kg": (1500, 1000), "litres": (2, 2), "minute": (5, 10), "temperature": (15, 20)}
INPUTS |= {"metres": (500, 500), "top_kmh": (50, 50), "standing_s": (15, 30)}
INPUTS |= {"gain_j_kg": (100, 100), "loss_j_kg": (100, 100), "hybrid": (0, 1)}
DEFAULTS = {"litres": 2, "temperature": 15, "hybrid": 0}
TARGET_SCALE = 30


class Network(nn.Sequential):
    def forward(self, minutes):  # Scales inside, so that the ONNX file works in real units.
        typical, scale = minutes.new_tensor(list(INPUTS.values())).T
        return TARGET_SCALE * super().forward((minutes - typical) / scale)


class Energy(Task):
    headline_metric = "mae"
    headline_direction = "min"

    def model(self, node):
        return Network(nn.Linear(len(INPUTS), 16), nn.SiLU(), nn.Linear(16, 1))

    def inputs(self):
        return torch.tensor([[float(typical) for typical, _ in INPUTS.values()]] * 2)

    def train_batches(self, node):
        return torch.utils.data.DataLoader(split(node)[0], batch_size=64, shuffle=True)

    def examples(self, node):
        return len(split(node)[0])

    def loss(self, model, batch):
        return nn.functional.l1_loss(model(batch[:, :-1]), batch[:, -1:]) / TARGET_SCALE

    def evaluate(self, model, node):
        if not len(held_out := split(node)[1]):
            return {"examples": 0}
        return {"mae": TARGET_SCALE * self.loss(model, held_out).item(), "examples": len(held_out)}

    def optimizer(self, model):
        return torch.optim.Adam(model.parameters(), lr=0.03)


def split(node):
    """Return the car's training and held-out minutes: the inputs, then the target."""
    files = sorted(node.data_directory.glob("*.csv"))
    if not (tables := [table for table in map(read_columns, files) if table]):
        raise FileNotFoundError(f"no CSV file with rows in {node.data_directory}")
    names = [*INPUTS, "fuel_ml" if "fuel_ml" in tables[0] else "energy_wh"]
    minutes = torch.cat([torch.tensor(t.numbers(names, DEFAULTS)).float() for t in tables])
    is_hybrid = ["HEV" in kind for t in tables for kind in t.texts("kind")]
    minutes[:, names.index("hybrid")] = torch.tensor(is_hybrid)
    is_held_out = torch.cat([torch.tensor(t.numbers("trip") % 5 == 0) for t in tables])
    is_held_out &= ~is_held_out.all()  # A car always keeps something to train on.
    return minutes[~is_held_out], minutes[is_held_out]
