"""Turns a table's columns into signals: a column for each, or rows of time, name and value."""

import re
import unicodedata
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from hetertrain._data.csv_file.cells import split_quantity, unit_in
from hetertrain._data.csv_file.column import CodedCells
from hetertrain._data.csv_file.header import states_unit
from hetertrain._data.logs.log import NEEDS_DBC, Log, Samples, Signal, SignalSelection
from hetertrain._data.logs.name_units import unit_in_name
from hetertrain._data.logs.tabular.dates import parse_moment
from hetertrain._data.logs.tabular.table_columns import Column, Mask, NumericColumn, as_texts
from hetertrain._data.logs.tabular.table_frames import FrameColumns
from hetertrain._data.logs.tabular.table_head import Head, Name, signal_names, split_unit
from hetertrain._data.logs.tabular.table_images import (
    as_signal,
    image_columns,
    is_image,
    unshuffled,
)
from hetertrain._data.logs.tabular.table_sources import Grouping, Rows, groups
from hetertrain._data.logs.tabular.table_times import TableTimes
from hetertrain._data.logs.tabular.table_values import Cells, TableValues
from hetertrain._data.notations import notation_fault
from hetertrain_core.base.errors import LogError, SignalError
from hetertrain_core.protocol.signals.names import Origin, unknown_signal
from hetertrain_core.protocol.signals.units import is_same_unit, is_unit, joint_unit

_NAME_COLUMNS = ("signal", "signalname", "name", "path", "pid", "variable", "parameter", "channel")
_VALUE_COLUMNS = ("physicalvalue", "value", "signalvalue", "val")
_HAS_TEXT = "it holds text, not numbers"


class Layout:
    """What a table's columns mean. ``is_recording``: a vehicle's recorder wrote the table.

    Raises:
        LogError: the time is not found, or the table holds raw frames and there is no DBC file.
    """

    def __init__(
        self, head: Head, selection: SignalSelection, *, is_recording: bool = False
    ) -> None:
        self._head, self._selection, self._is_recording = head, selection, is_recording
        self._images = image_columns(head, or_empty=True) if selection.wants_images else []
        if selection.wants_images and not self._images:
            raise SignalError("the table names no image")
        is_long = all(head.first_of(each) is not None for each in (_NAME_COLUMNS, _VALUE_COLUMNS))
        if selection.names and not (is_long or any(map(self._wants, head.signals))):
            has_frames = selection.dbc and FrameColumns(head, selection).positions
            head.lack = "" if has_frames else unknown_signal(min(selection.names), head.names)
        self._values = TableValues(head, selection.table.decimal)
        self._times = TableTimes(head, selection.table, self._values)
        self._left_out: dict[str, str] = {}
        self._num_damaged = 0
        self._doubts: dict[str, str] = {}
        """Why a signal cannot be read as a whole, with the remedy."""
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
        self._unit_columns = _unit_columns(head, chosen or ()) if self._name is None else {}
        self._taken |= set(self._unit_columns.values())
        self._frames = self._find_frames() if self._name is None and not is_recording else None
        if self._taken.intersection(chosen or ()):
            raise LogError("source_column names a column of its time or of its CAN frames")
        self._grouping = Grouping(head, self._values, self._taken, chosen, self._name is not None)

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
        for index in frames.positions - {self.time}:
            self._left_out[self._head.names[index]] = "it belongs to raw CAN frames"
        advice = "." if self._selection.dbc else ": pass dbc to decode the frames."
        self._head.assume(sentence + advice)
        return None

    def labels(self) -> set[int]:
        """Return the columns that must be read as text."""
        named = {n for n in (self._name, self._unit, *self._unit_columns.values()) if n is not None}
        frames = self._frames.positions - {self.time} if self._frames else set()
        return named | frames | self._times.labels() | {*self._grouping.positions, *self._images}

    def needed(self) -> list[int]:
        """Return the columns that ``log`` needs."""
        needed = self.labels() | {self.time} | self._times.witnesses()
        if self._value is not None:
            needed.add(self._value)
        elif not (self._frames or self._images):
            needed |= {n for n in self._signal_columns() if self._wants(self._head.signals[n])}
        return sorted(needed)

    def log(self, columns: Mapping[int, Column], numeric: set[int], rows_skipped: int = 0) -> Log:
        """Return the signals of the ``needed`` columns, and list the other ``numeric`` ones.

        An empty cell is no sample, except in a recording, where the signal is unknown.

        Raises:
            LogError: the time, a number or a row's source can be read in more than one way.
        """
        if self._images:
            times = self._times.seconds(columns, slice(None))
            texts = {n: as_texts(columns[n]) for n in self._images if n in columns}
            return Log([as_signal(self._head.names[n], each, times) for n, each in texts.items()])
        if self._frames:
            log = self._frames.log(columns, self._times, self._selection, self._grouping)
            self._leave_out_others("the table is read as raw CAN frames")
            log = replace(log, signals=[s for each in log.signals for s in self._by_origin(each)])
        elif self._name is not None and self._value is not None:
            log = self._long(columns, self._name, self._value)
            self._leave_out_others(
                f"only {self._head.names[self._value]!r} has the signals' values"
            )
        else:
            log = self._wide(columns, numeric)
        if self._grouping.sources:
            log = self._by_source(log)
        signals = (s for each in log.sources.values() or [log] for s in each.signals)
        if doubts := self._doubts | self._grouping.check(signals):
            log = _without(log, doubts)
            if self._selection.names or not log.signals:
                raise self._head.refusal(next(iter(doubts.values())))
            self._left_out |= doubts
        if not log.sources and image_columns(self._head):
            log = replace(log, signals=unshuffled(log.signals))
        skipped, midnight = log.skipped_rows + rows_skipped, self._times.first_midnight
        log = replace(log, skipped_rows=skipped, first_midnight=midnight, left_out=self._left_out)
        return self._head.annotate(
            replace(log, kind="recording" if self._is_recording else "table")
        )

    def _signal_columns(self) -> Iterator[int]:
        taken = self._taken | self._times.positions
        for index, name in enumerate(self._head.names):
            if name and index not in taken and not name.startswith("__index_level_"):
                yield index

    def _leave_out(self, index: int, reason: str) -> None:
        """Note why a column gives no signal. A role as a label explains it better."""
        head, name = self._head, self._head.names[index]
        if index in self._grouping.sources:
            reason = "it tells the sources apart"
        elif index in self._grouping.origins:
            reason = "it is a part of the signals' names"
        is_unique = name and head.names.count(name) == 1
        self._left_out[name if is_unique else f"column{index + 1}.{name}".rstrip(".")] = reason

    def _leave_out_others(self, reason: str) -> None:
        for index in self._signal_columns():
            self._leave_out(index, reason)

    def _wants(self, name: Name) -> bool:
        """Tell whether a signal may be selected; its origin is known only from the rows."""
        if (wanted := self._selection.names) is None or name.name in wanted or name.alias in wanted:
            return True
        endings = (f".{name.name}", f".{name.alias or name.name}")
        return any(each.endswith(endings) for each in wanted)

    def _wide(self, columns: Mapping[int, Column], numeric: set[int]) -> Log:
        head = self._head
        times = self._times.seconds(columns, slice(None), "s" * self._is_recording)
        self._grouping.classify(columns, times, self._times.days)
        undated = np.isnan(times)
        dated = np.flatnonzero(~undated) if undated.any() else range(len(times))
        dated_times = times[dated] if len(dated) < len(times) else times
        for index, name in enumerate(head.names):
            if not name and index != self.time and head.cells(index):
                self._leave_out(index, "it has no name")
        signals = []
        for index in self._signal_columns():
            signal, is_text = self._listed(index), index not in numeric
            if units := columns.get(self._unit_columns.get(index, -1)):
                unit = self._unit_of(units, ~undated, head.signals[index])
                signal = replace(signal, unit=joint_unit(signal.unit, unit))
            if index in self._grouping.origins:
                is_text = True
            elif index in columns and self._wants(head.signals[index]):
                column, unit = self._numbers(columns[index], index, signal.unit, undated)
                is_text = bool(column.num_invalid and np.isnan(column.values).all())
                is_text &= not (index in numeric and self._is_recording)
                rows, own_times = dated, dated_times
                if column.is_empty is not None and not self._is_recording:
                    own_times = times[rows := np.flatnonzero(~(column.is_empty | undated))]
                column = column.at(rows) if len(rows) < len(times) else column
                signal = replace(
                    signal, unit=unit, times=own_times, values=column.values, rows=rows
                )
                if not is_text:
                    self._judge_invalid(signal, column, columns[index])
            if is_text:
                self._leave_out(index, _why_no_numbers(head.cells(index), head.units[index]))
            else:
                signals += self._by_origin(signal)
        return Log(signals, len(times) - len(dated), self._num_damaged)

    def _listed(self, index: int) -> Signal:
        """Return a column's signal without samples."""
        head = self._head
        name, unit, alias = head.signals[index]
        parts = head.parts or [""] * len(head.names)
        origin: Origin = (parts[index],) if parts[index] else ()
        if head.names.count(name) > 1:
            if origin and list(zip(parts, head.names, strict=True)).count((origin[0], name)) == 1:
                alias = alias or f"column{index + 1}.{name}"
            else:
                origin = (f"column{index + 1}",)
        # A live signal has no unit, so the name of its recording must not give it one.
        unit = unit or ("" if self._is_recording else unit_in_name(name))
        return Signal(name, unit, origin=origin, alias=alias)

    def _numbers(
        self, column: Column, index: int, unit: str, undated: Mask
    ) -> tuple[NumericColumn, str]:
        """Return a column's numbers and unit. A row without a time may be one of units."""
        name, cells = self._head.names[index], self._values.parse(column, index)
        if self._is_recording or self._grouping.has_codes(index):  # Live text is no number either.
            return self._values.in_one_unit(cells, name, None)[0], unit
        numbers, unit = self._values.in_one_unit(cells, name, unit)
        if isinstance(column, CodedCells) and 2 * numbers.num_invalid < len(column.codes):
            for other in map(unit_in, filter(states_unit, column.counted(undated))):
                if not is_same_unit(unit := unit or other, other):
                    raise LogError(f"a later row of units changes that of {name!r}: split it there")
        return numbers, unit

    def _judge_invalid(self, signal: Signal, numbers: NumericColumn, written: Column) -> None:
        """Count a signal's damaged cells, or note that they fail because of their notation."""
        if not numbers.num_invalid or (places := signal.places) is None:
            return
        is_typed = self._is_recording or isinstance(written, NumericColumn)
        failed = {} if is_typed else as_texts(written).counted(places[numbers.is_invalid])
        if fault := notation_fault(failed, len(places)):
            self._doubts[signal.name] = f"{signal.name!r} {fault[1]}"
        else:
            self._head.assume(f"Cells of {signal.name!r} that hold no number are read as unknown.")
            self._num_damaged += numbers.num_invalid

    def _long(self, columns: Mapping[int, Column], name: int, value: int) -> Log:
        names, cells = columns[name], self._values.parse(columns[value], value)
        if not isinstance(names, CodedCells):
            heading = self._head.names[name]
            raise LogError(f"its column {heading!r} must have the signals' names as text")
        spelt = self._spellings(names.distinct)
        numbered = {each: n for n, each in enumerate(dict.fromkeys(spelt))}
        small = np.min_scalar_type(len(numbered))  # Sorts in linear time.
        codes = np.array([numbered[each] for each in spelt], small)[names.codes]
        order = np.argsort(codes, kind="stable")
        by_name = np.split(order, np.bincount(codes, minlength=len(numbered)).cumsum()[:-1])
        times = self._times.seconds(columns, max(by_name, key=len))
        self._grouping.classify(columns, times, self._times.days)
        is_skipped, is_empty = np.isnan(times), cells.numbers.is_empty
        if "" in numbered:
            is_skipped[by_name[numbered[""]]] = True
        is_omitted = is_skipped if is_empty is None else is_skipped | is_empty
        found, omits = {}, is_omitted.any()
        for heading, group in zip(numbered, by_name, strict=False):
            if len(rows := group[~is_omitted[group]] if omits else group):
                found[heading] = rows
            elif not is_skipped[group].all():
                self._left_out[heading] = "it has no values"
        signals = list(self._long_signals(columns, found, times, cells))
        return Log(signals, int(is_skipped.sum()), self._num_damaged)

    def _spellings(self, names: Sequence[str]) -> list[str]:
        """Return each name without spaces. Two encodings of an accent give the same name."""
        stripped = [each.strip() for each in names]
        known, similar = set(stripped), dict[str, str]()
        composed = (unicodedata.normalize("NFC", each) for each in stripped)
        spelt = [new if new in known else old for old, new in zip(stripped, composed, strict=True)]
        for name in spelt:
            plain = unicodedata.normalize("NFKC", name).casefold().rstrip(".")
            if (first := similar.setdefault(plain, name)) != name:
                self._head.assume(f"The names {first!r} and {name!r} are read as two signals.")
        return spelt

    def _long_signals(
        self, columns: Mapping[int, Column], found: dict[str, Rows], times: Samples, cells: Cells
    ) -> Iterator[Signal]:
        names = signal_names(list(found), list(map(split_unit, found)), [""] * len(found))
        common = "" if self._value is None else self._head.signals[self._value].unit
        units = None if self._unit is None else columns.get(self._unit)
        for each, all_rows in zip(names, found.values(), strict=True):
            for origin, rows in self._origins(all_rows).items():
                name, own, alias = each
                unit = self._unit_of(units, rows, each)
                has_parentheses = alias.endswith((")", "\N{FULLWIDTH RIGHT PARENTHESIS}"))
                if unit and has_parentheses and own != unit and not is_unit(own):
                    name, alias = alias, name  # As in "Altitude (GPS)", which is in metres.
                unit = joint_unit(own, unit) or common or unit_in_name(name)
                if self._wants(each) or cells.written:
                    numbers, unit = self._values.in_one_unit(cells, name, unit, rows)
                    if numbers.num_invalid == len(rows):
                        self._left_out[name] = _HAS_TEXT
                        continue
                signal = Signal(name, unit, origin=origin, alias=alias)
                if self._wants(each):
                    signal = replace(signal, times=times[rows], values=numbers.values, rows=rows)
                    self._judge_invalid(signal, numbers, cells.written or cells.numbers)
                yield signal

    def _unit_of(self, units: Column | None, rows: Rows | Mask, name: Name) -> str:
        if not isinstance(units, CodedCells):
            return ""
        found = sorted({*map(str.strip, units.counted(rows))} - {""})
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
        sources = {
            ".".join(source): Log(own + unread, drive=self._grouping.drive_of(source))
            for source, own in signals.items()
        }
        are_blocks = all(rows[-1] - rows[0] < len(rows) for rows in all_rows.values())
        if are_blocks and not self._selection.table.source_column:
            return replace(log, sources=sources)
        named = [replace(s, origin=(*key, *s.origin)) for key, own in signals.items() for s in own]
        return replace(log, signals=named + unread, sources=sources)


def _unit_columns(head: Head, sources: Container[int]) -> dict[int, int]:
    """Map each column to one that has its unit, such as ``Speed unit`` or ``unit``."""
    found = {}
    for index, name in enumerate(head.folded):
        if (stem := re.sub(r"(units?|einheit)\d*$", "", name)) != name and index not in sources:
            owner = head.first_of([stem] if stem else _VALUE_COLUMNS)
            owner = index - 1 if owner is None and not stem else owner
            if owner is not None and any(map(is_unit, head.cells(index)[:1])):
                found[owner] = index
    return found


def _without(log: Log, names: Container[str]) -> Log:
    sources = {label: _without(each, names) for label, each in log.sources.items()}
    return replace(log, signals=[s for s in log.signals if s.name not in names], sources=sources)


def _why_no_numbers(cells: list[str], unit: str) -> str:
    """Describe a column by its first cells, without quoting one."""
    if not cells:
        return "it holds no numbers"
    if is_image(cells[0]):
        return "it names each row's image"
    if parse_moment(cells[0]):
        return "it holds dates or times, and another column is the time"
    if split_quantity(cells[0])[1]:
        if unit:
            return f"its numbers have suffixes that cannot be converted to {unit!r}"
        return "its numbers have suffixes that may be no units: state the unit in its heading"
    return _HAS_TEXT


def _part(signal: Signal, places: Rows, rows: Rows) -> Signal:
    """Return the samples in some of a signal's ``places``, without a copy if they are adjacent."""
    own = places.searchsorted(rows)
    cut = slice(own[0], own[-1] + 1) if own[-1] - own[0] < len(own) else own
    return replace(signal, times=signal.times[cut], values=signal.values[cut], rows=rows)
