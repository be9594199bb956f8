"""A fleet that gets its task over the air."""

from __future__ import annotations

from pathlib import Path

from tests.support.processes.production import Production

TASK = """
from pathlib import Path

import numpy as np
import torch
from pydantic import BaseModel, Field
from hetertrain import Task


class Parameters(BaseModel):
    rate: float = Field(0.01, gt=0, le=1)


class Slope(Task):
    headline_direction = "max"
    Parameters = Parameters

    def model(self, node):
        return torch.nn.Linear(1, 1)

    def rows(self, node):
        file = node.data_directory / "drive.csv"
        return torch.tensor(np.loadtxt(file, np.float32, delimiter=","))

    def train_batches(self, node):
        return self.rows(node).split(10)

    def examples(self, node):
        return len(self.rows(node))

    def loss(self, model, batch):
        return torch.nn.functional.mse_loss(model(batch[:, :1]), batch[:, 1:])

    def evaluate(self, model, node):
        with torch.no_grad():
            return {"score": 1 - float(self.loss(model, self.rows(node)))}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), self.parameters.rate)
"""


def write_data(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "drive.csv").write_text("".join(f"{i / 50},{i / 25 + 1}\n" for i in range(50)))


def create(fleet: Production, name: str, text: str, *more: str, code: int = 0) -> str:
    file = fleet.directory / f"{name}.py"
    file.write_text(text)
    more = (*more, "--sample", str(fleet.directory / "sample"))
    return fleet.run("job", "create", name, *more, "--task", str(file), "--start", code=code)


def fleet_of(fleet: Production, job: str) -> set[str]:
    return {item[0] for row in fleet.history(job).after(0) for item in row["contributions"]}
