"""Trips of evenly sampled signals, their held-out split, and their windows."""

import operator
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from pathlib import Path
from typing import SupportsIndex

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hetertrain._data.logs.folders import normalised
from hetertrain._data.logs.log import Rows
from hetertrain._data.logs.samples import TripSamples
from hetertrain._data.logs.split import is_held_out
from hetertrain._data.logs.tabular.table_options import TableOptions
from hetertrain._data.skipped import Skipped
from hetertrain_core.base.errors import LogError, NoDataError, SettingsError, SignalError
from hetertrain_core.protocol.signals.names import unknown_signal
from hetertrain_core.protocol.signals.timing import ROUNDING_SECONDS


@dataclass(frozen=True, slots=True, eq=False)
class Trip:
    """An evenly sampled segment of one log in which every requested signal has a value.

    ``len(trip)`` is the number of rows. ``trip["Speed"]`` is one signal's column, of shape (rows,),
    and raises ``SignalError`` for an unknown name.
    """

    path: Path
    """The file that the trip was read from."""
    key: str
    """The key that ``Trips.split`` passes to ``is_held_out``. The trips of one drive share a key,
    even across files."""
    start: float
    """The time of the first row in seconds, since 1970 if the file has a date."""
    rate: float
    """The trip's sampling rate, in rows per second."""
    signals: tuple[str, ...]
    """The signals' names, in the order of the columns of ``values``."""
    values: Rows = field(repr=False)
    """The trip's samples, as a read-only float32 array of shape (rows, signals). All are finite."""
    _samples: TripSamples | None = field(default=None, repr=False)

    @property
    def times(self) -> NDArray[np.float64]:
        """The time of each row in seconds, on the clock of ``start``, with shape (rows,)."""
        return self.start + np.arange(len(self)) / self.rate

    def __len__(self) -> int:
        return len(self.values)

    def __getitem__(self, signal: str) -> Rows:
        if signal not in self.signals:
            raise SignalError(unknown_signal(signal, self.signals)).data_free()
        return self.values[:, self.signals.index(signal)]

    def at(self, times: ArrayLike, *, exact: bool = False) -> Rows:
        """Return the trip's latest row at any times, which is up to ``1 / rate`` s old.

        Args:
            times: seconds on the clock of ``start``, as one number or with shape (times,).
            exact: whether to return each signal's latest valid sample instead, whatever the rate.
                Use it to label camera frames or other events.

        Returns:
            A float32 array of shape (signals,) or (times, signals). It is NaN for a time outside
            the trip, or at which a signal has no valid sample.

        Raises:
            LogError: with ``exact``, the trip or its log has changed since ``read_trips``.
        """
        if exact:
            if (samples := samples_of(self)) is None:
                raise LogError("only an unchanged trip of read_trips has exact samples")
            found = samples.at(np.asarray(times, np.float64).ravel())
            return found.values.reshape(*np.shape(times), len(self.signals))
        places = (np.asarray(times, np.float64) - self.start) * self.rate
        slack = ROUNDING_SECONDS * self.rate
        is_inside = (places >= -slack) & (places <= len(self) - 1 + slack)
        rows = self.values[np.where(is_inside, places + slack, 0).astype(np.intp)]
        return np.where(is_inside[..., None], rows, np.float32("nan"))

    def windows(self, length: int, step: int = 1) -> Windows:
        """Return the trip's windows as a data set, which is empty if the trip is too short.

        Args:
            length: the number of rows in a window.
            step: the number of rows from the start of one window to the start of the next.

        Raises:
            SettingsError: ``length`` or ``step`` is not a positive integer.
        """
        return Windows([self], length, step, len(self.signals))


def samples_of(trip: Trip) -> TripSamples | None:
    """Return a trip's raw samples, unless a program has made or changed its rows."""
    if (samples := trip._samples) is None or trip.values is not samples.values:
        return None
    return samples if (trip.start, trip.rate) == (samples.start, samples.rate) else None


def logs_of(trips: Iterable[Trip] | None) -> dict[Path, TableOptions]:
    """Return the absolute paths of all logs that were read with these trips, and their options."""
    readings = dict.fromkeys(each.logs for each in map(samples_of, trips or ()) if each)
    return {normalised(path): each.table for each in readings for path in each.paths}


class Windows:
    """A data set of signal windows for a ``DataLoader``, which ``Trips.windows`` returns.

    An item is a float32 array of shape (length, signals). A slice such as ``windows[:]`` is an
    array of shape (windows, length, signals). Both are copies.
    """

    def __init__(self, trips: Sequence[Trip], length: int, step: int, num_signals: int) -> None:
        if not all(isinstance(each, int | np.integer) and each > 0 for each in (length, step)):
            raise SettingsError(
                f"length and step count rows, from 1: not {length} and {step}"
            ).data_free()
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
        """Return the trip that contains a window, and the index of the window's first row in it.

        Args:
            index: the window's position in this data set.
        """
        number = range(len(self))[operator.index(index)]
        place = bisect_right(self._firsts, number) - 1
        return self._trips[place], (number - self._firsts[place]) * self._step


@dataclass(frozen=True, slots=True, eq=False)
class Trips:
    """A sequence of ``Trip`` objects in the order of their files, which ``read_trips`` returns."""

    trips: tuple[Trip, ...] = field(repr=False)
    """The trips as a tuple."""
    signals: tuple[str, ...]
    """The signals' names, in the order of each trip's columns."""
    units: tuple[str, ...]
    """The unit of each signal. A unit is empty if it was not requested and no file states it."""
    rate: float
    """The sampling rate of all trips, in rows per second."""
    skipped: tuple[Skipped, ...] = ()
    """A report for each file that was skipped in whole or in part, or that has warnings."""
    is_held_out: bool = False
    """Whether these trips are the held-out side of a ``split``."""

    def __len__(self) -> int:
        return len(self.trips)

    def __iter__(self) -> Iterator[Trip]:
        return iter(self.trips)

    def __getitem__(self, index: int) -> Trip:
        return self.trips[index]

    @property
    def seconds(self) -> float:
        """The total duration of the trips, in seconds."""
        return sum(map(len, self.trips)) / self.rate

    def split(self, held_out: float = 0.2) -> tuple[Trips, Trips]:
        """Split the trips into a training set and a held-out set.

        Each drive's key decides its side, so with few drives one side may be empty.

        Args:
            held_out: the approximate fraction of drives to hold out, from 0 to 1.

        Returns:
            The training trips and the held-out trips, in this order.
        """
        held = {key for key in {trip.key for trip in self} if is_held_out(key, held_out)}
        return (
            replace(self, trips=tuple(trip for trip in self if trip.key not in held)),
            replace(self, trips=tuple(trip for trip in self if trip.key in held), is_held_out=True),
        )

    def windows(self, length: int, step: int = 1) -> Windows:
        """Cut the trips into windows. No window spans two trips.

        Args:
            length: the number of rows in a window.
            step: the number of rows from the start of one window to the start of the next.

        Returns:
            A data set of float32 arrays of shape (length, signals). For held-out trips it may be
            empty, so that a vehicle can train before it can evaluate.

        Raises:
            NoDataError: the trips are not held out, and give no window. A vehicle then tries again
                later.
            SettingsError: ``length`` or ``step`` is not a positive integer.
        """
        windows = Windows(self.trips, length, step, len(self.signals))
        if len(windows) or self.is_held_out:
            return windows
        if not self.trips:
            raise NoDataError(
                "every trip so far is held out, or left out by the task: training needs more trips"
            )
        raise NoDataError(
            f"no trip for training has {length} rows ({length / self.rate:g} s) without a gap yet. "
            "If a signal is sent rarely, raise hold_seconds"
        ).data_free()
