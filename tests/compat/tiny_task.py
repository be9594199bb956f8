"""A task that every release can train, small enough for its state to be committed."""

import torch

from hetertrain import Task


class Tiny(Task):
    headline_direction = "max"

    def model(self, node=None):  # noqa: ARG002
        layers = torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1)
        return torch.nn.Sequential(*layers)

    def train_batches(self, node):
        generator = torch.Generator().manual_seed(node.seed)
        while True:
            yield torch.randn(16, 4, generator=generator)

    def examples(self, node):
        return 100_000 + 7_000 * int(node.id[-1])

    def loss(self, model, batch):
        return (model(batch)[:, 0] - batch.sum(1)).square().mean()

    def evaluate(self, model, node):  # noqa: ARG002
        return {"score": -float(self.loss(model.eval(), torch.eye(4)).detach())}

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 1e-4)

    def inputs(self):
        return torch.eye(4)
