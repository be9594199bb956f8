"""Turns a table's columns into signals: a column for each, or rows of time, name and value."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

import numpy as np

from hetertrain.errors import LogError
from hetertrain.logs.log import NEEDS_DBC, Log, Samples, Selection, Signal
from hetertrain.logs.table_columns import Column, Numbers, Texts, as_numbers
from hetertrain.logs.table_frames import FrameColumns
from hetertrain.logs.table_head import Head, Name, signal_names, split_unit
from hetertrain.logs.table_sources import Grouping, Rows, groups
from hetertrain.logs.table_times import TableTimes
from hetertrain.signals.names import Origin
from hetertrain.signals.units import is_same_unit, is_unit

_NAME_COLUMNS = ("signal", "signalname", "name", "path", "pid", "variable", "parameter", "channel")
_VALUE_COLUMNS = ("physicalvalue", "value", "signalvalue", "val")


class Layout:
    """What a table's columns mean. ``is_recording``: a vehicle's recorder wrote the table.

    Raises:
        LogError: the time is not found, or the table holds raw frames and there is no DBC file.
    """

    def __init__(self, head: Head, selection: Selection, *, is_recording: bool = False) -> None:
        self._head, self._selection, self._is_recording = head, selection, is_recording
        self._times = TableTimes(head, selection.table)
        self.time = self._times.position
        named = selection.table.source_column
        if is_recording and not named:
            named = ()
        chosen = None if named is None else [head.chosen(each, "source_column") for each in named]
        self._name, self._value, self._unit = (
            head.first_of([n for n in names if n not in [head.folded[c] for c in chosen or ()]])
            for names in (_NAME_COLUMNS, _VALUE_COLUMNS, ("unit", "units"))
        )
        if self._value is None or self._name is None:
            self._name = self._value = self._unit = None
        self._taken = {n for n in (self._name, self._value, self._unit) if n is not None}
        self._taken |= self._times.positions
        self._frames = self._find_frames() if self._name is None and not is_recording else None
        if self._taken.intersection(chosen or ()):
            raise LogError("source_column names a column of its time or of its CAN frames")
        self._grouping = Grouping(head, self._taken, chosen, self._name is not None)

    def _find_frames(self) -> FrameColumns | None:
        if not (frames := FrameColumns(self._head, self._selection)).positions:
            return None
        self._taken |= frames.positions
        has_others = frames.has_other_numbers(self._times)
        if frames.are_expected or (self._selection.dbc and not has_others):
            return frames
        if not has_others:
            raise LogError(NEEDS_DBC)
        sentence = "Its raw CAN frames are left out, and only its other columns are read"
        advice = "." if self._selection.dbc else ": pass dbc to decode the frames."
        self._head.assume(sentence + advice)
        return None

    def labels(self) -> set[int]:
        """Return the columns that must be read as text."""
        named = {index for index in (self._name, self._unit) if index is not None}
        frames = self._frames.positions - {self.time} if self._frames else set()
        return named | frames | self._times.labels() | set(self._grouping.positions)

    def needed(self) -> list[int]:
        """Return the columns that ``log`` needs."""
        needed = self.labels() | {self.time}
        if self._value is not None:
            needed.add(self._value)
        elif not self._frames:
            needed |= {n for n in self._signal_columns() if self._wants(self._head.signals[n])}
        return sorted(needed)

    def log(self, columns: Mapping[int, Column], numeric: set[int], rows_skipped: int = 0) -> Log:
        """Return the signals of the ``needed`` columns, and list the other ``numeric`` ones.

        An empty cell is no sample, except in a recording, where the signal is unknown.

        Raises:
            LogError: the time, a number or a row's source can be read in more than one way.
        """
        if self._frames:
            log = self._frames.log(columns, self._times, self._selection, self._grouping)
            log = replace(log, signals=[s for each in log.signals for s in self._by_origin(each)])
        elif self._name is not None and self._value is not None:
            log = self._long(columns, self._name, self._value)
        else:
            log = self._wide(columns, numeric)
        if self._grouping.sources:
            log = self._by_source(log)
        self._grouping.check(s for each in log.sources.values() or [log] for s in each.signals)
        skipped, midnight = log.skipped_rows + rows_skipped, self._times.first_midnight
        return self._head.annotate(replace(log, skipped_rows=skipped, first_midnight=midnight))

    def _signal_columns(self) -> Iterator[int]:
        for index, name in enumerate(self._head.names):
            if name and index not in self._taken and not name.startswith("__index_level_"):
                yield index

    def _wants(self, name: Name) -> bool:
        """Tell whether a signal may be selected; its origin is known only from the rows."""
        if (wanted := self._selection.names) is None or name.name in wanted or name.alias in wanted:
            return True
        endings = (f".{name.name}", f".{name.alias or name.name}")
        return any(each.endswith(endings) for each in wanted)

    def _wide(self, columns: Mapping[int, Column], numeric: set[int]) -> Log:
        head, grouping = self._head, self._grouping
        times = self._times.seconds(columns, slice(None), "s" * self._is_recording)
        grouping.classify(columns, times)
        num_undated = np.count_nonzero(undated := np.isnan(times))
        dated = np.flatnonzero(~undated) if num_undated else range(len(times))
        dated_times = times[dated] if len(dated) < len(times) else times
        signals, cells = [], 0
        for index in (each for each in self._signal_columns() if each not in grouping.origins):
            name, unit, alias = head.signals[index]
            origin = (f"column{index + 1}",) if head.names.count(name) > 1 else ()
            if index not in columns or not self._wants(head.signals[index]):
                if index in numeric:
                    signals.append(Signal(name, unit, origin=origin, alias=alias))
                continue
            column = as_numbers(columns[index], name)
            invalid = 0 if column.is_invalid is None else int(column.is_invalid.sum())
            if invalid and index not in numeric and np.isnan(column.values).all():
                continue
            rows, own_times = dated, dated_times
            if column.is_empty is not None and not self._is_recording:
                own_times = times[rows := np.flatnonzero(~(column.is_empty | undated))]
            values = column.values[rows] if len(rows) < len(times) else column.values
            signal = Signal(name, unit, own_times, values, origin, rows=rows, alias=alias)
            signals += self._by_origin(signal)
            cells += invalid
        return Log(signals, int(num_undated), cells)

    def _long(self, columns: Mapping[int, Column], name: int, value: int) -> Log:
        names, column = columns[name], as_numbers(columns[value], self._head.names[value])
        if not isinstance(names, Texts):
            heading = self._head.names[name]
            raise LogError(f"its column {heading!r} must have the signals' names as text")
        stripped = {each: n for n, each in enumerate(dict.fromkeys(map(str.strip, names.distinct)))}
        small = np.min_scalar_type(len(stripped))  # Sorts in linear time.
        codes = np.array([stripped[each.strip()] for each in names.distinct], small)[names.codes]
        order = np.argsort(codes, kind="stable")
        by_name = np.split(order, np.bincount(codes, minlength=len(stripped)).cumsum()[:-1])
        times = self._times.seconds(columns, max(by_name, key=len))
        self._grouping.classify(columns, times)
        is_skipped = np.isnan(times)
        if "" in stripped:
            is_skipped[by_name[stripped[""]]] = True
        is_omitted = is_skipped if column.is_empty is None else is_skipped | column.is_empty
        found, omits = {}, is_omitted.any()
        for heading, group in zip(stripped, by_name, strict=False):
            rows = group[~is_omitted[group]] if omits else group
            if _count_invalid(column, rows) < len(rows):  # Otherwise it is a signal of text.
                found[heading] = rows
        signals = list(self._long_signals(columns, found, times, column.values))
        cells = sum(_count_invalid(column, s.places) for s in signals if s.places is not None)
        return Log(signals, int(is_skipped.sum()), cells)

    def _long_signals(
        self, columns: Mapping[int, Column], found: dict[str, Rows], times: Samples, values: Samples
    ) -> Iterator[Signal]:
        names = signal_names(list(found), list(map(split_unit, found)), [""] * len(found))
        common = "" if self._value is None else self._head.signals[self._value].unit
        for each, all_rows in zip(names, found.values(), strict=True):
            for origin, rows in self._origins(all_rows).items():
                name, own, alias = each
                unit = self._unit_of(columns, rows, each)
                has_parentheses = alias.endswith((")", "\N{FULLWIDTH RIGHT PARENTHESIS}"))
                if unit and has_parentheses and own != unit and not is_unit(own):
                    name, alias = alias, name  # As in "Altitude (GPS)", which is in metres.
                signal = Signal(name, unit or own or common, origin=origin, alias=alias)
                if self._wants(each):
                    signal = replace(signal, times=times[rows], values=values[rows], rows=rows)
                yield signal

    def _unit_of(self, columns: Mapping[int, Column], rows: Rows, name: Name) -> str:
        if self._unit is None or not isinstance(units := columns.get(self._unit), Texts):
            return ""
        used = np.flatnonzero(np.bincount(units.codes[rows])).tolist()
        found = sorted({units.distinct[code].strip() for code in used} - {""})
        if self._wants(name) and not all(is_same_unit(found[0], each) for each in found):
            raise LogError(f"the signal {name.name!r} has {len(found)} units: convert them to one")
        return found[0] if found else ""

    def _origins(self, rows: Rows) -> dict[Origin, Rows]:
        if not self._grouping.origins:
            return {(): rows}
        if len(found := groups(self._grouping.origins.values(), rows)) > 1:
            self._grouping.note_origins()
        return found

    def _by_origin(self, signal: Signal) -> list[Signal]:
        if not self._grouping.origins or (places := signal.places) is None or not len(places):
            return [signal]
        return [
            replace(_part(signal, places, rows), origin=(*origin, *signal.origin))
            for origin, rows in self._origins(places).items()
        ]

    def _by_source(self, log: Log) -> Log:
        """Give each source a log. Sources that follow one another also remain one series."""
        labels = self._grouping.sources.values()
        all_rows = groups(labels)
        unread = [each for each in log.signals if not len(each.times)]
        signals: dict[Origin, list[Signal]] = {source: [] for source in all_rows}
        for signal in log.signals:
            if (places := signal.places) is not None:
                for source, rows in groups(labels, places).items():
                    signals[source].append(_part(signal, places, rows))
        sources = {".".join(source): Log(own + unread) for source, own in signals.items()}
        are_blocks = all(rows[-1] - rows[0] < len(rows) for rows in all_rows.values())
        if are_blocks and not self._selection.table.source_column:
            return replace(log, sources=sources)
        named = [replace(s, origin=(*key, *s.origin)) for key, own in signals.items() for s in own]
        return replace(log, signals=named + unread, sources=sources)


def _count_invalid(column: Numbers, rows: Rows) -> int:
    return 0 if column.is_invalid is None else int(column.is_invalid[rows].sum())


def _part(signal: Signal, places: Rows, rows: Rows) -> Signal:
    """Return the samples in some of a signal's ``places``, without a copy if they are adjacent."""
    own = places.searchsorted(rows)
    cut = slice(own[0], own[-1] + 1) if own[-1] - own[0] < len(own) else own
    return replace(signal, times=signal.times[cut], values=signal.values[cut], rows=rows)
