"""Trips of evenly sampled signals, their held-out split, and their windows."""

from __future__ import annotations

import operator
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from pathlib import Path
from typing import SupportsIndex

import numpy as np
from numpy.typing import NDArray

from hetertrain.errors import NoDataError, SettingsError, SignalError
from hetertrain.logs.split import is_held_out
from hetertrain.signals.names import unknown_signal
from hetertrain.skipped import Skipped

Rows = NDArray[np.float32]


@dataclass(frozen=True, slots=True, eq=False)
class Trip:
    """A stretch of one file in which every signal is known; ``trip["Speed"]`` is a column."""

    path: Path
    key: str
    """Decides the split. The trips of one drive share it, also across files."""
    start: float
    """The time of the first row in seconds, since 1970 if the file has a date."""
    rate: float
    """Rows per second."""
    signals: tuple[str, ...]
    values: Rows = field(repr=False)
    """Read-only and finite, of shape (rows, signals)."""

    @property
    def times(self) -> NDArray[np.float64]:
        """The time of each row, in seconds."""
        return self.start + np.arange(len(self)) / self.rate

    def __len__(self) -> int:
        return len(self.values)

    def __getitem__(self, signal: str) -> Rows:
        if signal not in self.signals:
            raise SignalError(unknown_signal(signal, self.signals))
        return self.values[:, self.signals.index(signal)]

    def windows(self, length: int, step: int = 1) -> Windows:
        """Cut it as ``Trips.windows`` does; a short trip gives none."""
        return Windows([self], length, step, len(self.signals))


class Windows:
    """A data set for a ``DataLoader``. An item is a float32 array of shape (length, signals), and a
    slice such as ``windows[:]`` one of shape (windows, length, signals). Both are copies.
    """

    def __init__(self, trips: Sequence[Trip], length: int, step: int, num_signals: int) -> None:
        if not all(isinstance(each, int | np.integer) and each > 0 for each in (length, step)):
            raise SettingsError(f"length and step count rows, from 1: not {length} and {step}")
        self._trips = [trip for trip in trips if len(trip) >= length]
        self._step, self._shape = step, (length, num_signals)
        counts = ((len(trip) - length) // step + 1 for trip in self._trips)
        self._firsts = [0, *accumulate(counts)]

    def __len__(self) -> int:
        return self._firsts[-1]

    def __getitem__(self, index: SupportsIndex | slice) -> Rows:
        if isinstance(index, slice):
            numbers = range(len(self))[index]
            stacked = np.empty((len(numbers), *self._shape), np.float32)
            for place, number in enumerate(numbers):
                stacked[place] = self[number]
            return stacked
        trip, row = self.locate(index)
        return np.array(trip.values[row : row + self._shape[0]])

    def locate(self, index: SupportsIndex) -> tuple[Trip, int]:
        """Return a window's trip, and its first row in that."""
        number = range(len(self))[operator.index(index)]
        place = bisect_right(self._firsts, number) - 1
        return self._trips[place], (number - self._firsts[place]) * self._step


@dataclass(frozen=True, slots=True, eq=False)
class Trips:
    """What ``read_trips`` returns: a sequence of ``Trip``, in the order of their files."""

    trips: tuple[Trip, ...] = field(repr=False)
    signals: tuple[str, ...]
    units: tuple[str, ...]
    """One for each signal; empty: no file states it."""
    rate: float
    skipped: tuple[Skipped, ...] = ()
    """The files that were skipped, of which rows or cells were, or that have warnings."""
    is_held_out: bool = False

    def __len__(self) -> int:
        return len(self.trips)

    def __iter__(self) -> Iterator[Trip]:
        return iter(self.trips)

    def __getitem__(self, index: int) -> Trip:
        return self.trips[index]

    @property
    def seconds(self) -> float:
        """The duration of all trips together."""
        return sum(map(len, self.trips)) / self.rate

    def split(self, held_out: float = 0.2) -> tuple[Trips, Trips]:
        """Return the trips for training and the held-out ones, which are about this share.

        A drive's key decides its side, so with few drives one side may be empty.
        """
        held = {key for key in {trip.key for trip in self} if is_held_out(key, held_out)}
        return (
            replace(self, trips=tuple(trip for trip in self if trip.key not in held)),
            replace(self, trips=tuple(trip for trip in self if trip.key in held), is_held_out=True),
        )

    def windows(self, length: int, step: int = 1) -> Windows:
        """Cut each trip into windows of ``length`` rows, which begin ``step`` rows apart.

        Held-out trips may give none: a vehicle can train before it can evaluate.

        Raises:
            NoDataError: other trips give none; a vehicle then tries again later.
        """
        windows = Windows(self.trips, length, step, len(self.signals))
        if len(windows) or self.is_held_out:
            return windows
        if not self.trips:
            raise NoDataError("every trip so far is held out: training needs more trips")
        raise NoDataError(
            f"no trip for training has {length} rows ({length / self.rate:g} s) without a gap yet. "
            "If a signal is sent rarely, raise hold_seconds"
        )
