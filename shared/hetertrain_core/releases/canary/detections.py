"""A detector's counts, from which rules on F1, precision and recall are judged. Pure.

The mean of such scores misleads when events are rare: without an event, F1 is 0 for one false alarm
and for 200, and undefined for none.
"""

from collections.abc import Mapping
from math import nan, sqrt
from typing import Any, NamedTuple

import numpy as np

COUNTS = ("true_positives", "false_positives", "false_negatives")
"""The metrics that a report needs for this."""
COSTS = {"f1": (1, 1), "precision": (2, 0), "recall": (0, 2)}
"""For each score, how many mistakes a false alarm and a miss count as."""
COUNT_MAX = 1e15


class Detections(NamedTuple):
    """The true positives of some predictions, and their mistakes as weighted by ``COSTS``."""

    hits: float = 0.0
    mistakes: float = 0.0

    @classmethod
    def of(cls, metric: str, report: Mapping[str, float]) -> Detections | None:
        """Return a report's counts; None if the metric needs none, or the report lacks them."""
        if metric not in COSTS:
            return None
        hits, alarms, misses = counts = [report.get(name, nan) for name in COUNTS]
        if not all(0 <= each <= COUNT_MAX for each in counts):
            return None
        return cls(hits, COSTS[metric][0] * alarms + COSTS[metric][1] * misses)

    def plus(self, other: Detections, weight: float = 1.0) -> Detections:
        """Return the sum of these counts and ``weight`` times the other ones."""
        return Detections(self.hits + weight * other.hits, self.mistakes + weight * other.mistakes)

    @property
    def size(self) -> float:
        """The score's denominator."""
        return self.hits + self.mistakes / 2

    @property
    def score(self) -> float:
        """The F1, precision or recall; 0 without a hit."""
        return self.hits / self.size if self.hits else 0.0

    @property
    def noise(self) -> float:
        """The score's standard error for independent events, with Laplace's smoothing."""
        score = (self.hits + 1) / (self.size + 2)
        return sqrt(score * (1 - score) / (self.size + 2))


def counts_of(predicted: Any, truth: Any) -> dict[str, float]:
    """Return the ``COUNTS`` of two arrays of classes, in which 1 is positive; NaN if a class is."""
    if np.isnan(predicted).any() or np.isnan(truth).any():
        return dict.fromkeys(COUNTS, nan)
    alarms, events = predicted == 1, truth == 1
    cases = alarms & events, alarms & ~events, ~alarms & events
    return {name: float(each.sum()) for name, each in zip(COUNTS, cases, strict=True)}
