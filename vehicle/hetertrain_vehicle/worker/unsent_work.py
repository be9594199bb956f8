"""What a node has learnt and has put into no update yet, and how much of it still counts.

``LocalModel`` holds the vectors. This module counts the steps, and discounts work that has become
stale, either because newer versions arrived or because its update was refused.
"""

from dataclasses import dataclass, field

import numpy as np

from hetertrain_core import codec
from hetertrain_core.learning.batch_norm.layers import merge_integers
from hetertrain_core.learning.layout import Integers, Range, Vector
from hetertrain_core.learning.policy import WeightPolicy
from hetertrain_core.learning.recipe import RECIPE, Sending
from hetertrain_core.protocol.messages import Trained, Update
from hetertrain_core.protocol.model import Model
from hetertrain_vehicle.worker.local_model import LocalModel


@dataclass(frozen=True, slots=True)
class UnsentProgress:
    """A copy of a node's unsent work, as it is saved for the next start."""

    delta: Vector
    integers: Integers
    steps: int
    examples: int
    version: int = -1
    """The version that it was learnt on; -1 if that is not known."""


@dataclass(slots=True)
class UnsentWork:
    """One node's unsent work. An argument ``version`` is the version that the node trains on."""

    local: LocalModel
    rules: Sending = RECIPE.sending
    steps: int = 0
    seconds: float = 0.0
    """The time spent training since the last update."""
    integers: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """The model's integer tensors, such as batch counters."""
    covers: Range | None = None
    """The values that the trainer trains; None until its first report."""
    has_earlier: bool = False
    """Some of it is from an earlier life, update or turn, and must not be scaled down again."""
    _learnt_on: int = -1
    """The version of the newest unsent step."""
    _weights: WeightPolicy = field(default_factory=WeightPolicy)

    def add(self, report: Trained, version: int) -> None:
        """Count the steps that the trainer has just written into the local vector."""
        self.integers, self.covers = np.asarray(report.integers, np.int64), report.covers
        if report.steps:
            self.steps += report.steps
            self.seconds += report.seconds
            self._learnt_on = version

    def clear(self) -> None:
        """Count from zero, because the work was sent or discarded."""
        self.steps, self.seconds, self.has_earlier = 0, 0.0, False

    def restore(self, progress: UnsentProgress) -> None:
        """Add the work that was saved before the last stop."""
        self.local.learn(codec.Decoded(progress.delta.size, progress.delta))
        self.integers, self._learnt_on = progress.integers, progress.version
        self.steps += progress.steps
        self.has_earlier = progress.steps > 0

    def restore_update(self, update: Update) -> None:
        """Add all of an update that was never sent."""
        self.steps, self.has_earlier = self.steps + update.steps, True
        self.local.learn(codec.parse(update.payload, self.local.size))

    def take_refused(self, update: Update, version: int, max_lag: int, *, is_stale: bool) -> None:
        """Add a refused update: discounted by its lag if it ``is_stale``, and otherwise damped."""
        refused = codec.parse(update.payload, codec.announced_size(update.payload))
        discount = self._discount(update.base_version, version, max_lag)
        self.local.learn(refused.scaled(discount if is_stale else self.rules.late_damping))
        if not self.steps:
            self._learnt_on = update.base_version if is_stale else version
        self.steps, self.has_earlier = max(self.steps + update.steps * is_stale, 1), True

    def move_to(self, model: Model, version: int) -> float:
        """Adopt a new version's integers and weighing, and return the share of the unsent work that
        still counts on it. The caller rebases the vectors.
        """
        self._weights, max_lag = model.config.weights, model.config.policy.max_lag
        integers = model.checkpoint.integers
        is_first = self.integers.shape != integers.shape
        self.integers = integers if is_first else merge_integers(integers, self.integers)
        if not self.steps:
            return 1.0
        before = self._discount(self._learnt_on, version, max_lag)
        return min(1.0, self._discount(self._learnt_on, model.version, max_lag) / before)

    def _discount(self, base: int, version: int, max_lag: int) -> float:
        """Return what work that began on version ``base`` counts for on ``version``. Only work that
        an aggregator would refuse as too stale is discounted here.
        """
        lag = version - base
        is_stale = base >= 0 and lag > max_lag
        return self._weights.discount(lag) if is_stale else 1.0
