"""The baseline server, which merges updates as FedAvg, FedAdam or FedBuff does.

FedAvg with server momentum and FedAdam are those of Reddi et al. 2020 (arXiv 2003.00295), and
FedBuff is that of Nguyen et al. 2022 (arXiv 2106.06639). The caller decides who trains when, and
when a round or buffer is full. ``turns`` does so for cars that train on their trips.
"""

from dataclasses import replace
from math import sqrt
from typing import NamedTuple

import numpy as np

from hetertrain_core.learning.layout import Marks, Vector
from hetertrain_core.protocol.model import Checkpoint


class StepRule(NamedTuple):
    """How a round's mean update moves the model. The default is plain FedAvg."""

    rate: float = 1.0
    memory: float = 1.0
    """The momentum is ``1 - 1 / memory``, as a running mean of the updates."""
    floor: float | None = None
    """With a value, the step is Adam's without a correction of its bias, and this is added to the
    divisor."""
    decay: float = 0.99
    """Adam's second moment keeps this share of its value in each step."""


class Server:
    """Holds the global model, and the updates of the open round."""

    def __init__(self, initial: Checkpoint, buffers: Marks | None = None) -> None:
        """``buffers`` marks the values that are statistics, as ``ParameterLayout.buffers`` does."""
        self.model = initial
        self.senders: list[str] = []
        """The sender of each update in the open round."""
        self._buffers = np.flatnonzero(() if buffers is None else buffers)
        self._sum, self._first, self._second = np.zeros((3, len(initial.vector)), np.float32)
        self._weight = 0.0

    def receive(self, sender: str, local: Vector, base: Checkpoint, weight: float = 1.0) -> None:
        """Take the model that a node has trained from ``base``, with FedBuff's discount if that
        version is stale. ``weight`` is usually the node's number of examples.
        """
        delta, buffers = local - base.vector, self._buffers
        # A stale difference could make a variance negative.
        delta[buffers] = local[buffers] - self.model.vector[buffers]
        delta /= sqrt(1 + self.model.version - base.version)
        self.add(sender, delta, weight)

    def add(self, sender: str, delta: Vector, weight: float = 1.0) -> None:
        """Take an update as it is, of the shape ``(size,)``."""
        self._sum += np.float32(weight) * delta
        self._weight += float(weight)
        self.senders.append(sender)

    def step(self, rule: StepRule) -> Checkpoint:
        """Close the round, which must have an update, and return the next version."""
        assert self.senders, "a round has an update"
        mean, buffers = self._sum / self._weight, self._buffers
        self._sum[:], self._weight, self.senders = 0, 0.0, []
        self._first += (mean - self._first) / rule.memory
        step = rule.rate * self._first
        if rule.floor is not None:
            self._second += (1 - rule.decay) * (mean * mean - self._second)
            step /= np.sqrt(self._second) + rule.floor
        # Statistics never move beyond the nodes' mean, or a variance could become negative.
        step[buffers] = mean[buffers] * (min(rule.rate, 1.0) if rule.floor is None else 1.0)
        model = self.model
        self.model = replace(model, version=model.version + 1, vector=model.vector + step)
        return self.model
