"""Turns two models' errors into what an application reports, for five kinds of metric."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from hetertrain_bench.learning.verdicts.sources import Values
from hetertrain_core.evaluation.difference import contrast_of
from hetertrain_core.releases.canary.detections import COUNTS
from hetertrain_core.releases.release import WatchRule

PREDICTIONS_A_MINUTE, EVENTS_A_MINUTE = 60, 1 / 300
OWN_LUCK_SHARE = 0.25
"""On this share of the inputs, the two models make their mistakes independently."""


class Metric(NamedTuple):
    """A watched metric, whose expected value is ``offset + slope * error``."""

    watch: str
    offset: float = 0.0
    slope: float = 1.0

    @property
    def rule(self) -> WatchRule:
        """The parsed ``watch``."""
        return WatchRule.parse(self.watch)

    def contrast(self, route: Values) -> float:
        """Return the long-run contrast of a route's errors, which are by model and minute."""
        old, new = (self.offset + self.slope * route.mean(1)).tolist()
        return contrast_of(new, old)

    def reports(self, rng: np.random.Generator, errors: Values) -> dict[str, Values]:
        """Return the reported values by name. Like ``errors``, they are by model and minute."""
        if self.slope == 1:
            return {self.rule.metric: self.offset + errors}
        chances = abs(self.slope) * errors
        if self.rule.metric == "f1":
            events = rng.random(errors.shape[1]) < EVENTS_A_MINUTE
            misses = events * _wrong_share(rng, chances, 1)
            alarms = _wrong_share(rng, EVENTS_A_MINUTE * chances, 1)
            return dict(zip(COUNTS, (events - misses, alarms, misses), strict=True))
        wrong = _wrong_share(rng, chances, PREDICTIONS_A_MINUTE)
        return {self.rule.metric: self.offset + np.sign(self.slope) * wrong}


MAE = Metric("mae <= 1.05 * current for 2h")
NEGATIVE = Metric("nll <= 1.05 * current for 2h", -2.0)
ACCURACY = Metric("accuracy >= 0.995 * current for 2h", 1.0, -0.1)
MISS_RATE = Metric("miss_rate <= 1.05 * current for 2h", 0.0, 1e-4)
F1 = Metric("f1 >= 0.95 * current for 2h", 1.0, -0.2)


def _wrong_share(rng: np.random.Generator, chances: Values, num: int) -> Values:
    luck = rng.random((*chances.shape, num))
    luck = np.where(rng.random(luck.shape[1:]) < OWN_LUCK_SHARE, luck, luck[0])
    return np.asarray((luck < chances[..., None]).mean(2))
