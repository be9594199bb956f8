"""The loss and the learning rate of a simulated fleet's steps, over time."""

from array import array
from dataclasses import dataclass

import numpy as np

POINTS = 60


@dataclass(frozen=True, slots=True)
class TrainingCurves:
    """Pairs of a time and a value. Each value is the mean of all vehicles' steps near that time."""

    loss: tuple[tuple[float, float], ...] = ()
    learning_rate: tuple[tuple[float, float], ...] = ()


class StepLog:
    """Collects steps as they are computed. A simulation knows their times only afterwards."""

    def __init__(self) -> None:
        self._times, self._losses, self._rates = array("d"), array("d"), array("d")

    def add(self, loss: float, learning_rate: float) -> None:
        """Record one step."""
        self._losses.append(loss)
        self._rates.append(learning_rate)

    def place(self, began: float, ended: float) -> None:
        """Spread the steps since the previous call evenly over this interval."""
        self._times.extend(np.linspace(began, ended, len(self._losses) - len(self._times) + 1)[1:])

    def curves(self) -> TrainingCurves:
        """Average the placed steps in groups of equal size, in the order of their times."""
        if not self._times:
            return TrainingCurves()
        groups = np.array_split(np.argsort(self._times), min(POINTS, len(self._times)))
        times, losses, rates = (
            [float(values[group].mean()) for group in groups]
            for values in map(np.array, (self._times, self._losses, self._rates))
        )
        return TrainingCurves(*(tuple(zip(times, each, strict=True)) for each in (losses, rates)))
