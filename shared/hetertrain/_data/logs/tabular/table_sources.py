"""Finds the columns that tell apart what a table would otherwise merge into one signal.

A column of *sources*, such as ``vehicle`` or ``trip``, divides the table into logs of their own. A
column of *origins*, such as ``message`` or ``bus``, becomes a part of the signals' names. Both are
known by name. Any other column of labels is a suspect: the table is refused if its labels take
turns, and each has a series of values of its own.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.csv_file.cells import MISSING, POINT_NUMBER, split_quantity
from hetertrain._data.csv_file.column import CodedCells
from hetertrain._data.logs.log import Samples, Signal
from hetertrain._data.logs.split import DATED_SECONDS
from hetertrain._data.logs.tabular.dates import parse_moment
from hetertrain._data.logs.tabular.table_columns import Column, as_texts
from hetertrain._data.logs.tabular.table_head import Head
from hetertrain._data.logs.tabular.table_values import TableValues
from hetertrain_core.base.errors import LogError
from hetertrain_core.protocol.signals.names import Origin
from hetertrain_core.protocol.signals.timing import PAUSE_SECONDS
from hetertrain_core.protocol.signals.units import is_unit

GROUPS_MAX = 10_000
"""The most sources, or origins, in one table."""
_ID = "(?:id|uuid|name|no|nr|num|number|index|key)"
_VEHICLE = re.compile(rf"(?:vehicle|veh|car|truck|fahrzeug|asset|device|logger|vin|imei)({_ID})?")
_TRIP = re.compile(rf"(?:trip|journey|session|fahrt|(?:drive|run|ride|recording)(?=.))({_ID})?")
_ORIGIN = re.compile(
    r"(?:(?:can)?(?:message|msg|bus|channel)|buschannel|(?:can|frame|arbitration)(?=id)|pgn|ecu|node"
    rf"|source|src|sourceaddress|sender|topic|sensor|module|interface|metric|measurement)({_ID})?"
)
_PART = re.compile(
    r"(?:wheel|tyre|tire|axle|corner|side|cell|cylinder|motor|pack|probe|rad|achse|position|part)"
    rf"(?:position|pos)?({_ID})?"
)
"""Sources with such a name, or with that of an origin, belong to one vehicle."""
_OTHER_DRIVES = re.compile("driver|user|fahrer|boot|file|test|trial|experiment|^run$")
_IDENTIFIER = re.compile(rf"(?i:(?:^|[\W_])(?:{_ID}|serial|address))$|[a-z](?:Id|ID|No)$")
_WHOLE = re.compile(r"-?\d+(?:[.,]0)?")
_STATES = frozenset(("true", "false", "on", "off", "yes", "no"))
_MAY_BE_STATES = ("trip", "device", "logger", "session")
"""These may also name a distance, an operating state or a diagnostic session."""
_ONE_SOURCE = "source_column='' if all rows have one source"
_BLANK = "unknown"
_ORIGINS_MAX, _SUSPECTS_MAX, _CHECKED_SIGNALS_MAX, _WINDOW_ROWS = 4, 16, 200, 1000
_CHANGES_MIN = 4
"""Fewer changes of a label show no pattern."""
_FREQUENT = 0.15
"""A label that returns in a larger share of the rows is hardly a state."""
_PARTS_MAX, _SHARED = 8, 0.8
"""So few sources that all span this share of a table's time are simultaneous."""
_JUMP_RATIO = 4
"""Values jump if they differ this many times more between two labels than within one."""
_NOISE_RATIO = 1.5
"""Below this ratio, the values are one series whatever the labels mean."""

Codes = NDArray[np.integer[Any]]
Rows = NDArray[np.intp]


class Grouping:
    """The columns of labels in one table.

    Args:
        head: the table.
        values: reads its numbers.
        taken: the columns that have another role.
        chosen: the columns that ``source_column`` names, or None to find them.
        is_long: whether rows have a name and a value, so that no other column is a signal.
    """

    def __init__(
        self,
        head: Head,
        values: TableValues,
        taken: Collection[int],
        chosen: Sequence[int] | None,
        is_long: bool,
    ) -> None:
        self._head, self._values, self._chosen, self._is_long = head, values, chosen, is_long
        self._known: dict[int, re.Match[str]] = {}
        self.sources: dict[int, CodedCells] = {}
        free = [n for n in range(len(head.names)) if n not in taken and n not in (chosen or ())]
        free = [n for n in free if head.units[n] in ("", "-")] if chosen is None or chosen else []
        free = [
            n
            for n in free
            if n in head.unsampled or self.has_codes(n) or not _are_quantities(head.cells(n))
        ]
        for pattern in (_VEHICLE, _TRIP, _ORIGIN):
            self._known |= {n: match for n in free if (match := pattern.fullmatch(head.folded[n]))}
        suspects = [n for n in free if n not in self._known and self._may_have_labels(n)]
        suspects.sort(key=lambda n: (not self._is_identifier(n), _are_numbers(head.cells(n)[:1])))
        self.positions = [*(chosen or ()), *self._known, *suspects[:_SUSPECTS_MAX]]
        self._parts: set[int] = set()
        self.origins: dict[int, CodedCells] = {}
        self._suspects: dict[int, CodedCells] = {}

    def _is_identifier(self, index: int) -> bool:
        return index in self._known or bool(_IDENTIFIER.search(self._head.names[index]))

    def has_codes(self, index: int) -> bool:
        """Tell whether a column's name says that a cell such as ``12 A`` is no quantity."""
        is_named = _IDENTIFIER.search(self._head.names[index]) and not self._head.units[index]
        return index in self.sources or bool(is_named)

    def _may_have_labels(self, index: int) -> bool:
        if self._is_identifier(index):
            return True
        if index in self._head.unsampled or not (cells := self._head.cells(index)):
            return False
        if not _are_numbers(cells[:1]):
            return len(set(cells)) < len(cells) and not parse_moment(cells[0])
        if not all(map(_WHOLE.fullmatch, cells)):
            return False
        if _PART.fullmatch(self._head.folded[index]):
            return True
        changes = sum(one != two for one, two in pairwise(cells))
        return self._is_long or (2 * len(set(cells)) <= len(cells) and changes > len(set(cells)))

    def classify(self, columns: Mapping[int, Column], times: Samples, days: int | None) -> None:
        """Fill ``sources`` and ``origins``. Each date in the column ``days`` is a source."""
        rows: Any = slice(None)
        if days is not None and (dates := _labels(columns[days], is_chosen=False)):
            self.sources = {days: dates} if len(dates.distinct) > 1 else {}
        unread = [n for n in self.positions if n in columns and n not in self.sources]
        for index in dict.fromkeys(unread) if len(times) else ():
            is_chosen, column = index in (self._chosen or ()), columns[index]
            if is_chosen or (index in self._known and self._known[index].re is not _ORIGIN):
                column = self._values.as_labels(column, index)
            if (labels := _labels(column, is_chosen=is_chosen)) is None:
                continue
            role = self.sources if is_chosen else self._role(index, labels, times, rows)
            if len(labels.distinct) > 1 or role is self.origins or is_chosen:
                role[index] = labels
            if index in self.sources:  # Further columns are judged within one source.
                if self._are_parts(index, labels, times, rows):
                    self._parts.add(index)
                rows = max(groups(self.sources.values()).values(), key=len)
        if self.sources:
            self._head.assume(f"Each value of {self._list(self.sources)} has trips of its own.")
        if self._parts:
            self._head.assume(
                f"The values of {self._list(sorted(self._parts))} are parts of one vehicle, so "
                "their trips of the same time stay on one side of the split."
            )

    def drive_of(self, source: Origin) -> str:
        """Return the value of ``Log.drive`` for a source's labels."""
        return ".".join(
            s for n, s in zip(self.sources, source, strict=True) if n not in self._parts
        )

    def _are_parts(self, index: int, labels: CodedCells, times: Samples, rows: Any) -> bool:
        """Tell whether labels are parts of one vehicle: by name, or as they span the same time."""
        name, times, codes = self._head.folded[index], times[rows], labels.codes[rows]
        if _VEHICLE.fullmatch(name) or _TRIP.fullmatch(name) or _OTHER_DRIVES.search(name):
            return False
        if not _Turns(times, codes).overlap and are_blocks(codes):
            return False
        if _PART.fullmatch(name) or _ORIGIN.fullmatch(name):
            return True
        if len(labels.distinct) > _PARTS_MAX:
            return False
        firsts, lasts = (np.full(len(labels.distinct), np.nan) for _ in range(2))
        np.fmin.at(firsts, codes, times)
        np.fmax.at(lasts, codes, times)
        shared = np.fmin.reduce(lasts) - np.fmax.reduce(firsts)
        share = 0 if index in (self._chosen or ()) else _SHARED
        if not shared > share * (np.fmax.reduce(lasts) - np.fmin.reduce(firsts)):
            return False
        # Runs that each count from 0 span the same time too, but do not take turns.
        if is_unclear := are_blocks(codes) and not (times >= DATED_SECONDS).any():
            self._head.assume(
                f"The values of {self._list([index])} have the same times without a date, and are "
                "split as separate drives: name the column 'part' if they are simultaneous."
            )
        return not is_unclear

    def note_origins(self) -> None:
        """State that origins have told signals of one name apart."""
        varying = (n for n, each in self.origins.items() if len(each.distinct) > 1)
        self._head.assume(f"Signals of the same name are told apart by {self._list(varying)}.")

    def _list(self, positions: Iterable[int]) -> str:
        return " and ".join(repr(self._head.names[each]) for each in positions)

    def _role(
        self, index: int, labels: CodedCells, times: Samples, rows: Any
    ) -> dict[int, CodedCells]:
        """Check a known name against the rows: ``Bus`` or ``Vin`` may as well be a voltage."""
        if (match := self._known.get(index)) is None:
            is_block = are_blocks(labels.codes[rows]) and self._are_parts(
                index, labels, times, rows
            )
            return self.sources if is_block else self._suspects
        if match.re is _ORIGIN:
            if len(self.origins) < _ORIGINS_MAX and self._is_origin(match, labels, times, rows):
                return self.origins
        elif self._is_source(match, labels, times, rows):
            return self.sources
        is_varying = len(labels.distinct) > 1
        if is_varying and (not _are_numbers(labels.distinct) or are_blocks(labels.codes)):
            name = self._head.names[index]
            self._head.assume(
                f"The column {name!r} is read as a state of one source; source_column={name!r} "
                "gives each value its own trips."
            )
        return self._suspects

    def _is_origin(
        self, name: re.Match[str], labels: CodedCells, times: Samples, rows: Any
    ) -> bool:
        turns = _Turns(times[rows], labels.codes[rows])
        if self._is_long or turns.are_concurrent:
            return True
        ends_in_id, is_frequent = bool(name[1]), turns.share > _FREQUENT
        if _are_numbers(labels.distinct) or any(" " in each for each in labels.distinct):
            return ends_in_id and is_frequent
        # A word that changes now and then is a state, such as a bus that sleeps.
        return ends_in_id or is_frequent or len(labels.distinct) == 1

    def _is_source(
        self, name: re.Match[str], labels: CodedCells, times: Samples, rows: Any
    ) -> bool:
        codes, is_text = labels.codes[rows], not _are_numbers(labels.distinct)
        turns, ends_in_id = _Turns(times[rows], codes), bool(name[1])
        if self._is_long or turns.are_concurrent or ends_in_id or name[0] == "vehicle":
            return True
        if name[0] == "vin":
            return is_text
        if name[0] in _MAY_BE_STATES and not _changes_at_pauses(times[rows], codes):
            return is_text and turns.share > _FREQUENT
        return is_text or are_blocks(codes)

    def check(self, signals: Iterable[Signal]) -> dict[str, str]:
        """Return the names of the signals that may still mix several sources, with the remedy.

        Raises:
            LogError: the labels of a suspect take turns.
        """
        if self._chosen is not None and not self._chosen:
            return {}
        sampled = list(islice((s for s in signals if len(s.times) > 1), _CHECKED_SIGNALS_MAX))
        doubts = {each.name: doubt for each in sampled if (doubt := self._check_times(each))}
        for index, labels in self._suspects.items():
            for signal in (each for each in sampled if each.name != self._head.names[index]):
                if doubt := self._check_labels(signal, index, labels):
                    doubts[signal.name] = doubt
        return doubts

    def _check_times(self, signal: Signal) -> str:
        """Rows that share a time have a coarse clock, unless their values jump between sources."""
        times, values = signal.times[-_WINDOW_ROWS:], signal.values[-_WINDOW_ROWS:]
        is_repeat = times[1:] == times[:-1]
        steps = np.abs(np.diff(values))[is_repeat]
        if 4 * (steps > 0).sum() <= len(times):
            return ""
        firsts = np.abs(np.diff(values[np.append(True, ~is_repeat)]))
        if np.isfinite(firsts).any() and np.nanmean(steps) > _JUMP_RATIO * np.nanmean(firsts):
            return (
                f"rows of the same time seem to have several sources of {signal.name!r}: pass "
                f"source_column to name their column, or {_ONE_SOURCE}"
            )
        self._head.warn(
            "Its clock is coarser than its rows, and a trip uses only the last row of each time."
        )
        return ""

    def _check_labels(self, signal: Signal, index: int, labels: CodedCells) -> str:
        name, is_whole = self._head.names[index], len(signal.times) == len(labels.codes)
        turns = _Turns(signal.times, labels.codes if is_whole else labels.codes[signal.places])
        is_text = not _are_numbers(labels.distinct)
        is_label = is_text or self._is_long or self._is_identifier(index)
        jumps, is_frequent = turns.explain(signal.values), turns.share > _FREQUENT
        names = [self._head.names[each] for each in (*(self._chosen or ()), index)]
        text = (
            f"the column {name!r} seems to tell apart several sources of {signal.name!r}: pass "
            f"source_column={names if self._chosen else name!r}, or {_ONE_SOURCE}"
        )
        if (turns.share_times and (jumps or is_text)) or (
            jumps and is_label and turns.are_periodic
        ):
            raise self._head.refusal(text)
        differs = jumps or (is_text and turns.explain(signal.values, _NOISE_RATIO))
        is_mixed = (jumps and is_label and is_frequent) or (turns.are_periodic and differs)
        return text * is_mixed


class _Turns:
    """How labels follow one another, judged by a window of rows in which they change."""

    def __init__(self, times: Samples, codes: Codes) -> None:
        self.share = 0.0
        """The share of rows at which a label returns."""
        self.share_times = False
        """Whether times repeat between labels, but not within one."""
        self.are_periodic = False
        """Whether each label has an even rate of its own, which a state such as a gear has not."""
        changes = np.flatnonzero(codes[1:] != codes[:-1])
        self.overlap = bool(2 * (times[changes + 1] < times[changes]).sum() > len(changes))
        """Whether the time mostly goes back where the label changes."""
        if len(changes) < _CHANGES_MIN:
            return
        size = max(_WINDOW_ROWS, 8 * int(codes.max()))
        first = max(0, int(changes[len(changes) // 2]) - size // 2)
        self._window = slice(first, first + size)
        times, codes = times[self._window], codes[self._window]
        self._is_change, self._order = codes[1:] != codes[:-1], np.argsort(codes, kind="stable")
        self._is_within = codes[self._order][1:] == codes[self._order][:-1]
        returns = np.diff(self._order)[self._is_within] > 1
        if returns.sum() < max(_CHANGES_MIN - 1, len(codes) / 100):
            return
        self.share = float(returns.mean())
        between, within = self._steps(times)
        self.share_times = bool((between <= 0).mean() > 0.3 and (within <= 0).mean() < 0.05)
        is_step = (within > 0) & (within <= max(PAUSE_SECONDS, 3 * np.median(within)))
        owners = codes[self._order][1:][self._is_within][is_step]
        series = np.split(within[is_step], np.flatnonzero(owners[1:] != owners[:-1]) + 1)
        even = [s[s < 1.6 * np.median(s)].sum() / s.sum() for s in series[:16] if len(s) > 1]
        self.are_periodic = len(even) > 1 and bool(np.mean(even) > 0.8 and is_step.mean() > 0.9)

    @property
    def are_concurrent(self) -> bool:
        """Whether the labels have rows during the same time."""
        return self.overlap or self.share_times or self.are_periodic

    def explain(self, values: Samples, ratio: float = _JUMP_RATIO) -> bool:
        """Tell whether values jump where the label changes, and go on smoothly within each."""
        if not self.share:
            return False
        between, within = (np.abs(s[np.isfinite(s)]) for s in self._steps(values[self._window]))
        return bool(len(between) and len(within) and between.mean() > ratio * within.mean())

    def _steps(self, values: Samples) -> tuple[Samples, Samples]:
        return np.diff(values)[self._is_change], np.diff(values[self._order])[self._is_within]


def groups(columns: Iterable[CodedCells], rows: Rows | None = None) -> dict[Origin, Rows]:
    """Group some or all rows by their labels in one or more columns, in order of appearance.

    Raises:
        LogError: there are more than ``GROUPS_MAX`` groups.
    """
    columns = list(columns)
    keys = [each.codes if rows is None else each.codes[rows] for each in columns]
    order = np.lexsort(keys)
    cuts = np.flatnonzero(np.any([np.diff(each[order]) != 0 for each in keys], axis=0)) + 1
    if len(cuts) >= GROUPS_MAX:
        raise LogError(f"it has more than {GROUPS_MAX:,} sources: split it, or pass source_column")
    parts = np.split(order if rows is None else rows[order], cuts) if len(order) else []
    parts.sort(key=lambda part: part[0])
    return {tuple(each.distinct[each.codes[part[0]]] for each in columns): part for part in parts}


def are_blocks(codes: Codes) -> bool:
    """Tell whether the rows of each label are consecutive."""
    return bool(np.count_nonzero(codes[1:] != codes[:-1]) < np.count_nonzero(np.bincount(codes)))


def _changes_at_pauses(times: Samples, codes: Codes) -> bool:
    """Tell whether most changes of a label come with an unusually large step in time."""
    steps, is_change = np.abs(np.diff(times)), codes[1:] != codes[:-1]
    within = steps[~is_change & (steps > 0)]
    if not len(within):
        return False
    num_pauses = np.count_nonzero(steps[is_change] > _JUMP_RATIO * np.median(within))
    return bool(2 * num_pauses > np.count_nonzero(is_change))


def _are_numbers(cells: Iterable[str]) -> bool:
    return all(each == _BLANK or POINT_NUMBER.fullmatch(each.replace(",", ".")) for each in cells)


def _are_quantities(cells: list[str]) -> bool:
    """Tell whether most cells are numbers that have a known unit or a fraction, and a suffix."""
    if not any(split_quantity(cell)[1] for cell in cells[:2]):
        return False
    pairs = map(split_quantity, cells)
    count = sum(bool(unit) and (is_unit(unit) or not number.isdecimal()) for number, unit in pairs)
    return 10 * count > 9 * len(cells)


def _labels(column: Column, *, is_chosen: bool) -> CodedCells | None:
    """Return a column's labels, or None if it has measurements, flags, notes or row numbers."""
    texts = as_texts(column)
    counts = np.bincount(texts.codes, minlength=len(texts.distinct))
    numbers: dict[str, int] = {}
    codes = np.zeros(len(counts), np.min_scalar_type(len(counts)))
    if not is_chosen and np.count_nonzero(counts) > max(2, len(texts.codes) / 2):
        return None
    for code in np.flatnonzero(counts).tolist():
        text = texts.distinct[code].strip()
        label = re.sub("[.,]0", "", text) if _WHOLE.fullmatch(text) else text
        codes[code] = numbers.setdefault(_BLANK if text.lower() in MISSING else label, len(numbers))
    written = numbers.keys() - {_BLANK}
    is_other = (
        (_BLANK in numbers and 2 * counts[codes == numbers[_BLANK]].sum() > len(texts.codes))
        or {each.lower() for each in written} <= _STATES
        or (_are_numbers(written) and any("." in each or "," in each for each in written))
    )
    return None if is_other and not is_chosen else CodedCells(list(numbers), codes[texts.codes])
