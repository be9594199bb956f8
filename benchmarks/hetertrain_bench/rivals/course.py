"""What is the same for all sides: fleets, data, the target, and how models are scored."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import floor, inf

import numpy as np

from hetertrain_bench.baselines.server import Server
from hetertrain_bench.fashion import DEBIAN_DIRECTORY, deal, read_images
from hetertrain_bench.rivals.learner import Examples, Floats, Learner, initial_weights, is_right
from hetertrain_cloud.evaluation.evaluator import Average
from hetertrain_core.protocol.model import Checkpoint

SCORED_IMAGES = 500
"""The referee scores so many test images at a time."""
FLARE_SCHEMES = ("FedOptAdam", "FedOptSGD", "Scaffold", "EdgeFedBuff")
"""FLARE's recipes; FedOpt is there with two of PyTorch's optimisers."""
FILTERED_SHARES: dict[float, float] = {8: 0.15, 16: 0.5, 32: 1.0}
"""The share of a model's bytes that each of ``FLARE_FILTERS`` leaves. The first is typical, and
includes FLARE's own headers and requests."""


@dataclass(frozen=True, slots=True)
class Node:
    """How fast a node and its link are."""

    step_seconds: float
    bits_per_second: float
    round_trip_seconds: float = 0.0

    def transfer_seconds(self, num_bytes: int) -> float:
        """Return how long a message takes in one direction."""
        return 8 * num_bytes / self.bits_per_second + self.round_trip_seconds / 2


# Links are in another order than processors, as in the simulator's scenarios.
_MIXED = tuple(Node(0.02 * 10 ** (i / 7), 1e6 * 50 ** (-i % 8 / 7)) for i in range(8))
_DISTANCE_RANKS = (3, 6, 1, 4, 7, 0, 5, 2)
"""An order that follows neither the processors' nor the links'."""
FLEETS = {
    "mixed": _MIXED,
    "far": tuple(
        replace(node, round_trip_seconds=0.1 * 15 ** (rank / 7))
        for node, rank in zip(_MIXED, _DISTANCE_RANKS, strict=True)
    ),
    "equal": (Node(0.04, 1e8),) * 8,
}


@dataclass(frozen=True)
class Setting:
    """One way to run a race."""

    scheme: str
    """A Flower strategy (``FedAvg``, ``FedAvgM``, ``FedAdam``), one of ``FLARE_SCHEMES``, or
    one of our policies."""
    values: Mapping[str, float] = field(default_factory=dict)
    """``learning_rate`` of the nodes; for a peer either ``round_steps`` or ``deadline_seconds``;
    and options of the strategy or policy, by the names that its server takes."""

    def __str__(self) -> str:
        return " ".join(f"{name}={value:g}" for name, value in sorted(self.values.items()))

    def __repr__(self) -> str:
        return f"{self.scheme}({self})"

    @property
    def is_flower(self) -> bool:
        """Whether Flower runs it."""
        return self.scheme in ("FedAvg", "FedAvgM", "FedAdam")

    @property
    def is_flare(self) -> bool:
        """Whether FLARE runs it."""
        return self.scheme in FLARE_SCHEMES

    @property
    def is_peer(self) -> bool:
        """Whether Flower or FLARE runs it."""
        return self.is_flower or self.is_flare

    @property
    def learning_rate(self) -> float:
        """Of the nodes' SGD."""
        return self.values["learning_rate"]

    @property
    def server_options(self) -> dict[str, float]:
        """The values that are not for the nodes."""
        local = ("learning_rate", "round_steps", "deadline_seconds")
        return {name: value for name, value in self.values.items() if name not in local}

    def changed(self, **values: float) -> Setting:
        """Return the setting with some values replaced."""
        return Setting(self.scheme, {**self.values, **values})

    def message_bytes(self, model_bytes: int) -> tuple[int, int]:
        """Return the expected sizes of a node's download and upload in a round."""
        down, up = (FILTERED_SHARES[self.values.get(n, 32)] for n in ("bits_down", "bits_up"))
        if self.scheme == "Scaffold":  # Its controls are metadata, which filters do not touch.
            down, up = down + 1, up + 1
        elif self.scheme == "EdgeFedBuff":
            # No filter applies. Models are lists of nine bytes a value; a device can send float16.
            down, up = 9 / 4, 1 / 2
        return round(down * model_bytes), round(up * model_bytes)

    def round_steps(self, node: Node, model_bytes: int) -> int:
        """Count a node's steps in a peer's round; with a deadline, those that fit beside the
        download and the upload.
        """
        if "round_steps" in self.values:
            return int(self.values["round_steps"])
        transfers = sum(map(node.transfer_seconds, self.message_bytes(model_bytes)))
        return max(1, round((self.values["deadline_seconds"] - transfers) / node.step_seconds))

    def planned_seconds(self, nodes: tuple[Node, ...], model_bytes: int, rounds: int) -> float:
        """Return how long ``rounds`` of a peer take if each waits only for the steps and the link
        of its slowest node. The clock starts after the first download.
        """
        down, up = self.message_bytes(model_bytes)
        first, later = (
            max(
                self.round_steps(node, model_bytes) * node.step_seconds
                + sum(map(node.transfer_seconds, messages))
                for node in nodes
            )
            for messages in ((up,), (down, up))
        )
        return first + (rounds - 1) * later


@dataclass(frozen=True, slots=True)
class Finish:
    """What a run needed to reach the target; infinite: it did not."""

    seconds: float = inf
    megabytes: float = inf
    step_slowdown: float | None = None
    """The time that steps took, over the time that they should take; None: not measured."""
    training_share: float | None = None
    """The share of the nodes' time that went into steps."""
    round_slowdown: float | None = None
    """The time that a peer's rounds took, over what their steps and links allow."""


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

    def learners(self, learning_rate: float, seed: int) -> list[Learner]:
        """Return the nodes' learners, with the batches that they draw in real processes."""
        shares = enumerate(self.shares(seed))
        return [Learner(share, learning_rate, (seed, index)) for index, share in shares]

    def initial(self, seed: int) -> Floats:
        """Draw the first model."""
        return initial_weights(self.train[0].shape[1], seed)

    @cached_property
    def test_pixels(self) -> Floats:
        """The test images, with pixels from 0 to 1."""
        return self.test[0].astype(np.float32) / np.float32(255)


class Referee:
    """Scores a run by the better of its newest and its averaged model, once in each second at
    most: more versions must not mean more lucky draws.
    """

    def __init__(self, course: Course) -> None:
        self._course, self._average, self._second = course, Average(), -1
        self._difficulty = np.full(len(course.test[1]), 0.25)
        """For each test image, a moving share of the models that got it wrong."""

    def is_finish(self, weights: Floats, seconds: float) -> bool:
        """Take the next global model, made ``seconds`` after the start."""
        mean = self._add(weights)
        if floor(seconds) <= self._second:
            return False
        self._second = floor(seconds)
        return self._reaches_target(mean) or self._reaches_target(weights)

    def accuracy(self, weights: Floats) -> float:
        """Take the next global model; return the better of its accuracy and the average's."""
        test = self._course.test_pixels, self._course.test[1]
        return max(float(is_right(each, *test).mean()) for each in (self._add(weights), weights))

    def _add(self, weights: Floats) -> Floats:
        return self._average.add(Checkpoint(0, weights.copy(), np.empty(0, np.int64))).vector

    def _reaches_target(self, weights: Floats) -> bool:
        """Score the hardest images first: most models then fail after a part of them."""
        pixels, labels = self._course.test_pixels, self._course.test[1]
        order, num_possible = np.argsort(-self._difficulty), len(labels)
        for start in range(0, len(labels), SCORED_IMAGES):
            rows = order[start : start + SCORED_IMAGES]
            is_wrong = ~is_right(weights, pixels[rows], labels[rows])
            self._difficulty[rows] = (self._difficulty[rows] + is_wrong) / 2
            num_possible -= int(is_wrong.sum())
            if num_possible / len(labels) < self._course.target:
                return False
        return True


def server_of(weights: Floats) -> Server:
    """Return the baseline server, which stands in for a peer's in virtual time."""
    return Server(Checkpoint(0, weights, np.empty(0, np.int64)))


def fashion(part: str) -> Examples:
    """Read ``train`` or ``t10k`` of Fashion-MNIST.

    Raises:
        TaskError: it is not installed.
    """
    images = read_images(DEBIAN_DIRECTORY, part)
    pixels = images.pixels.numpy().reshape(len(images), -1)
    return np.rint(255 * pixels).astype(np.uint8), images.labels.numpy()
