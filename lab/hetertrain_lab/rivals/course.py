"""What is the same for both sides: fleets, data, the target, and how models are scored."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from math import floor, inf
from typing import Literal

import numpy as np

from hetertrain.core.aggregation.update import Checkpoint
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_lab.fashion import DEBIAN_DIRECTORY, deal, read_images
from hetertrain_lab.rivals.learner import Examples, Floats, accuracy, initial_weights


@dataclass(frozen=True, slots=True)
class Node:
    """How fast a node and its link are."""

    step_seconds: float
    bits_per_second: float


FLEETS = {
    # Links are in another order than processors, as in the simulator's scenarios.
    "mixed": tuple(Node(0.02 * 10 ** (i / 7), 1e6 * 50 ** (-i % 8 / 7)) for i in range(8)),
    "equal": (Node(0.04, 1e8),) * 8,
}


@dataclass(frozen=True, slots=True)
class Work:
    """A node's work in a round of FedAvg: so many ``steps``, the steps of so many ``seconds``, or
    those that fit beside its transfers before a ``deadline`` in seconds.
    """

    kind: Literal["steps", "seconds", "deadline"]
    amount: float

    def __str__(self) -> str:
        return f"{self.kind}={self.amount:g}"

    def steps(self, node: Node, model_bytes: int) -> int:
        """Count a node's steps in a round."""
        if self.kind == "steps":
            return int(self.amount)
        transfers = 2 * 8 * model_bytes / node.bits_per_second if self.kind == "deadline" else 0.0
        return max(1, round((self.amount - transfers) / node.step_seconds))


@dataclass(frozen=True, slots=True)
class Finish:
    """What a run needed to reach the target; infinite: it did not."""

    seconds: float = inf
    megabytes: float = inf
    step_slowdown: float | None = None
    """The time that steps took, over the time that they should take; None: not measured."""
    training_share: float | None = None
    """The share of the nodes' time that went into steps."""


@dataclass(frozen=True)
class Course:
    """A fleet, its data, and the accuracy to reach."""

    nodes: tuple[Node, ...]
    train: Examples
    test: Examples
    target: float

    def shares(self, seed: int) -> list[Examples]:
        """Deal the training data by labels (Dirichlet 0.5)."""
        pixels, labels = self.train
        return [(pixels[own], labels[own]) for own in deal(labels, len(self.nodes), seed)]

    def initial(self, seed: int) -> Floats:
        """Draw the first model."""
        return initial_weights(self.train[0].shape[1], seed)

    def is_reached_by(self, weights: Floats) -> bool:
        """Tell whether a model has the target's accuracy on the test data."""
        return accuracy(weights, self._test_pixels, self.test[1]) >= self.target

    @cached_property
    def _test_pixels(self) -> Floats:
        return self.test[0].astype(np.float32) / np.float32(255)


class Referee:
    """Scores a run by the better of its newest and its averaged model, once in each second at
    most: more versions must not mean more lucky draws.
    """

    def __init__(self, course: Course) -> None:
        self._course, self._average, self._second = course, Average(), -1

    def is_finish(self, weights: Floats, seconds: float) -> bool:
        """Take the next global model, made ``seconds`` after the start."""
        mean = self._average.add(Checkpoint(0, weights.copy(), np.empty(0, np.int64))).vector
        if floor(seconds) <= self._second:
            return False
        self._second = floor(seconds)
        return self._course.is_reached_by(mean) or self._course.is_reached_by(weights)


def fashion(part: str) -> Examples:
    """Read ``train`` or ``t10k`` of Fashion-MNIST.

    Raises:
        TaskError: it is not installed.
    """
    images = read_images(DEBIAN_DIRECTORY, part)
    pixels = images.pixels.numpy().reshape(len(images), -1)
    return np.rint(255 * pixels).astype(np.uint8), images.labels.numpy()
