"""A generated classifier whose cars meet the classes in other shares than their fleet."""

from functools import cache

import torch
from pydantic import BaseModel
from torch import nn

from hetertrain import Task
from hetertrain_lab.driving import shuffled_batches

INPUTS, CLASSES, ROWS, HELD_OUT_ROWS = 16, 10, 320, 4000
MAIN_SHARE, RARE_SHARE = 0.9, 0.02
HEAD = "head.weight"


def shares_of(mix, index=None):
    """Return the class shares of a car, or of the whole fleet if there is no ``index``."""
    if mix == "alike":
        return torch.tensor([1 - RARE_SHARE, RARE_SHARE])
    common = CLASSES - (mix == "rare")
    shares = torch.full((common,), 1 / common)
    if index is not None:
        shares *= 1 - MAIN_SHARE
        shares[index % common] += MAIN_SHARE
    if mix == "rare":
        return torch.cat([(1 - RARE_SHARE) * shares, torch.tensor([RARE_SHARE])])
    return shares


@cache
def rows(mix, index=None):
    """Return a car's inputs and labels, or the held-out ones. The classes overlap."""
    centres = 0.7 * torch.randn(CLASSES, INPUTS, generator=torch.Generator().manual_seed(0))
    random = torch.Generator().manual_seed(1 if index is None else 2 + index)
    count = HELD_OUT_ROWS if index is None else ROWS
    labels = torch.multinomial(shares_of(mix, index), count, replacement=True, generator=random)
    return centres[labels] + torch.randn(count, INPUTS, generator=random), labels


class SkewedCars(Task):
    headline_metric, headline_direction = "error", "min"

    class Parameters(BaseModel):
        mix: str = "own"
        """With ``own``, each car has a main class. With ``rare``, the last class is also rare on
        every car. With ``alike``, all cars have the same two classes, of which one is rare."""
        has_batch_norm: bool = False

    def model(self):
        norm = [nn.BatchNorm1d(32)] if self.parameters.has_batch_norm else []
        model = nn.Sequential(nn.Linear(INPUTS, 32), *norm, nn.ReLU())
        model.add_module("head", nn.Linear(32, len(shares_of(self.parameters.mix))))
        return model

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, fused=True)

    def examples(self, _node):
        return ROWS

    def train_batches(self, node):
        own = rows(self.parameters.mix, int(node.labels["index"]))
        return shuffled_batches(*own, 32, node.order_seed)

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model, _node=None):
        inputs, labels = rows(self.parameters.mix)
        logits = model(inputs)
        return {
            "error": (logits.argmax(1) != labels).float().mean().item(),
            "cross_entropy": nn.functional.cross_entropy(logits, labels).item(),
            "examples": len(labels),
        }
