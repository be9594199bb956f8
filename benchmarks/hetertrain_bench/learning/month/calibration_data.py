"""Fleets of classifiers for the measurement of calibration, as their models' logits.

Each model is trained once, on the pooled rows of 30 cars. A case then only chooses rows from its
logits for inputs that it has never seen.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from hetertrain_bench.fashion import DEBIAN_DIRECTORY, NUM_LABELS, read_images

CARS, ROWS = 30, 400
"""A car has this many rows for training, and as many later ones."""
SKEW = 0.3
"""The concentration of the Dirichlet distribution from which a car's class shares come."""
STEPS, BATCH_ROWS = 2000, 128
Labels = NDArray[np.int64]


class Rows(NamedTuple):
    """A model's ``logits``, of shape (rows, classes), and the true ``labels``."""

    logits: NDArray[np.float32]
    labels: Labels

    def draw(self, labels: Labels, rng: np.random.Generator) -> Rows:
        """Return a random row for each of these labels."""
        order, counts = np.argsort(self.labels, kind="stable"), np.bincount(self.labels)
        chosen = order[(np.cumsum(counts) - counts)[labels] + rng.integers(counts[labels])]
        return Rows(self.logits[chosen], labels)


def skewed(rng: np.random.Generator, num: int, classes: int = NUM_LABELS) -> Labels:
    """Draw one car's labels. With more than ten classes, it still meets only a few often."""
    shares = rng.dirichlet(np.full(classes, SKEW * min(1, (NUM_LABELS / classes) ** 0.5)))
    return rng.choice(classes, num, p=shares)


def clothing(seed: int, steps: int) -> Rows:
    """Train a perceptron on skewed cars' Fashion-MNIST at 14 by 14 pixels; score the test images.

    Raises:
        TaskError: the images are not installed.
    """
    rng = np.random.default_rng(seed)
    train, test = (read_images(DEBIAN_DIRECTORY, part) for part in ("train", "t10k"))
    known, unseen = (
        np.asarray(
            (nn.functional.avg_pool2d(each.pixels, 2).flatten(1).numpy() - 0.29) / 0.32, np.float32
        )
        for each in (train, test)
    )
    labels = np.concatenate([skewed(rng, ROWS) for _ in range(CARS)])
    inputs, _ = Rows(known, train.labels.numpy()).draw(labels, rng)
    return Rows(_trained(inputs, labels, (48,), seed, steps)(unseen), test.labels.numpy())


def synthetic(seed: int, steps: int) -> list[Rows]:
    """Return each car's later rows of Synthetic(1, 1), in which it has its own labelling rule
    (Li et al. 2020, arXiv 1812.06127). The model is linear.
    """
    rng, inputs, labels = np.random.default_rng(seed), [], []
    for _ in range(CARS):
        rule, centre = rng.normal(), rng.normal(rng.normal(), 1, 60)
        inputs.append(own := rng.normal(centre, np.arange(1, 61) ** -0.6, (2 * ROWS, 60)))
        scores = own @ rng.normal(rule, 1, (60, NUM_LABELS)) + rng.normal(rule, 1, NUM_LABELS)
        labels.append(scores.argmax(1))
    x, y = np.array(inputs, np.float32), np.array(labels)
    model = _trained(x[:, :ROWS].reshape(-1, 60), y[:, :ROWS].ravel(), (), seed, steps)
    return [Rows(*each) for each in zip(model(x[:, ROWS:]), y[:, ROWS:], strict=True)]


def gaussian(labels: Labels, classes: int, rng: np.random.Generator) -> Rows:
    """Return the best possible logits for equally likely classes, each a Gaussian on its own axis.

    They are far enough apart for about one error in five.
    """
    distance = 0.55 + 1.32 * np.log(classes) ** 0.52 - 0.45 * (classes == 2)
    inputs = rng.standard_normal((len(labels), classes), np.float32)
    inputs[np.arange(len(labels)), labels] += distance
    return Rows(np.float32(distance) * inputs, labels)


def _trained(
    inputs: NDArray[np.float32], labels: Labels, hidden: tuple[int, ...], seed: int, steps: int
) -> Callable[[NDArray[np.float32]], NDArray[np.float32]]:
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    sizes, layers = (inputs.shape[1], *hidden, NUM_LABELS), list[nn.Module]()
    for pair in pairwise(sizes):
        layers += [nn.Linear(*pair), nn.ReLU()]
    model, x, y = nn.Sequential(*layers[:-1]), torch.from_numpy(inputs), torch.from_numpy(labels)
    optimizer = torch.optim.Adam(model.parameters(), 3e-3, fused=True)
    for step, batch in enumerate(torch.randint(len(x), (steps, BATCH_ROWS))):
        optimizer.param_groups[0]["lr"] = 3e-3 * min(1, 2 - 2 * step / steps)
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(x[batch]), y[batch]))
        optimizer.step()
    return lambda unseen: np.asarray(model(torch.from_numpy(unseen)).detach().numpy())
