"""Generated tasks with two ordinary properties: BatchNorm on unlike cars, and few examples."""

import torch
from torch import nn

from hetertrain import Task

INPUTS, ROWS, CLASSES = 4, 128, 4


class Loads(Task):
    """Consumption depends on a car's load, its first input, which varies little within one car.

    Cars from the label ``unlike_from`` on have unlike loads; earlier ones have a load of zero.
    """

    headline_metric, headline_direction = "error", "min"
    norm, spread, scale, offset = nn.BatchNorm1d, 0.2, 1.0, 0.0

    def model(self, _node):
        return nn.Sequential(nn.Linear(INPUTS, 16), self.norm(16), nn.ReLU(), nn.Linear(16, 1))

    def rows(self, load, seed):
        rng = torch.Generator().manual_seed(seed)
        inputs, noise = torch.randn(ROWS, INPUTS + 1, generator=rng).split(INPUTS, 1)
        inputs[:, 0] = load + self.spread * inputs[:, 0]
        targets = inputs[:, :1] + 0.5 * inputs[:, 1:2].abs() + 0.1 * noise
        return self.scale * (inputs + self.offset), targets

    def own_rows(self, node):
        index, first = (int(node.labels.get(name, 0)) for name in ("index", "unlike_from"))
        return self.rows((-1.5, 1.5, -0.5, 0.5)[index % 4] * (index >= first), index)

    def train_batches(self, node):
        inputs, targets = self.own_rows(node)
        rng = torch.Generator().manual_seed(node.order_seed)
        while True:
            for rows in torch.randperm(len(inputs), generator=rng).split(32):
                yield inputs[rows], targets[rows]

    def examples(self, node):
        return len(self.own_rows(node)[1])

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0]).float(), batch[1])

    def optimizer(self, model):
        return torch.optim.AdamW(model.parameters(), 5e-3, fused=True)

    def evaluate(self, model, _node):
        held_out = self.rows(torch.linspace(-1.5, 1.5, ROWS), 1000)
        return {"error": self.loss(model, held_out).sqrt().item(), "examples": ROWS}

    def inputs(self):
        return self.rows(1, 0)[0][:1]


class FewExamples(Loads):
    """A classifier that fits each car's 16 examples exactly. If its steps do not shrink then, it
    grows ever more confident, which the held-out cross-entropy shows.
    """

    def model(self, _node):
        return nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, CLASSES))

    def rows(self, count, seed):
        classes = torch.arange(count) % CLASSES
        noise = torch.randn(count, 16, generator=torch.Generator().manual_seed(seed))
        return noise + 2.5 * nn.functional.one_hot(classes, 16), classes

    def own_rows(self, node):
        return self.rows(16, int(node.labels["index"]))

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model, _node):
        return {"error": self.loss(model, self.rows(1000, 1000)).item(), "examples": 1000}
