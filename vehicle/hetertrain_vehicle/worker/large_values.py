"""Lets a node's update pass the limit on values, where its training is sound.

An aggregator refuses a value beyond ``Statistics.value_limit``, which follows the fleet's median
norm. A model of prices, or the variance of a load in kg, needs more than the first limit. So a node
whose loss has not exploded clamps such values to what is admitted, and learns the rest again. The
median grows with these updates, and the limit with it, 4- to 16-fold for each version. Any other
node sends what it has, and is refused.
"""

from dataclasses import dataclass, field
from math import inf

from hetertrain_core.learning.policy import VALUE_LIMIT_MIN, Statistics
from hetertrain_core.learning.recipe import RECIPE, Sending


@dataclass(frozen=True, slots=True)
class Clamp:
    """If a value of an update is beyond ±``over``, all are clamped to ±``to``."""

    over: float = inf
    to: float = inf


@dataclass(slots=True)
class LargeValues:
    """What one node knows of its training and of its aggregator's limit."""

    rules: Sending = RECIPE.sending
    _first_loss: float | None = None
    _is_sound: bool = False
    _usual: Statistics = field(default_factory=Statistics)

    def on_loss(self, loss: float | None) -> None:
        """Take the mean loss of some steps. Without two losses, nothing counts as sound."""
        if (first := self._first_loss) is None or loss is None:
            self._first_loss, self._is_sound = loss if first is None else first, False
        else:
            self._is_sound = loss - first <= (self.rules.loss_growth_max - 1) * abs(first)

    def on_version(self, usual: Statistics) -> None:
        """Take the statistics of the version that the next updates start from."""
        self._usual = usual

    def clamp(self) -> Clamp:
        """Return how to bound the update that is being made."""
        if not self._is_sound:
            return Clamp()
        # Half, because the codec may round a value up by two thirds.
        bound = self._usual.value_limit / 2
        to = bound if self._usual.norm_median else self.rules.first_bound
        return Clamp(max(bound, VALUE_LIMIT_MIN), to)
