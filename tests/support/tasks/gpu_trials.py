"""A small classifier for the tests of trials and of the cloud on a GPU."""

import torch
from torch import nn
from torch.nn import functional

from hetertrain import Task

WIDTH = 128
SEEN = set()
"""Pairs of a method's name and the type of the device on which it has had a model."""


def rows(seed, count):
    inputs = torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))
    return inputs, inputs[:, :3].argmax(1)


def note(method, model):
    SEEN.add((method, kind := next(model.parameters()).device.type))
    return kind


class Classifier(Task):
    headline_metric, headline_direction = "loss", "min"

    def model(self):
        hidden = nn.Linear(8, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU()
        return nn.Sequential(*hidden, nn.Linear(WIDTH, 3))

    def inputs(self):
        return rows(0, 2)[0]

    def train_batches(self, node):
        inputs, labels = rows(node.seed, 64)
        return list(zip(inputs.split(16), labels.split(16), strict=True))

    def examples(self, _node):
        return 64

    def loss(self, model, batch):
        note("loss", model)
        return functional.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)

    @torch.no_grad()
    def evaluate(self, model, _node):
        device = note("evaluate", model)
        inputs, labels = (each.to(device) for each in rows(10**6, 64))
        return {"loss": functional.cross_entropy(model(inputs), labels).item(), "examples": 64}


def fail_on_gpu(model, fault):
    """Exhaust the GPU's ``memory``, or end its context with a failed ``kernel``."""
    device = next(model.parameters()).device
    if device.type == "cuda" and fault == "memory":
        torch.empty(1 << 42, device=device)
    elif device.type == "cuda":
        labels = torch.full((2,), 7, device=device)
        functional.cross_entropy(torch.zeros(2, 3, device=device), labels).item()
    elif device.type != "cpu" and fault == "memory":
        raise torch.OutOfMemoryError("CUDA out of memory")
    elif device.type != "cpu":
        raise RuntimeError("CUDA error: device-side assert triggered")


def failing(method, fault):
    """Return a classifier whose ``loss`` or ``evaluate`` works only on the CPU."""

    def fail_first(self, model, other):
        fail_on_gpu(model, fault)
        return getattr(Classifier, method)(self, model, other)

    return type("Failing", (Classifier,), {method: fail_first, "__module__": __name__})


class FullInLoss(failing("loss", "memory")):
    pass


class EndedInLoss(failing("loss", "kernel")):
    pass


class FullInEvaluate(failing("evaluate", "memory")):
    pass


class EndedInEvaluate(failing("evaluate", "kernel")):
    pass


class OwnHeads(Classifier):
    """Each vehicle's last layer has its own number of classes."""

    local = ("4.*",)

    def model(self, node):
        model = super().model()
        model[4] = nn.Linear(128, 3 + (node.seed if node else 0))
        return model
