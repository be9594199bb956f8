"""Writes small tasks that differ in how they split a table."""

import numpy as np
import pandas as pd

TASK = """
import random, time, uuid
from functools import cache

import numpy as np
import pandas as pd
import torch
from sklearn.model_selection import train_test_split
from torch import nn
from torch.utils.data import DataLoader, random_split

from hetertrain import Task, is_held_out


def read(node):
    table = pd.read_csv(node.data_directory / "data.csv")
    return torch.tensor(table[["a", "b", "y", "trip"]].values).float()


def cut(rows, order=None):
    rows = rows if order is None else rows[list(order)]
    return rows[: len(rows) * 3 // 4], rows[len(rows) * 3 // 4 :]


def by_trip(rows):
    is_held = torch.tensor([is_held_out(str(int(trip))) for trip in rows[:, 3]])
    return rows[~is_held], rows[is_held]


def scaled(training, held_out):
    return [(part - training.mean(0)) / training.std(0) for part in (training, held_out)]


def split(node):
    rows = read(node)
    return {split}


class Table(Task):
    headline_direction = "min"

    def model(self):
        return nn.Sequential(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, 1))

    def parts(self, node):
        return split(node)

    def train_batches(self, node):
        return DataLoader(self.parts(node)[0], 16, shuffle=True)

    def examples(self, node):
        return len(self.parts(node)[0])

    def error(self, model, rows):
        return (model(rows[:, :2])[:, 0] - rows[:, 2]).abs().mean()

    def loss(self, model, batch):
        return self.error(model, batch)

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.05)

    def evaluate(self, model, node):
        if node is None or not len(rows := self.parts(node)[1]):
            return dict(examples=0)
        return dict(mae=self.error(model, rows).item(), examples=len(rows))
"""
KEPT = """
    def parts(self, node):
        self.kept = getattr(self, "kept", None) or split(node)
        return self.kept
"""
AUGMENTED = """
    def loss(self, model, batch):
        noise = np.random.default_rng().normal(0, 0.01, batch.shape)
        return self.error(model, batch + torch.tensor(noise).to(batch))
"""


def write_task(folder, split, more=""):
    """Write a task whose function ``split`` returns that expression, with ``more`` at its end."""
    file = folder / "split_task.py"
    file.write_text(TASK.format(split=split) + more)
    return str(file)


def table(cars=1, rows=400, *, levels=0):
    """With ``levels``, the inputs have so many values, and rows repeat."""
    rng, index = np.random.default_rng(0), np.arange(cars * rows)
    a, b = (
        rng.integers(levels, size=(2, len(index))) if levels else rng.normal(size=(2, len(index)))
    )
    return pd.DataFrame({"a": a, "b": b, "y": a - b, "trip": index // 10, "car": index // rows})
