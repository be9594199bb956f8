"""Small classifiers on a skewed node, and their gradients in a turn with the fleet's shares."""

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from hetertrain import Node, Task
from hetertrain_core.learning.classes.shares import decode_shares, encode_shares
from hetertrain_core.protocol.messages import TrainCommand
from hetertrain_core.protocol.model import plain_integers
from hetertrain_vehicle.trainer.commands import carry_out_command
from hetertrain_vehicle.trainer.trainer import Trainer

X = torch.randn(8, 6, generator=torch.Generator().manual_seed(0))
Y = torch.tensor([0, 0, 1, 0, 2, 0, 1, 0])
"""The last of the four classes is absent."""
COUNTS = np.array([5.0, 2.0, 1.0, 0.0])
FLEET = encode_shares(np.array([0.1, 0.2, 0.3, 0.4]))
HEAD = "head.weight"


class Net(nn.Module):
    def __init__(self, head=None):
        super().__init__()
        self.body, self.head = nn.Linear(6, 8), head or nn.Linear(8, 4)

    def features(self, x):
        return self.body(x).tanh()

    def forward(self, x):
        return self.head(self.features(x))


class Skewed(Task):
    """Its weights stand still, so that each step has the same plain gradient."""

    def model(self, _node):
        return Net()

    def train_batches(self, _node):
        return [(X, Y)]

    def examples(self, _node):
        return len(X)

    def loss(self, model, batch):
        return functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model, _node):
        return {"loss": self.loss(model, (X, Y)).item()}

    def optimizer(self, model):
        return torch.optim.SGD([each for each in model.parameters() if each.requires_grad], 1e-30)


def start(loss=None, model=None, **members):
    """Start a trainer whose task has ``loss(model, x, y)`` and ``model()``."""
    if loss is not None:
        members["loss"] = lambda _task, net, batch: loss(net, *batch)
    if model is not None:
        members["model"] = lambda _task, _node: model()
    return Trainer(type("Mine", (Skewed,), members)(), Node(id="car"))


def turn(trainer, steps=1, heads=(HEAD,), **changes):
    """Train on a version for which the fleet has shares, and return the report."""
    vector, integers = trainer.vector()
    options = {"version": 5, "offsets_classes": True, "classes": dict.fromkeys(heads, FLEET)}
    command = TrainCommand(
        steps=steps, is_fresh=False, integers=plain_integers(integers), **options | changes
    )
    return carry_out_command(trainer, command, vector, skips=True)


def gradient(model):
    found = [each.grad for each in model.parameters() if each.grad is not None]
    return torch.cat([each.flatten().float() for each in found])


def offset_of(weights=COUNTS, labels=8, fleet=FLEET):
    """Return the logarithm of the node's smoothed shares over the fleet's."""
    shares = decode_shares(fleet)
    own = (labels * weights / weights.sum() + 4 * shares) / (labels + 4)
    return torch.tensor(np.log(own / shares), dtype=torch.float32)


def mixed(logits, target, offset, **options):
    """Return a loss of hard labels whose gradient a turn must have."""
    plain = functional.cross_entropy(logits, target, **options)
    return 0.2 * plain + 0.8 * functional.cross_entropy(logits + offset, target, **options)


def gradient_of(model, loss):
    """Return the gradient of ``loss(model)`` outside any turn."""
    model.zero_grad()
    loss(model).backward()
    return gradient(model)
