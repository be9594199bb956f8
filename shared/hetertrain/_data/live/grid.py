"""Turns a source's reports into rows, as ``logs.resampling`` does for a file: no thread or clock.

Rows lie on the source's own clock if it has one, and otherwise on that of the reports' arrival.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from hetertrain._data.live.table import SignalsHeard, SignalTable
from hetertrain_core.protocol.rules.eligibility import Value
from hetertrain_core.protocol.signals.timing import (
    HOLD_SECONDS,
    JITTER_SECONDS,
    first_row,
    last_row,
)


class Grid:
    """Samples some signals at one rate. ``now`` is always an ``uptime`` in seconds.

    Args:
        names: the signals.
        rate: rows per second.
        gap_seconds: a trip ends when none of the signals is reported for this long.
        table: an empty table, which knows the hold times.
        on_row: called with each row's number, and the signals that are known in it.
        on_end: called after the last row of each trip.
    """

    def __init__(
        self,
        names: Iterable[str],
        rate: float,
        gap_seconds: float,
        table: SignalTable,
        on_row: Callable[[int, dict[str, Value]], None],
        on_end: Callable[[], None],
    ) -> None:
        self._names, self._rate, self._gap_seconds = frozenset(names), rate, gap_seconds
        self._table = replace(table, uses_source_clock=True)
        self._on_row, self._on_end = on_row, on_end
        self.units: dict[str, str] = {}
        """By name, where the source states them."""
        self.clock_offset = 0.0
        """The clock of the rows, less ``uptime``."""
        self.has_own_clock = False
        self._holds: Mapping[str, float] = {}
        self._cycle_seconds = 0.0
        self._clock = self._heard_at = -math.inf
        self._next: int | None = None
        """The number of the next row; None between trips."""
        self._is_confirmed = False
        """Whether the trip is more than a single report, such as that of a stale file."""

    def add(self, heard: SignalsHeard, now: float) -> None:
        """Take a report, and make the rows that lie before its samples."""
        self.units.update(heard.units)
        if heard.holds and heard.holds is not self._holds:
            self._holds = heard.holds
            shortest = min(heard.holds.get(name, math.inf) for name in self._names)
            # The silence between the frames of slow messages is no gap.
            self._cycle_seconds = shortest if HOLD_SECONDS < shortest < math.inf else 0.0
        if heard.until is not None:
            self.has_own_clock, self.clock_offset = True, heard.until - now
        until = now + self.clock_offset if heard.until is None else heard.until
        values = {name: value for name, value in heard.values.items() if name in self._names}
        if not (values or heard.is_whole) and heard.until is None:
            return
        if heard.late_seconds and not self.has_own_clock:
            self.end_trip()  # Nothing tells when the values changed, so no row may hold them.
        if until < self._clock - JITTER_SECONDS:
            self.end_trip()
            self._table.take(SignalsHeard({}, is_whole=True), until)
        self._clock = until
        if values or heard.is_whole:
            times = [heard.times.get(name, until) for name in values] if heard.times else ()
            sampled_at = max(times, default=until)
            self._end_if_silent(sampled_at)
            if any(value is not None for value in values.values()):
                self._is_confirmed = self.has_own_clock or self._next is not None
                self._next = self._first_of_trip(sampled_at) if self._next is None else self._next
                self._heard_at = sampled_at
            self._make_rows(first_row(sampled_at, self._rate))
            self._table.take(replace(heard, values=values), until)

    def advance(self, now: float) -> None:
        """Make the rows up to the present, without waiting for the next samples."""
        self._clock = self._clock if self.has_own_clock else now
        if self._next is not None:
            self._is_confirmed |= bool(self._holds)  # The source vouches for its first report.
            self._end_if_silent(self._clock)
            self._make_rows(first_row(self._clock, self._rate))

    def end_if_silent(self, now: float) -> None:
        """End the trip if its gap has passed, even if the source no longer reports its time."""
        self._end_if_silent(now + self.clock_offset)

    def end_trip(self) -> None:
        """End the trip at the last report."""
        self._end(self._clock)

    def _first_of_trip(self, time: float) -> int:
        """A trip begins with a timestamped sample, or with the row after a report's arrival."""
        return first_row(time, self._rate) if self.has_own_clock else last_row(time, self._rate) + 1

    def _end_if_silent(self, time: float) -> None:
        if time > (end := self._heard_at + max(self._gap_seconds, self._cycle_seconds)):
            self._end(end)

    def _end(self, time: float) -> None:
        """Close the trip with the rows in which its values run out, as a log has them. Values that
        outlast ``time`` get a single row: nothing shows that their source was still there.
        """
        if self._next is None:
            return
        last = min(self._table.expiry_times(), default=math.inf)
        if last <= time:
            last = max(each for each in self._table.expiry_times() if each <= time)
            self._make_rows(last_row(last, self._rate) + 1)
        to_row = last_row if self.has_own_clock else first_row
        self._make_rows(to_row(self._heard_at, self._rate) + 1)
        self._next = None
        self._on_end()

    def _make_rows(self, end: int) -> None:
        while self._is_confirmed and self._next is not None and self._next < end:
            number, self._next = self._next, self._next + 1
            self._on_row(number, self._table.known(number / self._rate))
