"""Looks up a trip's raw samples at any time, where its rows would be up to one period old.

Few tasks need the samples, so a log is decoded for them only on first use, and then cached.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.logs.cache import Decoded, LogCache
from hetertrain._data.logs.drives import DrivePart
from hetertrain._data.logs.log import Rows, Samples, Signal
from hetertrain._data.logs.resampling import Stretch, runs_with_rows
from hetertrain._data.logs.tabular.table_columns import Mask
from hetertrain._data.logs.tabular.table_options import TableOptions
from hetertrain_core.base.errors import LogError, SignalError, TableError
from hetertrain_core.protocol.signals.timing import JITTER_SECONDS, ROUNDING_SECONDS, is_fresh

_MILLISECOND = 1e-3
_FILES_KEPT = 4
_CHANGED = "the trip's log has been changed or deleted since it was read"


class SampleSpan(NamedTuple):
    """The samples of a trip, including those before its first row and after its last."""

    source: int
    part: int
    """The index of the trip's part among those of its source."""
    began: float
    ended: float
    tail_seconds: float
    """How long after the end of the log the next sample would have been due."""


class Found(NamedTuple):
    """The signals at some times."""

    values: Rows
    """Of shape (times, signals). A row is NaN unless all of its signals are valid."""
    is_own_row: Mask
    """Whether a value is from the table's row that was asked for."""
    is_empty: Mask
    """Whether the row that was asked for lacks one of the images' labels."""


class ImageRows(NamedTuple):
    """Where a table names images."""

    own: NDArray[np.int64]
    """The row of each of some frames."""
    named: NDArray[np.int64]
    """All rows that name an image. A signal whose samples are mostly there labels the images."""


def reaches(
    source: int, stretches: Sequence[Stretch], parts: Sequence[DrivePart], rate: float
) -> Iterator[SampleSpan]:
    """Divide each part among its stretches, at the unknown row before each of them."""
    for number, (index, start, _) in enumerate(stretches):
        part, following = parts[index], stretches[number + 1 : number + 2]
        began = start - 1 / rate if number and stretches[number - 1].part == index else part.began
        if following and following[0].part == index:
            yield SampleSpan(source, index, began, following[0].start - 1 / rate, 0.0)
        else:
            yield SampleSpan(source, index, began, part.ended, min(part.period, JITTER_SECONDS))


def encoded(sources: Iterable[tuple[Sequence[Signal], Sequence[float]]]) -> Decoded:
    """Return a cache entry for each source's signals and hold times.

    The facts have an offset, a length and a hold time for each source, part and signal. There, the
    entry has the samples' float64 times, then their float32 values, and then their int32 rows.
    """
    layout, blocks, offset = list[list[Any]](), [np.empty(0, np.float32)], 0
    for signals, holds in sources:
        layout.append([])
        for num_parts, run in runs_with_rows(signals):
            places = []
            for (times, values, rows), hold in zip(run, holds, strict=True):
                places.append((offset, len(times), hold))
                with np.errstate(over="ignore"):
                    typed = np.array(times, "f8"), values.astype("f4"), rows.astype("i4")
                blocks += [each.view(np.float32) for each in typed]
                offset += 4 * len(times)
            layout[-1] += [places] * num_parts
    return {"layout": layout}, np.concatenate(blocks)


@dataclass(eq=False)
class LogSamples:
    """The logs that gave trips in one call of ``read_trips``."""

    paths: list[Path]
    table: TableOptions
    request: object
    """All that the samples depend on beside their file, for JSON."""
    decode: Callable[[Path], Decoded]
    context: Callable[[Path], str]
    """Returns a file's context for ``LogCache.get``."""
    is_of_node: bool
    held: frozenset[int] = frozenset()
    """The indices of the signals that ``hold_seconds`` names."""
    _recent: dict[Path, Decoded] = field(default_factory=dict)

    @cached_property
    def _cache(self) -> LogCache:
        return LogCache(("samples", self.request), self.paths, is_of_node=self.is_of_node)

    def series(self, path: Path, reach: SampleSpan) -> list[_Series]:
        """Return each signal's samples; raises ``LogError`` if the log no longer has them."""
        try:
            recent = self._recent.get(path)
            facts, flat = recent or self._cache.get(path, self.decode, self.context(path))
            places = facts["layout"][reach.source][reach.part]
        except (OSError, TableError, SignalError, IndexError) as error:
            raise LogError(_CHANGED).data_free() from error
        self._recent = dict([*self._recent.items(), (path, (facts, flat))][-_FILES_KEPT:])
        found = []
        for offset, size, hold in places:
            times, values, rows = np.split(flat[offset : offset + 4 * size], (2 * size, 3 * size))
            found.append(_Series(times.view(np.float64), values, rows.view(np.int32), hold))
        return found


class TripSamples(NamedTuple):
    """Where a trip's samples are, and the rows that were made from them."""

    logs: LogSamples
    reach: SampleSpan
    path: Path
    start: float
    rate: float
    values: Rows
    clock_start: float = 0.0
    """The value of ``Log.clock_start``."""

    def at(
        self, times: Samples, rows: ImageRows | None = None, *, are_frames: bool = False
    ) -> Found:
        """Return each signal's latest sample at each time, unless it is invalid or has expired.

        Args:
            times: seconds, with shape (times,).
            rows: for each time, a row of the trip's table, which wins over others of that time.
                An image's label is never taken from another row, unless it is ``held``.
            are_frames: whether the times are one camera's, which may have rounded them.

        Raises:
            LogError: the log has been changed or deleted.
        """
        reach = self.reach
        series = self.logs.series(self.path, reach)
        for each, column in zip(series, self.values.T, strict=True):
            numbers = np.linspace(0, len(column) - 1, 8).astype(int)[
                :-1
            ]  # The last may still grow.
            grid = (round(self.start * self.rate) + numbers) / self.rate
            if (each.values[each.latest(grid)] != column[numbers]).any():
                raise LogError(_CHANGED).data_free()
        values = np.full((len(times), len(series)), np.nan, np.float32)
        is_own_row, is_empty = np.zeros((2, len(times)), bool)
        end = reach.ended + max(reach.tail_seconds - ROUNDING_SECONDS, ROUNDING_SECONDS)
        inside = np.flatnonzero((times >= reach.began - _MILLISECOND) & (times <= end))
        for column, each in enumerate(series if len(inside) else ()):
            moments = each.unrounded(times[inside]) if are_frames else times[inside]
            latest = each.latest(moments)
            if rows is not None:
                own = each.in_rows(rows.own[inside], moments)
                latest = np.where(own >= 0, own, latest)
                is_own_row[inside] |= (own >= 0) & (moments >= reach.began - ROUNDING_SECONDS)
                if column not in self.logs.held and (own < 0).any() and each.labels(rows):
                    is_empty[inside] |= own < 0
            is_held = (latest >= 0) & is_fresh(moments - each.times[latest], each.hold)
            is_held &= moments >= reach.began - ROUNDING_SECONDS
            values[inside[is_held], column] = each.values[latest[is_held]]
        values[is_empty | ~np.isfinite(values).all(1)] = np.nan
        return Found(values, is_own_row, is_empty)


class _Series(NamedTuple):
    """One signal's samples in the order of their times."""

    times: Samples
    values: Rows
    rows: NDArray[np.int32]
    hold: float

    def latest(self, moments: Samples) -> NDArray[np.intp]:
        """Return the index of the last sample up to each moment, or -1."""
        return self.times.searchsorted(moments + ROUNDING_SECONDS, "right") - 1

    def labels(self, rows: ImageRows) -> bool:
        """Tell whether the signal labels a table's images, and is no measurement beside them."""
        return bool(2 * np.isin(self.rows, rows.named).sum() > len(self.rows))

    def in_rows(self, rows: NDArray[np.int64], moments: Samples) -> NDArray[np.intp]:
        """Return the index of the sample in each of the table's rows, or -1."""
        first, end = self.times.searchsorted((moments.min() - 1, moments.max() + 1))
        if first == end:
            return np.full(len(rows), -1)
        order = first + np.argsort(self.rows[first:end], kind="stable")
        found = order.take(self.rows[order].searchsorted(rows), mode="clip")
        return np.where(self.rows[found] == rows, found, -1)

    def unrounded(self, moments: Samples) -> Samples:
        """Return the samples' own times if the moments are those, rounded to milliseconds.

        Names and MKV files have only milliseconds, so a frame can seem to precede its own sample.
        """
        steps = (moments - moments[0]) / _MILLISECOND
        if len(moments) < 8 or np.abs(steps - steps.round()).max() > 0.01:
            return moments
        near = self.latest(moments + _MILLISECOND - 1.5 * ROUNDING_SECONDS)
        leads = self.times[near] - moments
        # In a fast signal, some sample is that near by chance.
        is_alone = np.abs(self.times[near] - self.times[near - 1]) > 4 * _MILLISECOND
        is_own = (near >= 0) & (np.abs(leads) < _MILLISECOND) & is_alone
        is_rounded = is_own.mean() > 0.9 and np.ptp(leads[is_own]) > _MILLISECOND / 4
        return np.where(is_own, self.times[near], moments) if is_rounded else moments
