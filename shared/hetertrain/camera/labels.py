"""Matches frames to trips by their time, and explains those that match none."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hetertrain.logs.split import DATED_SECONDS
from hetertrain.logs.trips import Rows, Trips

NO_TRIP = -1
REMEDY = "If the camera's clock differs from the logger's, as local time does, pass offset_seconds."
OUTSIDE = f"Its frames lie outside all signals, and are left out. {REMEDY}"
PARTLY_OUTSIDE = f"Over a minute of its frames lies outside all signals, and is left out. {REMEDY}"
AMBIGUOUS = (
    "Several logs give different signals for some of its frames, which are left out. Give each "
    "drive's log and frames a folder of their own."
)

Times = NDArray[np.float64]


class Labeller:
    """Looks up the signals of frames in a set of trips."""

    def __init__(self, trips: Trips) -> None:
        self._trips = trips
        self._starts = np.array([trip.start for trip in trips])
        self._ends = self._starts + np.array([len(trip) for trip in trips]) / trips.rate

    def label(self, path: Path, times: Times) -> tuple[NDArray[np.int32], Rows, tuple[str, ...]]:
        """Return the trip's index or ``NO_TRIP`` for each frame, the signals, and any warnings.

        Where trips overlap, the one whose log is closest to ``path`` in the folder tree is used.
        """
        owners, best = np.full(len(times), NO_TRIP, np.int32), np.full(len(times), -1)
        labels = np.full((len(times), len(self._trips.signals)), np.nan, np.float32)
        for closeness, number in self._candidates(path, times):
            values = self._trips[number].at(times)
            is_known = ~np.isnan(values[:, 0])
            owners[is_known & (best == closeness) & (values != labels).any(1)] = NO_TRIP
            is_new = is_known & (best < closeness)
            owners[is_new], labels[is_new], best[is_new] = number, values[is_new], closeness
        if (best < 0).all():
            return owners, labels, (OUTSIDE,)
        warnings = [AMBIGUOUS] * bool((owners[best >= 0] == NO_TRIP).any())
        step = np.median(np.diff(times[:100])) if len(times) > 1 else np.nan
        warnings += [PARTLY_OUTSIDE] * bool((best < 0).sum() * step > 60)
        if step * self._trips.rate < 0.95:
            warnings.append(
                f"Labels at {self._trips.rate:g} Hz can be more than one frame old: give "
                "read_trips at least the camera's rate."
            )
        return owners, labels, tuple(warnings)

    def why_outside(self, time: float) -> str:
        """Say how far the first frame is from the trips, and what to do about it."""
        if not len(self._starts):
            return "There is no trip to label them."
        gap = float(min(self._starts - time, key=abs))
        if (time < DATED_SECONDS) != (time + gap < DATED_SECONDS):
            return "Either the frames or the logs have no date: pass time_of to read_frames."
        side = "after" if gap > 0 else "before"
        return f"The nearest trip starts {abs(gap):,.1f} s {side} the first frame. {REMEDY}"

    def _candidates(self, path: Path, times: Times) -> list[tuple[int, int]]:
        """Return the closeness and index of each trip that may label one of the frames."""
        # Undated drives all count from 0, so only the closest logs can be of the same drive.
        is_undated = times[0] < DATED_SECONDS
        overlaps = (self._starts <= times.max() + 1) & (self._ends >= times.min())
        found = [
            (len(os.path.commonpath([path, self._trips[number].path.absolute()])), number)
            for number in np.flatnonzero(overlaps | is_undated).tolist()
        ]
        least = max(found)[0] if found and is_undated else 0
        return [each for each in found if each[0] >= least]
