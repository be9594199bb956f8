"""Decides which column of a table is its time, and which one has the date for a time of day.

The first of these wins: a name such as ``time`` or ``timestamp``; a short name such as ``t``,
unless a column of dates contradicts it; dates or times of day under any name; rising numbers under
a name such as ``uptime``; images that are named by their time.
"""

import re
from typing import Literal, NamedTuple

import numpy as np

from hetertrain._data.csv_file.cells import POINT_NUMBER
from hetertrain._data.logs.log import Samples
from hetertrain._data.logs.tabular.dates import (
    DAY_SECONDS,
    are_dotted_clocks,
    cell_seconds,
    parse_moment,
)
from hetertrain._data.logs.tabular.table_head import Head, fold, split_unit
from hetertrain._data.logs.tabular.table_images import image_columns, is_image, times_of_images
from hetertrain._data.logs.tabular.table_options import PER_SECOND, TableOptions
from hetertrain_core.base.errors import LogError
from hetertrain_core.protocol.signals.units import is_unit

_EPOCH = re.compile(r"1\d{9}(\d{3}){0,3}([.,]\d+)?")
_UNIT = f"(?P<unit>{'|'.join(PER_SECOND)})?"
_PLAIN = re.compile(
    r"(?:(?:unix|epoch|utc|elapsed|relative|abs)?(?:timestamp|time)|datetime|zeit(?:stempel)?)"
    rf"(?:utc|epoch|unix)?(?:hhmmss[sfm]*)?{_UNIT}"
)
_SHORT = re.compile(rf"(?:ts|t|epoch|utc|elapsed|date|datum|(?:utc)?hhmmss){_UNIT}")
_ONLY_UNIT = re.compile(r"(?P<unit>seconds|millis|milliseconds)")
_LOOSE = re.compile(
    r"(?:(?:device|system|log|logger|local|gps|sample|session|record|up)time(?:stamp)?|stamp"
    rf"|(?:recorded|logged|measured|created)at|timeoffset|uhrzeit|tiempo|interval|(?:absolute|total|lap)time){_UNIT}"
)
"""These four match folded names. The likeliest is first."""
_CLOCK_NAME = re.compile("time|zeit|stamp|elapsed|utc|epoch")
_CLOCKS_MAX = 3
_DATE_NAME = re.compile(r"(?:utc|gps|local|log)?(?:date|datum|day|tag|fecha)(?:utc|local)?")

Kind = Literal["date", "clock", "both"]


class TimeColumn(NamedTuple):
    """Where a table has its time."""

    position: int
    unit: str
    """The unit that the table states, if any."""
    date: int | None
    """The position of a separate column of dates."""
    is_clock: bool
    """Whether its text shows times of day. Numbers may still turn out to be such."""
    others: list[int]
    """Further columns that may be clocks."""
    has_witness: bool
    """Whether a column of dates or times of day shows that it counts seconds. The numbers of
    images count as seconds too."""


def find_time(head: Head, options: TableOptions) -> TimeColumn:
    """Find the time by the columns' names and first cells.

    Raises:
        LogError: no column, or more than one, could be the time.
    """
    others = (n for n in range(len(head.names)) if n not in head.unsampled)
    kinds = {n: kind for n in others if (kind := _kind(head, n, options.pattern))}
    if options.time_column is None:
        index = _choose(head, kinds)
    else:
        index = head.chosen(options.time_column, "time_column")
    named = (n for n, name in enumerate(head.folded) if _CLOCK_NAME.search(name) and n not in kinds)
    clocks = [n for n in (*named, *kinds) if n != index and kinds.get(n) != "date"]
    return TimeColumn(
        index,
        head.units[index] or _suffix(head, index),
        _date_column(head, kinds, index),
        kinds.get(index) == "clock" or bool(options.pattern),
        [n for n in clocks if n in head.unsampled or _advances(head, n)][:_CLOCKS_MAX],
        any(_confirms(head, n, index) for n in clocks if n in kinds)
        or bool(
            options.time_column and image_columns(head) and 1 in np.diff(_seconds(head, index))
        ),
    )


def is_time_name(heading: str) -> bool:
    """Tell whether a heading is one of the usual names of a time."""
    return bool(_PLAIN.fullmatch(fold(split_unit(heading)[0])))


def numeric_date(cell: str) -> str:
    """Rewrite 20260601 or a spreadsheet's day number as an ISO date; other cells give no text."""
    if re.fullmatch(r"[45]\d{4}", cell):
        return str(np.datetime64("1899-12-30") + np.timedelta64(int(cell), "D"))
    compact = re.fullmatch(r"(20\d\d)([01]\d)([0-3]\d)", cell)
    return "-".join(compact.groups()) if compact else ""


def _choose(head: Head, kinds: dict[int, Kind]) -> int:
    timed = [n for n, kind in kinds.items() if kind != "date"]
    # Torque's other clock, GPS Time, has whole seconds and stops without reception.
    timed.sort(key=lambda n: (head.folded[n] != "devicetime", len(set(head.cells(n))) < 2))
    plain = [n for n in _named(head, _PLAIN) if kinds.get(n) != "date"]
    if plain := [n for n in plain if n in kinds or not timed or _rises(head, n)]:
        return _only(head, plain)
    short = [n for n in _named(head, _SHORT) if kinds.get(n) != "date"]
    short = [n for n in short if len(set(head.cells(n))) > 1] or short
    capital = [n for n in short if n not in kinds and re.fullmatch("T[sh]?", head.names[n])]
    capital = [n for n in capital if head.units[n] not in PER_SECOND]
    if not timed and short and all(head.folded[n] == "t" for n in short):
        others = (n for n in (*_named(head, _LOOSE), 0) if n not in short and _rises(head, n))
        timed = [n for n in others if any(map(_EPOCH.fullmatch, head.cells(n)[:1]))]
    groups = ([n for n in short if n not in capital], _named(head, _ONLY_UNIT))
    starts_at_zero = [n for n in capital if np.abs(_seconds(head, n)[:1]).sum() < 1]
    candidates = (
        *([n for n in each if _fits(head, n, timed)] for each in (*groups, starts_at_zero)),
        timed[:1],
        [n for n in _named(head, _LOOSE) if n not in kinds and _rises(head, n)],
        [n for n in capital if _rises(head, n)],
        [n for n in kinds if not n or n in _named(head, _PLAIN) + _named(head, _SHORT)][:1],
    )
    if not (found := next(filter(None, candidates), None) or _timed_images(head)):
        raise LogError(
            f"it has no column named time or timestamp, {head.listing()}: pass time_column, "
            "or header_line if another line of a CSV file names the columns"
        )
    index = _only(head, found)
    name = head.names[index]
    if index in capital and index > 0 and not any(_confirms(head, n, index) for n in timed):
        raise head.refusal(f"its column {name!r} may be a time or a temperature: pass time_column")
    head.assume(f"The column {name!r} is read as the time; time_column chooses another.")
    return index


def _timed_images(head: Head) -> list[int]:
    columns = image_columns(head)
    timed = [n for n in columns if np.isfinite(times_of_images(head.cells(n))[0]).any()]
    if columns and not timed:
        raise LogError(
            f"its images' names have no time, and it has no column named time, {head.listing()}: "
            "add a column of times, or pass time_column, which may also number the frames"
        )
    return timed[:1]


def _named(head: Head, pattern: re.Pattern[str]) -> list[int]:
    """Return the columns with such a name, except those in a unit of another quantity."""
    return [
        index
        for index, (name, unit) in enumerate(zip(head.folded, head.units, strict=True))
        if pattern.fullmatch(name)
        and (pattern is _PLAIN or unit.casefold() in PER_SECOND or not is_unit(unit))
    ]


def _only(head: Head, found: list[int]) -> int:
    if len(found) > 1:
        both = " or ".join(repr(head.names[index]) for index in found)
        if found[0]:
            raise head.refusal(f"the time may be {both}: pass time_column")
        head.assume(f"The time may be {both}. The first is read; time_column chooses another.")
    return found[0]


def _suffix(head: Head, index: int) -> str:
    """Return the unit that a column's name ends in. The s of a plural is none."""
    words = re.split(r"[_ /]", head.names[index].casefold())
    if words[-1] in PER_SECOND:
        return words[-1]
    if words[0] == "seconds":
        return "s"
    for pattern in (_PLAIN, _SHORT, _LOOSE):
        if match := pattern.fullmatch(head.folded[index]):
            return "" if match[0] in ("timestamps", "times") else match["unit"] or ""
    return ""


def _date_column(head: Head, kinds: dict[int, Kind], time: int) -> int | None:
    if kinds.get(time) in ("date", "both"):
        return None
    dates = [n for n, kind in kinds.items() if kind == "date"]
    named = [n for n in dates if _DATE_NAME.fullmatch(head.folded[n])]
    return next(iter(named + [n for n in dates if abs(n - time) == 1]), None)


def _kind(head: Head, index: int, pattern: str) -> Kind | None:
    if are_dotted_clocks(cells := head.cells(index)):
        return "clock"
    cells = cells[:: len(cells) // 5 + 1] + cells[-1:]
    if cells and _DATE_NAME.fullmatch(head.folded[index]) and all(map(numeric_date, cells)):
        return "date"
    texts = [cell for cell in cells if not (POINT_NUMBER.fullmatch(cell) or is_image(cell))]
    moments = [m for cell in texts if (m := parse_moment(cell, pattern) or parse_moment(cell))]
    if 2 * len(moments) <= len(cells):
        return None
    if not any(each.days for each in moments):
        return "clock"
    # Spreadsheets write a date with a time of 00:00:00.
    is_stamp = ":" in texts[0] and not _DATE_NAME.fullmatch(head.folded[index])
    return "both" if is_stamp or any(each.seconds for each in moments) else "date"


def _seconds(head: Head, index: int) -> Samples:
    """Return a column's first numbers, or its times of day."""
    found = np.array(list(map(cell_seconds, head.cells(index))))
    return found[~np.isnan(found)]


def _rises(head: Head, index: int) -> bool:
    steps = np.diff(_seconds(head, index))
    return not len(steps) or bool((steps > 0).sum() > 4 * (steps < 0).sum())


def _advances(head: Head, index: int) -> bool:
    return len(_seconds(head, index)) > 1 and _rises(head, index)


def _confirms(head: Head, clock: int, index: int) -> bool:
    return len(set(head.cells(clock))) > 1 and _fits(head, index, [clock])


def _fits(head: Head, index: int, timed: list[int]) -> bool:
    """Tell whether a column with a short name advances like the dates, if there are any."""
    if index in timed:
        return True
    if not timed or len(set(head.cells(timed[0]))) < 2:
        return (not timed and (not index or head.folded[index] != "t")) or _rises(head, index)
    own, dates = _seconds(head, index), _seconds(head, timed[0])
    if not len(own) or not len(dates) or not _rises(head, index):
        return False
    end = min(len(own), len(dates), *(np.flatnonzero(np.diff(own) < 0)[:1] + 1)) - 1
    while dates[0] > 1e11:  # Since 1970, in a fraction of a second.
        dates = dates / 1e3
    span = (dates[end] - dates[0]) % DAY_SECONDS
    tolerance = 0.05 * span + (1 if (dates % 60).any() else 60)
    stated = PER_SECOND.get(head.units[index].casefold() or _suffix(head, index))
    factors = [stated] if stated else [1, 1e3, 1e6, 1e9] if own[0] > 1e9 else [1]
    return any(abs((own[end] - own[0]) / each - span) <= tolerance for each in factors)
