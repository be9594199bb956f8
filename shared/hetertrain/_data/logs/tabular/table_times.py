"""Converts a table's time column to seconds, and notes what that assumes.

Numbers without a unit count from 1970 if they fit the years 2000 to 2099, in steps of up to five
minutes or of a usual period up to a day. Fractions in steps below 0.9 are seconds, and so are
numbers that another clock confirms. Numbers that fit no reading or two, such as 0, 100, 200 or 0,
1, 2, are an error. The order of day and month must follow from a day above 12, or from a drive over
midnight.
"""

import math
import re
from collections.abc import Mapping
from statistics import median
from typing import Any

import numpy as np

from hetertrain._data.csv_file.column import CodedCells
from hetertrain._data.logs.log import NO_TIME_ZONE, Samples, check_size
from hetertrain._data.logs.split import DATED_SECONDS
from hetertrain._data.logs.tabular.dates import (
    DAY_SECONDS,
    ORDERS,
    are_dotted_clocks,
    parse_moment,
    with_leading_zeros,
)
from hetertrain._data.logs.tabular.numeric_times import (
    DAYS_UNTIL_1970,
    SPREADSHEET_DAYS,
    as_days,
    as_packed,
    stated_packing,
    unpacked,
)
from hetertrain._data.logs.tabular.table_columns import Column, NumericColumn, as_texts
from hetertrain._data.logs.tabular.table_head import Head, fold
from hetertrain._data.logs.tabular.table_images import is_image, times_of_images
from hetertrain._data.logs.tabular.table_laps import LAP, by_clock, by_laps, restarts
from hetertrain._data.logs.tabular.table_options import PER_SECOND, TIME_UNITS, TableOptions
from hetertrain._data.logs.tabular.table_values import TableValues
from hetertrain._data.logs.tabular.time_column import find_time, numeric_date
from hetertrain._data.notations import is_frequent
from hetertrain_core.base.errors import LogError
from hetertrain_core.protocol.signals.timing import PAUSE_SECONDS
from hetertrain_core.protocol.signals.units import standard_unit

_EPOCH_SECONDS = (946_684_800, 4_102_444_800)
"""The years 2000 to 2099."""
_EPOCH_UNITS = ("seconds", "milliseconds", "microseconds", "nanoseconds")
_SLOW_MINUTES = (10, 15, 20, 30, 60, 120, 180, 240, 360, 720, 1440)
"""The usual periods of slow logs. Other large steps may be microseconds since a start."""
_DOUBTFUL_STEP = 0.9
"""Smaller steps are hardly milliseconds: few tables have more than 1,000 rows a second."""
_SETTLE_ORDER = "pass time_format as dmy, mdy or ymd"


class TableTimes:
    """The time of a table. Finding it raises ``LogError`` as ``find_time`` does."""

    def __init__(self, head: Head, options: TableOptions, values: TableValues) -> None:
        self._head, self._options, self._values = head, options, values
        found = find_time(head, options)
        self.position, self._unit, self._date, self._is_clock, self._others, _ = found
        self._has_witness = found.has_witness
        self._lap = next((n for n, name in enumerate(head.folded) if LAP.fullmatch(name)), None)
        self._name = head.names[self.position] or "time"
        self._heading = fold(head.headings[self.position] + self._unit)
        self.first_midnight = 0.0
        """The value of ``Log.first_midnight``, once ``seconds`` has run."""
        self.days: int | None = None
        """A column of dates beside times that have none, once ``seconds`` has run."""

    @property
    def positions(self) -> set[int]:
        """The columns that make up the time. ``seconds`` may find that a date is one of them."""
        return {self.position} | (
            {self._date} if self._is_clock and self._date is not None else set()
        )

    def labels(self) -> set[int]:
        """Return the columns that must be read as text."""
        dates = set() if self._date is None else {self._date}
        return dates | {self.position} if self._options.pattern else dates

    def witnesses(self) -> set[int]:
        """Return the columns that may show that a restart of the time is only a new lap."""
        if not self._may_restart():
            return set()
        return {*self._others} | (set() if self._lap is None else {self._lap})

    def _may_restart(self) -> bool:
        if not self._others and self._lap is None:
            return False
        first = next(iter(self._head.cells(self.position)), "")
        return not (moment := parse_moment(first)) or not moment.days

    def seconds(self, columns: Mapping[int, Column], of_one: Any, unit: str = "") -> Samples:
        """Return each row's time, or NaN if it has none.

        Args:
            columns: at least those at ``positions``.
            of_one: selects the rows of one signal, whose spacing may show the unit.
            unit: the unit that the file's layout implies, if any.

        Raises:
            LogError: the column has no times, or they can be read in more than one way.
        """
        column = columns[self.position]
        if isinstance(column, CodedCells) and any(map(is_image, column.distinct[:3])):
            return self._from_images(column)
        cells = self._values.parse(column, self.position)
        numbers, stated = self._values.in_one_unit(cells, self._name, self._unit)
        check_size(num_samples=len(numbers.values))
        is_text = (
            isinstance(column, CodedCells)
            and np.isnan(numbers.values).sum() > len(column.codes) / 2
        )
        if is_text or (self._options.pattern and not numbers.unit):
            times = self._from_text(as_texts(column))
        else:
            times = self._from_numbers(numbers, of_one, stated, unit)
        if isinstance(column, CodedCells) and not _is_mostly_unknown(times):
            self._check_one_format(column.counted(np.isnan(times)), len(times))
        if self._date is not None:
            self._note_dates(self._date, times)
        if self._date is not None and self._is_clock:
            times = self._with_dates(times, columns[self._date])
        elif len(times) and (
            is_text or self._is_clock or self._name == "SECONDS" or not times[0] <= times[-1]
        ):
            times = self._over_midnight(times)
        if _is_mostly_unknown(times):
            advice = "that fit time_format" if self._options.time_format else "in a known format"
            raise LogError(
                f"its column {self._name!r} has no times {advice}: pass time_column, or "
                "time_format as a pattern such as '%d/%m/%Y %H:%M:%S'"
            )
        return self._over_laps(times, columns)

    def _check_one_format(self, failed: Mapping[str, int], num_rows: int) -> None:
        """Refuse to skip many rows whose times are written otherwise. Words begin a remark."""
        count = sum(n for cell, n in failed.items() if cell.strip()[:1].isdigit())
        if is_frequent(count, num_rows):
            raise self._head.refusal(
                f"{count:,} times in {self._name!r} have another format than the rest: write them "
                "all in one format"
            )

    def _from_images(self, column: CodedCells) -> Samples:
        for argument in ("time_unit", "time_format"):
            if getattr(self._options, argument):
                self._ignore(argument, "names images")
        seconds, doubts = times_of_images(list(column.distinct))
        for doubt in sorted(doubts):
            self._head.warn(f"{doubt}: add a column of times to settle it.")
        if _is_mostly_unknown(times := np.asarray(seconds.take(column.codes))):
            raise LogError(f"the names in {self._name!r} have no times: add a column of times")
        return times

    def _note_dates(self, date: int, times: Samples) -> None:
        head = self._head
        dates, own = repr(head.names[date]), repr(head.names[self.position])
        if self._is_clock:
            head.assume(f"The dates in {dates} are added to the times in {own}.")
            return
        if all(map(str.isdecimal, head.cells(date))):
            head.assume(f"The numbers in {dates} seem to be dates, and are read as they stand.")
        if self._options.source_column is None and not (times >= DATED_SECONDS).any():
            head.assume(f"The dates in {dates} are not added to the numbers in {own}.")
            self.days = date

    def _over_laps(self, times: Samples, columns: Mapping[int, Column]) -> Samples:
        witnesses = sorted(self.witnesses() & columns.keys(), key=lambda n: n == self._lap)
        if not witnesses or not len(restarts(times)) or (times >= DATED_SECONDS).any():
            return times
        for index in witnesses:
            if index == self._lap:
                shifted = by_laps(times, columns[index])
            else:
                shifted = by_clock(times, columns[index])
            if shifted is not None:
                self._head.assume(
                    f"The column {self._name!r} restarts within a drive, and goes on counting by "
                    f"{self._head.names[index]!r}."
                )
                return shifted
        return times

    def _from_numbers(
        self, numbers: NumericColumn, of_one: Any, stated: str, implied: str
    ) -> Samples:
        times, given = numbers.values, self._options.time_unit
        unit = (numbers.unit or stated).casefold()
        unit = unit if unit in PER_SECOND else standard_unit(unit)
        if self._options.time_format and self._date is None:
            self._ignore("time_format", "needs none")
        if unit not in PER_SECOND:
            if not (given or implied) and (scale := self._packing(times[of_one])):
                self._is_clock = True
                return unpacked(times / scale)
            unit = given or implied or self._infer_unit(times[of_one], unit)
        elif given and (numbers.unit or PER_SECOND[given] != PER_SECOND[unit]):
            # Other files of the folder may need the argument, so this one is not refused.
            self._head.warn(
                f"time_unit is not applied: the column {self._name!r} states its own unit."
            )
        elif not given and PER_SECOND[unit] == 1 and as_packed(times[of_one], "") == (True, False):
            raise self._may_be_packed()
        if numbers.lacks_zone:
            self._head.assume(NO_TIME_ZONE)
        if unit != "days":
            return times if PER_SECOND[unit] == 1 else times / PER_SECOND[unit]
        if (times > SPREADSHEET_DAYS[0]).any():
            self._head.assume("Its days are read as a spreadsheet's dates, in UTC.")
            times = times - DAYS_UNTIL_1970
        self._is_clock = self._is_clock or not ((times < 0) | (times >= 1)).any()
        return np.round(times * DAY_SECONDS, 4)

    def _packing(self, times: Samples) -> int:
        """Return the steps in a second if one signal's times spell HHMMSS, and otherwise 0."""
        if scale := stated_packing(self._heading, times):
            return scale
        first = next(iter(self._head.cells(self.position)), "")
        for scale in (1, 1000):
            is_likely, is_doubtful = as_packed(
                times / scale if scale > 1 else times, first * (scale == 1)
            )
            if is_doubtful and (is_likely or (scale == 1 and not self._has_witness)):
                raise self._may_be_packed()
            if is_likely:
                self._head.assume(
                    f"The column {self._name!r} is read as HHMMSS; time_unit reads it as a count."
                )
                return scale
        return 0

    def _may_be_packed(self) -> LogError:
        return self._head.refusal(
            f"its column {self._name!r} may be a count or a time of day such as HHMMSS: pass "
            "time_unit for a count, or time_format as a pattern such as '%H%M%S.%f' or '%H%M'"
        )

    def _ignore(self, argument: str, reason: str) -> None:
        self._head.assume(f"{argument} is not applied: the column {self._name!r} {reason}.")

    def _infer_unit(self, times: Samples, stated: str) -> str:
        """Infer the unit from the size and the spacing of one signal's times."""
        middle = times[max(0, len(times) // 2 - 500) :][:1000]
        if not len(middle := np.sort(middle[np.isfinite(middle)])):
            return "s"
        steps = np.diff(np.unique(middle))
        size, step = median(middle.tolist()), median(steps.tolist() or [0])
        sentence = f"The column {self._name!r} states no unit, and is read as "
        for unit in _EPOCH_UNITS:
            date, period = size / PER_SECOND[unit], step / PER_SECOND[unit]
            is_usual = period <= PAUSE_SECONDS or any(
                math.isclose(period, 60 * each, rel_tol=0.02) for each in _SLOW_MINUTES
            )
            if is_usual and _EPOCH_SECONDS[0] <= date < _EPOCH_SECONDS[1]:
                self._head.assume(f"{sentence}{unit} since 1970; time_unit sets another.")
                return unit
        is_days, is_doubtful = as_days(middle, self._heading)
        if is_days and not is_doubtful:
            self._head.assume(f"{sentence}a spreadsheet's days; time_unit sets another.")
            return "days"
        is_seconds = self._has_witness or (step <= _DOUBTFUL_STEP and not is_doubtful)
        if is_seconds and size < _EPOCH_SECONDS[0] and stated in ("", "-"):
            self._head.assume(f"{sentence}seconds; time_unit sets the unit.")
            return "s"
        raise self._head.refusal(
            f"the unit of its time is unclear: pass time_unit ({TIME_UNITS}), or name the column "
            f"'{self._name} [s]' or '{self._name} [ms]'. If its digits spell a date or a time "
            "of day, pass time_format as a pattern such as '%H%M%S'"
        )

    def _from_text(self, column: CodedCells) -> Samples:
        if self._options.time_unit:
            self._ignore("time_unit", "has no numbers")
        if padded := with_leading_zeros(column.distinct):
            self._head.assume(f"The fractions in {self._name!r} are read as whole milliseconds.")
            column = CodedCells(padded, column.codes)
        days, seconds, lacks_zone = self._parse(column)
        has_date = np.asarray(~np.isnan(days).all(1))
        if 2 * has_date[column.codes].sum() <= np.isfinite(seconds)[column.codes].sum():
            return np.asarray(np.where(has_date, np.nan, seconds).take(column.codes))
        if lacks_zone:
            self._head.assume(NO_TIME_ZONE)
        readings = self._readings(column, days, seconds[column.codes])
        if len(readings) > 1:
            raise self._head.refusal(
                f"its column {self._name!r} has no times that tell the day from the month: "
                f"{_SETTLE_ORDER}"
            )
        return readings[0]

    def _parse(self, column: CodedCells, part: int = 1) -> tuple[Samples, Samples, bool]:
        """Return the days and seconds of the distinct cells, and whether any lacks a zone.

        A pattern may describe two columns; ``part`` is then 0 for the date and 1 for the time.
        """
        pattern, lacks_zone = self._options.pattern, False
        if self._date is not None:
            pattern = [*re.split("[ T]?(?=%[HIM])", pattern, maxsplit=1), ""][part]
        days = np.full((len(column.distinct), len(ORDERS)), np.nan)
        seconds = np.full(len(column.distinct), np.nan)
        is_dotted = part and not pattern and are_dotted_clocks(self._head.cells(self.position))
        for index, cell in enumerate(column.distinct):
            text = cell if part or pattern else numeric_date(cell.strip()) or cell
            text = re.sub("[.-]", ":", text, count=2) if is_dotted else text
            if moment := parse_moment(text, pattern):
                days[index], seconds[index] = moment.days or np.nan, moment.seconds
                lacks_zone = lacks_zone or not moment.has_zone
        return days, seconds, lacks_zone

    def _readings(self, column: CodedCells, days: Samples, seconds: Samples) -> list[Samples]:
        """Return the rows' times for each order of day, month and year that remains possible."""
        by_order = dict(zip(ORDERS, days.T, strict=True))
        if (given := self._options.time_format) in by_order:
            return [by_order[given][column.codes] + seconds]
        if np.array_equal(days[:, 1:], days[:, :-1], equal_nan=True):
            return [days[column.codes, 0] + seconds]
        example = column.distinct[int(np.isnan(days).all(1).argmin())]
        if not re.search(r"\d-\d+-\d", example):
            del by_order["ymd"]
        times = {order: each[column.codes] + seconds for order, each in by_order.items()}
        # The right order leaves fewer dates invalid, and keeps a drive over midnight together.
        faults = {
            order: (np.isnan(each).sum(), (np.abs(np.diff(each)) > PAUSE_SECONDS).sum())
            for order, each in times.items()
        }
        best, *others = (order for order in times if faults[order] == min(faults.values()))
        others = [n for n in others if not np.array_equal(times[n], times[best], equal_nan=True)]
        if others and not re.match(r"\D*\d+\. ?\d+\.", example):  # Dots put the day first.
            return [times[order] for order in (best, *others)]
        self._head.assume(f"Its dates are read as {ORDERS[best]}; time_format sets another order.")
        return [times[best]]

    def _with_dates(self, clock: Samples, dates: Column) -> Samples:
        if isinstance(dates, NumericColumn) and dates.unit:
            readings = [dates.values / PER_SECOND[dates.unit] + clock]
        else:
            texts = as_texts(dates)
            readings = self._readings(texts, self._parse(texts, part=0)[0], clock)
        if not len(known := np.flatnonzero(~np.isnan(readings[0]))):
            return readings[0]
        days = np.round(
            min(readings, key=lambda t: float(np.nanmax(t)) - float(np.nanmin(t))) - clock
        )
        days[: known[0]] = days[known[0]]  # Some tables write a date only where it changes.
        days = days[np.maximum.accumulate(np.where(np.isnan(days), 0, np.arange(len(days))))]
        if is_one_day := bool((days == days[0]).all()):
            clock = self._over_midnight(clock)
        if len(readings) > 1:
            if not is_one_day:
                raise self._head.refusal(
                    f"its dates do not tell the day from the month: {_SETTLE_ORDER}"
                )
            self._head.assume(
                "Its dates do not tell the day from the month, so its times count from its first "
                f"midnight: {_SETTLE_ORDER}."
            )
            days -= days[0]
        else:
            self._head.assume(NO_TIME_ZONE)
        self.first_midnight = float(days[0])
        return np.asarray(days + clock)

    def _over_midnight(self, times: Samples) -> Samples:
        """Let times of day go on counting if a drive passes midnight."""
        rows = np.flatnonzero(~np.isnan(times))
        steps = np.diff(times[rows])
        if not (steps <= PAUSE_SECONDS - DAY_SECONDS).any() or times[rows].max() > DAY_SECONDS:
            return times
        self._head.assume("Its times of day pass midnight, and go on counting from there.")
        days = np.cumsum(np.round(-steps / DAY_SECONDS))
        days -= np.minimum.accumulate(np.minimum(days, 0))  # A long pause is not a day back.
        times = times.copy()
        times[rows[1:]] += DAY_SECONDS * days
        return times


def _is_mostly_unknown(times: Samples) -> bool:
    return bool(np.count_nonzero(np.isnan(times)) > max(1, len(times) / 2))
