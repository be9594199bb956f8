"""Turns what a source reports into the rows of one job's trips: no thread, clock or disk.

Rows are made only when the next report shows that the source is still there. So a source that falls
silent leaves no rows beyond the hold time.
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from hetertrain._data.live.grid import Grid
from hetertrain._data.live.table import SignalTable
from hetertrain_core.protocol.rules.eligibility import Value, parse_rules
from hetertrain_core.protocol.rules.recording import RecordPlan
from hetertrain_vehicle.rules.permission import unmet

DIGITS = 10
"""The significant digits of a recorded value, enough for a position to the centimetre."""
_NUMBER = f"%.{DIGITS}g"
WAITING_SECONDS_MAX = 1200
"""How many seconds of rows may wait for ``drain``, as when the disk hangs. Later rows are lost. The
limit allows for one report that brings the rows of the longest gap and margin."""


@dataclass(slots=True)
class TripRows:
    """Lines of CSV that belong to one trip."""

    lines: list[str] = field(default_factory=list)
    is_last: bool = False
    """The trip has ended."""


class SignalSampler:
    """Samples the signals of one plan. Times are seconds of a monotonic clock."""

    def __init__(self, plan: RecordPlan, seconds_max: float | None) -> None:
        """``seconds_max`` is the owner's hold time, as in ``SignalTable``."""
        self.plan = plan
        self.has_all = False
        """Whether every signal was known in the last row."""
        self.has_held = False
        """Whether the plan's ``when`` condition has held in any row."""
        self._rules = parse_rules(plan.when)
        table = SignalTable(seconds_max, plan.hold_seconds)
        self.grid = Grid(
            plan.signals, plan.rate, plan.gap_seconds, table, self._add_row, self._close_trip
        )
        """The time grid that turns the source's reports into evenly spaced rows."""
        self._before = deque[tuple[int, str]](maxlen=round(plan.before_seconds * plan.rate))
        self._rows = [TripRows()]
        self._number = 0
        """The number of the trip's last row, counted from 1."""
        self._last_kept, self._keeps_until = 0, -1
        self._num_waiting = 0

    def drain(self, now: float) -> list[TripRows]:
        """Return the rows since the last call, trip by trip."""
        self.grid.end_if_silent(now)
        rows, self._rows, self._num_waiting = self._rows, [TripRows()], 0
        return rows

    def _close_trip(self) -> None:
        if self._number:
            self._rows[-1].is_last = True
            self._rows.append(TripRows())
        self._number, self._last_kept, self._keeps_until = 0, 0, -1
        self._before.clear()

    def _add_row(self, _grid_number: int, known: Mapping[str, Value]) -> None:
        plan = self.plan
        self._number += 1
        if not known or self._num_waiting >= WAITING_SECONDS_MAX * plan.rate:
            return
        self._num_waiting += 1
        self.has_all = len(known) == len(plan.signals)
        line = self._line(self._number, known)
        if not unmet(self._rules, known):
            self.has_held = True
            self._keeps_until = self._number + round(plan.after_seconds * plan.rate)
            while self._before:
                self._keep(*self._before.popleft())
        if self._number <= self._keeps_until:
            self._keep(self._number, line)
        else:
            self._before.append((self._number, line))

    def _keep(self, number: int, line: str) -> None:
        lines = self._rows[-1].lines
        if 0 < self._last_kept < number - 1:  # Else a reader would hold the values into the pause.
            lines.append(self._line(self._last_kept + 1, {}))
        lines.append(line)
        self._last_kept = number

    def _line(self, number: int, known: Mapping[str, Value]) -> str:
        cells = ",".join(map(_cell, map(known.get, self.plan.signals)))
        return f"{round(number / self.plan.rate, 7):.15g},{cells}\n"


def _cell(value: Value | None) -> str:
    if isinstance(value, str):
        return quoted(value)
    if value is None:
        return ""
    return _NUMBER % value if -1e9 < value < 1e9 else repr(value)


def quoted(text: str) -> str:
    """Return a text as a cell of one line."""
    text = "".join(each if each.isprintable() else " " for each in text)
    return '"' + text.replace('"', '""') + '"' if "," in text or '"' in text else text
