"""Generated tasks that each have the one property for which a rule exists."""

from functools import cache

import torch
from torch import nn

from hetertrain_bench.learning.stability.data import PIXELS
from hetertrain_bench.learning.stability.tasks import RecipeTask
from hetertrain_lab.built_in import arrived
from hetertrain_lab.digits import NUM_DIGITS
from hetertrain_lab.driving import shuffled_batches
from tests.support.tasks.faulty.faulty_cars import FaultyCars
from tests.support.tasks.faulty.skewed_cars import CLASSES, SkewedCars, rows
from tests.support.tasks.ordinary_models import INPUTS, FewExamples, Loads


class WideAdam(RecipeTask):
    """A wide perceptron learns the recipe ``wide`` with Adam at a high rate."""

    def optimizer(self, model):
        return torch.optim.Adam(model.parameters(), 0.03, fused=True)


class WideAdapters(RecipeTask):
    """Adapters of a frozen network learn the digits of the recipe ``attention``. As in a language
    model, their summary is large beside an update, and the new head begins near zero.
    """

    shared = ("*.down", "*.up", "head.*")

    def model(self, _node=None):
        model = nn.Sequential(*(_Adapted(inputs, 256) for inputs in (PIXELS, *[256] * 5)))
        model.add_module("head", nn.Linear(256, NUM_DIGITS))
        model.head.weight.data *= 0.05
        return model


class _Adapted(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        random = torch.Generator().manual_seed(inputs)
        frozen = torch.randn(inputs, outputs, generator=random) * (2 / inputs) ** 0.5
        self.frozen = nn.Parameter(frozen, requires_grad=False)
        self.down = nn.Parameter(torch.randn(inputs, 1) / inputs**0.5)
        self.up = nn.Parameter(torch.zeros(1, outputs))

    def forward(self, inputs):
        return nn.functional.gelu(torch.addmm(inputs @ self.frozen, inputs @ self.down, self.up))


class Convolutions(RecipeTask):
    """Three layers with BatchNorm learn the digits of the recipe ``deep``."""

    def model(self, _node=None):
        layers = [nn.Unflatten(1, (1, 14, 14)), nn.Conv2d(1, 8, 3, 2), nn.BatchNorm2d(8), nn.ReLU()]
        layers += [nn.Conv2d(8, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten()]
        layers += [nn.Linear(256, 32), nn.BatchNorm1d(32), nn.ReLU()]
        return nn.Sequential(*layers, nn.Linear(32, NUM_DIGITS))


class FaintClasses(SkewedCars):
    """Each car has a main class, which shifts many inputs so little that cars seem alike."""

    def model(self):
        return nn.Sequential(nn.BatchNorm1d(256), nn.Linear(256, CLASSES))

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.01, momentum=0.9, fused=True)

    def train_batches(self, node):
        return shuffled_batches(*_faint_rows(int(node.labels["index"])), 32, node.order_seed)

    def evaluate(self, model, _node=None):
        inputs, labels = _faint_rows(None)
        wrong = model(inputs).argmax(1) != labels
        return {"error": wrong.float().mean().item(), "examples": len(labels)}


@cache
def _faint_rows(car):
    centres = 0.18 * torch.randn(CLASSES, 256, generator=torch.Generator().manual_seed(0))
    _, labels = rows("own", car)
    random = torch.Generator().manual_seed(1 if car is None else 2 + car)
    return centres[labels] + torch.randn(len(labels), 256, generator=random), labels


class ConstantLoads(Loads):
    """BatchNorm scales the raw inputs, of which one is constant in each car."""

    spread, scale, offset = 0.0, 300.0, 5.0

    def model(self, node):
        return nn.Sequential(self.norm(INPUTS), *super().model(node))


class CloseLoads(ConstantLoads):
    """Two of the three cars have similar loads."""

    def own_rows(self, node):
        index = int(node.labels["index"])
        return self.rows((-1.5, -1.0, 1.5)[index], index)


class DeepLoads(Loads):
    """Six layers with BatchNorm, at a rate of SGD that only batch statistics allow."""

    def model(self, _node):
        blocks = ((nn.Linear(n, 16), self.norm(16), nn.ReLU()) for n in (INPUTS, *[16] * 5))
        return nn.Sequential(*(layer for block in blocks for layer in block), nn.Linear(16, 1))

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.03, momentum=0.9, fused=True)


class OffsetLoads(Loads):
    """The inputs are 15 deviations from zero."""

    offset = 15.0


class Memorised(FewExamples):
    """With SGD, the loss on separable examples falls by a constant factor for ever."""

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.05, fused=True)


class Shifted(FaultyCars):
    """The pretrained model's output is off by four, so the model has far to go."""

    def model(self):
        model = super().model()
        model[-1].bias.data -= 4
        return model


class WrongUnit(RecipeTask):
    """The first car's targets are a million times too large."""

    def train_batches(self, node):
        factor = 1e6 if node.labels["index"] == "0" else 1
        return ((inputs, factor * targets) for inputs, targets in super().train_batches(node))


class Roads(Loads):
    """A car's inputs explain its class shares, because one rule gives all cars their labels."""

    def model(self, _node):
        return nn.Linear(20, NUM_DIGITS)

    def own_rows(self, node):
        return _road(int(node.labels["index"]), 0)

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.03, fused=True)

    def evaluate(self, model, _node):
        inputs, labels = map(torch.cat, zip(*(_road(car, 1) for car in range(10)), strict=True))
        return {"error": self.loss(model, (inputs, labels)).item(), "examples": len(labels)}


@cache
def _road(car, part):
    weights = torch.randn(20, NUM_DIGITS, generator=torch.Generator().manual_seed(0))
    centre = torch.randn(20, generator=torch.Generator().manual_seed(1 + car))
    random = torch.Generator().manual_seed(1000 * (1 + part) + car)
    inputs = centre + torch.randn(320, 20, generator=random) * torch.arange(1, 21) ** -0.6
    return inputs, (inputs @ weights).argmax(1)


class FewRows(Loads):
    """Each car has 96 noisy rows and an offset that no input shows, as in a table of real cars."""

    def model(self, _node):
        return nn.Sequential(nn.Linear(8, 16), nn.SiLU(), nn.Linear(16, 1))

    def own_rows(self, node):
        inputs, targets = _noisy_rows(int(node.labels["index"]), 0)
        held = arrived(node, targets[:, 0])
        return inputs[held], targets[held]

    def train_batches(self, node):
        return shuffled_batches(*self.own_rows(node), 32, node.order_seed)

    def optimizer(self, model):
        return torch.optim.Adam(model.parameters(), 0.01, fused=True)

    def evaluate(self, model, _node):
        held_out = [torch.cat(p) for p in zip(*(_noisy_rows(c, 1) for c in range(10)), strict=True)]
        return {"error": self.loss(model, held_out).sqrt().item(), "examples": len(held_out[1])}


@cache
def _noisy_rows(car, part):
    traits = torch.randn(9, generator=torch.Generator().manual_seed(car))
    random = torch.Generator().manual_seed(1000 * (1 + part) + car)
    inputs = 0.7 * traits[:8] + torch.randn(96, 8, generator=random)
    targets = inputs[:, :1] + inputs[:, 1:2].abs() + 0.2 * traits[8]
    return inputs, targets + 0.7 * torch.randn(96, 1, generator=random)
