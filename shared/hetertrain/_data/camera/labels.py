"""Matches frames to trips by their time, and explains those that match none."""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.camera.clip import Clip
from hetertrain._data.logs.folders import common_length, normalised
from hetertrain._data.logs.log import Rows
from hetertrain._data.logs.samples import Found, ImageRows
from hetertrain._data.logs.split import DATED_SECONDS
from hetertrain._data.logs.trips import Trip, Trips, logs_of, samples_of
from hetertrain_core.base.errors import LogError
from hetertrain_core.protocol.signals.timing import ROUNDING_SECONDS

NO_TRIP, _DISPUTED = -1, -2
REMEDY = "If the camera's clock differs from the logger's, as local time does, pass offset_seconds."
OUTSIDE = f"Its frames lie outside all signals, and are left out. {REMEDY}"
PARTLY_OUTSIDE = f"Over a minute of its frames lies outside all signals, and is left out. {REMEDY}"
AMBIGUOUS = (
    "Several logs give different signals for some of its frames, which are left out. Give each "
    "drive's log and frames a folder of their own."
)
EMPTY = (
    "Images whose row has an empty label are left out. If the cell means that the value is "
    "unchanged, name the signal in hold_seconds."
)

Times = NDArray[np.float64]


class Labeller:
    """Looks up the signals of frames in a set of trips."""

    def __init__(self, trips: Trips, clips: Sequence[Clip] = ()) -> None:
        self._own_clips = defaultdict[Path | None, set[str]](set)
        for clip in clips:
            self._own_clips[clip.table].add(clip.name)
        self._trips, self._paths = trips, [normalised(trip.path) for trip in trips]
        self._logs = {*logs_of(trips), *self._paths}
        self._starts = np.array([trip.start for trip in trips])
        self._dates = np.array([*map(_header_date, trips)])
        self._begins, self._ends = np.array([*map(_span, trips)]).reshape(-1, 2).T

    def label(self, clip: Clip, offset: float) -> tuple[NDArray[np.int32], Rows, tuple[str, ...]]:
        """Return the trip's index or ``NO_TRIP`` for each frame, the signals, and any warnings.

        Where trips overlap, a frame's own row wins, and then the closest log in the folder tree.
        """
        times, warnings = clip.times + offset, set[str]()
        owners, best = np.full(len(times), NO_TRIP, np.int32), np.full(len(times), -1)
        labels = np.full((len(times), len(self._trips.signals)), np.nan, np.float32)
        shifts, lacks_label = self._shifts(times[0]), np.zeros(len(times), bool)
        for closeness, number in self._candidates(clip, times):
            rows = clip.rows if self._paths[number] == clip.table and not offset else None
            moments = times - shifts[number]
            values, is_own_row, is_empty = _look_up(self._trips[number], moments, rows, warnings)
            lacks_label |= is_empty
            is_known = ~np.isnan(values[:, 0]) | is_own_row
            # The end of a log gives way to the log that continues it.
            is_inside = moments <= self._ends[number] + ROUNDING_SECONDS
            ranks = 4 * closeness + 2 * is_own_row + is_inside
            owners[is_known & ~is_own_row & (best == ranks) & (values != labels).any(1)] = _DISPUTED
            is_new = is_known & (best < ranks)
            owners[is_new], labels[is_new], best[is_new] = number, values[is_new], ranks[is_new]
        if (lacks_label & np.isnan(labels[:, 0])).any():
            warnings.add(EMPTY)
        if (is_outside := (best < 0) & ~lacks_label).all():
            return owners, labels, (OUTSIDE,)
        if (owners == _DISPUTED).any():
            warnings.add(AMBIGUOUS)
        if len(times) > 1 and is_outside.sum() * np.median(np.diff(times[:100])) > 60:
            warnings.add(PARTLY_OUTSIDE)
        owners[(owners == _DISPUTED) | np.isnan(labels[:, 0])] = NO_TRIP
        return owners, labels, tuple(sorted(warnings))

    def why_outside(self, time: float) -> str:
        """Say how far the first frame is from the trips, and what to do about it."""
        if not len(self._starts):
            return "There is no trip to label them."
        gap = float(min(self._starts + self._shifts(time) - time, key=abs))
        if (time < DATED_SECONDS) != (time + gap < DATED_SECONDS):
            return "Either the frames or the logs have no date: pass time_of to read_frames."
        side = "after" if gap > 0 else "before"
        return f"The nearest trip starts {abs(gap):,.1f} s {side} the first frame. {REMEDY}"

    def _shifts(self, time: float) -> Times:
        """Return what puts each trip on a frame's clock. Undated frames count from 0 too."""
        return self._dates * bool(time >= DATED_SECONDS)

    def _candidates(self, clip: Clip, times: Times) -> list[tuple[int, int]]:
        """Return the closeness and index of each trip that may label one of the frames."""

        def closeness(log: Path) -> int:
            # A video's own log often has its name.
            is_namesake = log.parent == clip.path.parent and log.stem == clip.path.stem
            return common_length(clip.path.parts, log.parts) * 2 + is_namesake

        shifts = self._shifts(times[0])
        begins, ends = self._begins + shifts, self._ends + shifts
        overlaps = (begins <= times.max() + 1) & (ends >= times.min() - 1)
        numbers = np.flatnonzero(overlaps).tolist()
        if clip.table in self._logs:
            return [(0, number) for number in numbers if self._paths[number] == clip.table]
        numbers = [n for n in numbers if not self._is_of_other_images(self._paths[n], clip, times)]
        # Undated drives all count from 0, so only the closest logs can be of the same drive.
        least = max(map(closeness, self._logs), default=0) if times[0] < DATED_SECONDS else 0
        return [(c, n) for n in numbers if (c := closeness(self._paths[n])) >= least]

    def _is_of_other_images(self, log: Path, clip: Clip, times: Times) -> bool:
        """Tell whether a table names another part of this camera's images, or another drive's."""
        if not (own := self._own_clips.get(log)):
            return False
        if times[0] < DATED_SECONDS:
            return clip.table is not None or not clip.path.is_relative_to(log.parent)
        return clip.table is not None and clip.name in own


def _header_date(trip: Trip) -> float:
    """Return the date of the trip's time 0 if only its file's header has one, and else 0."""
    return trip._samples.clock_start if trip._samples and trip.start < DATED_SECONDS else 0.0


def _span(trip: Trip) -> tuple[float, float]:
    if samples := samples_of(trip):
        return samples.reach.began, samples.reach.ended
    return trip.start, trip.start + len(trip) / trip.rate


def _look_up(trip: Trip, times: Times, rows: ImageRows | None, warnings: set[str]) -> Found:
    with suppress(LogError):
        if samples := samples_of(trip):
            return samples.at(times, rows, are_frames=True)
    warnings.add(
        "A trip or its log has changed since read_trips, so its rows are the labels, which can be "
        f"{1 / trip.rate:g} s old."
    )
    return Found(trip.at(times), *np.zeros((2, len(times)), bool))
