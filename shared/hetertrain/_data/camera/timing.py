"""Gives a folder's videos and images their times: by ``time_of``, by a table, or by their names."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from hetertrain._data.camera.names import NO_TIME, in_order, numbered_series
from hetertrain._data.camera.tables import ImageTables, Listed
from hetertrain._data.logs.log import Samples
from hetertrain._data.logs.name_times import STEP_SECONDS_MIN, are_alike, times_in
from hetertrain_core.base.errors import LogError, SettingsError
from hetertrain_core.base.text import many
from hetertrain_core.protocol.signals.timing import JITTER_SECONDS

TimeOf = Callable[[Path], ArrayLike | None]
_SECONDS_MAX = 1e11
_SAME_TIME = (
    "its name gives the same time as other images' names: name images by their time with "
    "milliseconds, or pass time_of to read_frames"
)
_SEVERAL_ROWS = "several rows name it: give each drive's table and images a folder of their own"


class Series(NamedTuple):
    """One camera's images in a folder."""

    pattern: str
    times: dict[str, float]
    warnings: tuple[str, ...] = ()
    listed: Listed | None = None


def given_time(time_of: TimeOf | None, path: Path) -> float | Samples | None:
    """Return what ``time_of`` says about a file: seconds, an array of them, or nothing.

    Raises:
        LogError: the file's list of times is unreadable or has gaps, as after a power cut.
        SettingsError: the function returns something else.
    """
    try:
        if time_of is None or (given := time_of(path)) is None:
            return None
    except (OSError, EOFError, ValueError, IndexError) as error:  # NumPy's, for a file cut short.
        raise LogError(f"time_of cannot read its times ({error})") from error
    times = _as_seconds(given)
    if times is None or (abs(times) > _SECONDS_MAX).any() or (not times.ndim and np.isnan(times)):
        text = "time_of must return seconds, a list of them or None"
        raise SettingsError(f"{text}, not {given!r:.60}").data_free(text)
    if np.isnan(times).any():
        raise LogError("time_of gives it a list in which a time is missing")
    return times if times.ndim else float(times)


def _as_seconds(given: ArrayLike) -> Samples | None:
    with suppress(TypeError, ValueError):
        if (times := np.asarray(given)).dtype.kind == "M":
            times = np.asarray((times - np.datetime64(0, "s")) / np.timedelta64(1, "s"))
        if times.dtype.kind in "iufO" and times.shape[1:] in ((), (1,)):
            return times.astype(np.float64).reshape(times.shape[:1])
    return None


def with_remedy(doubts: tuple[str, ...]) -> tuple[str, ...]:
    """Complete the doubts about a series of names to warnings."""
    return tuple(f"{doubt}: pass time_of to read_frames to settle it." for doubt in doubts)


class ImageTimes:
    """The series of one folder's images. Each source of times takes those that are still left."""

    def __init__(
        self, folder: Path, names: list[str], time_of: TimeOf | None, tables: ImageTables
    ) -> None:
        self.lost: list[tuple[list[str], str]] = []
        """The names that get no time, with the reason."""
        self._folder, self._left = folder, dict.fromkeys(names)
        self._contradicted: dict[str, Path] = {}
        self._named = list(times_in(names, are_images=True))
        untimed = self._left.keys() - {name for each in self._named for name in each.times}
        self._groups = {each.pattern: list(each.times) for each in self._named}
        for pattern, own in numbered_series(sorted(untimed)).items():
            self._groups.setdefault(pattern, []).extend(own)
        self.series = [
            *(self._by_function(time_of) if time_of else ()),
            *self._by_tables(tables.of(folder)),
            *self._by_names(),
        ]
        reason = f"no row of a table names it, and {NO_TIME}"
        reason += "".join(f". A table is unreadable: {each}" for each in tables.errors[:1])
        for own in self._groups.values():
            self._lose(own, reason)

    def _take(self, names: Iterable[str]) -> list[str]:
        taken = [name for name in names if name in self._left]
        for name in taken:
            del self._left[name]
        return taken

    def _lose(self, names: Iterable[str], reason: str) -> None:
        if taken := self._take(names):
            self.lost.append((taken, reason))

    def _by_function(self, time_of: TimeOf) -> Iterator[Series]:
        for pattern, names in self._groups.items():
            times, failures = dict[str, float](), dict[str, str]()
            for name in filter(self._left.__contains__, names):
                try:
                    given = given_time(time_of, self._folder / name)
                except LogError as error:
                    failures[name] = str(error)
                    continue
                if isinstance(given, np.ndarray):
                    times = self._by_list(names, given)
                    break
                if given is not None:
                    times[name] = given
            self._lose(failures, next(iter(failures.values()), ""))
            if are_alike(list(times.values())):
                self._lose(times, "time_of gives the same time to other images")
            elif taken := self._take(times):
                yield Series(pattern, {name: times[name] for name in taken})

    def _by_list(self, names: list[str], times: Samples) -> dict[str, float]:
        """Match a list with one camera's images, or else with all of the folder's."""
        for own in (names, list(self._left)):
            if len(own) == len(times):
                # Times such as 1 PM, or unpadded nanoseconds, do not sort by their numbers.
                dates = {name: time for each in self._named for name, time in each.times.items()}
                ordered = sorted(in_order(own), key=lambda name: dates.get(name, 0))
                return dict(zip(ordered, times.tolist(), strict=True))
        reason = f"time_of gives {many(len(times), 'time')} for {many(len(names), 'image')}"
        self._lose(names, f"{reason}: return one for each, or only each image's own time")
        return {}

    def _by_tables(self, columns: list[Listed]) -> Iterator[Series]:
        patterns = {name: pattern for pattern, own in self._groups.items() for name in own}
        clear = (e.times for e in self._named if not (e.doubts or are_alike([*e.times.values()])))
        dated = {name: time for each in clear for name, time in each.items()}
        spans = defaultdict[str, list[tuple[float, float, str]]](list)
        for listed in columns:
            times = {name: time for name, (time, _) in listed.rows.items() if name in self._left}
            seconds = np.array(list(times.values()))
            # Such a table may have the times of annotations or detections.
            if not listed.has_labels and times.keys() <= dated.keys():
                others = (n for n, t in times.items() if abs(t - dated[n]) > STEP_SECONDS_MIN)
                self._contradicted |= {patterns[name]: listed.table for name in others}
                continue
            self._lose((name for name in times if math.isnan(times[name])), _SEVERAL_ROWS)
            if not (times := {name: times[name] for name in self._take(times)}):
                continue
            own = {patterns[name] for name in times}
            for pattern in own if listed.has_labels and listed.is_dense else ():
                spans[pattern].append((min(times.values()), max(times.values()), listed.table.name))
            yield Series(
                min(own) if len(own) == 1 else "*", times, _doubts(listed, seconds), listed
            )
        # An image whose row was deleted would get another image's label.
        for pattern, named, _ in self._named:
            left = [name for name in named if name in self._left]
            for first, last, table in spans[pattern]:
                inside = (n for n in left if first <= named[n] <= last + JITTER_SECONDS)
                self._lose(inside, f"{table} has a row for each image, but not for this one")

    def _by_names(self) -> Iterator[Series]:
        for named in self._named:
            times = {name: time for name, time in named.times.items() if name in self._left}
            if are_alike(list(times.values())):
                self._lose(times, _SAME_TIME)
            elif self._take(times):
                table = self._contradicted.get(named.pattern)
                doubt = f"The times in its names are read, although {table} gives others"
                yield Series(
                    named.pattern, times, with_remedy(named.doubts + (doubt,) * bool(table))
                )


def _doubts(listed: Listed, seconds: Samples) -> tuple[str, ...]:
    table, count = listed.table, listed.num_missing
    found = {
        f"{table} names {many(count, 'image')} that cannot be found.": count,
        f"Its times are from {table}, which only has the same names: keep each table beside its "
        "images.": not listed.fit.is_near,
        f"{table} gives many images the same time: log the time with milliseconds.": (
            not listed.has_labels and are_alike(seconds)
        ),
    }
    return tuple(text for text, is_so in found.items() if is_so)
