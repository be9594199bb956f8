"""The model of stepping nodes as a task, for a cloud that evaluates or exports it, and for an agent
that must start a trainer of its own.
"""

import torch
from pydantic import BaseModel, Field

from hetertrain import Task
from tests.support.processes.stepping import EXAMPLES, TARGET


class Stepped(Task):
    """Has two parameters, and reads no data."""

    headline_metric, headline_direction = "score", "max"

    class Parameters(BaseModel):
        learning_rate: float = Field(1e-3, gt=0, le=1)

    def model(self, _node):
        return torch.nn.Linear(1, 1)

    def inputs(self):
        return torch.zeros(2, 1)

    def train_batches(self, _node):
        return [torch.full((1,), TARGET)] * EXAMPLES

    def examples(self, _node):
        return EXAMPLES

    def loss(self, model, batch):
        return ((model.weight - batch) ** 2 + (model.bias - batch) ** 2).mean()

    def evaluate(self, model, node):
        weight, bias = (1 - abs(TARGET - each.item()) / TARGET for each in model.parameters())
        return {"score": (weight + bias) / 2} | ({"score_bias": bias} if node is None else {})

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), self.parameters.learning_rate)
