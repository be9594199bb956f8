"""Decides what each row of a CSV file's header holds: names, units, or the vehicle's parts.

Two rows give names such as ``Motor.Temp`` if the first has repeated or empty cells, and the second
has no known unit. Units may follow in a third row. A row below the units names the parts.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from hetertrain.csv_file import CsvFile
from hetertrain.csv_file.cells import POINT_NUMBER, is_units_row, unit_in
from hetertrain.csv_file.header import Typed
from hetertrain.errors import LogError
from hetertrain.logs.table_head import Head, grouped_headings, split_unit
from hetertrain.logs.time_column import is_time_name
from hetertrain.signals.units import is_same_unit, is_unit

_NAME = re.compile(r"\s*[^\W\d]{4}")
"""A cell that starts with a word this long is more likely a name than an unknown unit."""

Cells = Sequence[str]


def read_head(file: CsvFile, sample: list[list[str]], *, is_certain: bool) -> Head:
    """Return a file's head. ``sample`` has each column's first cells.

    Raises:
        LogError: a later line may be the header, unless an argument makes it ``is_certain``.
    """
    rows: list[Cells] = [file.columns, *(cells for _, cells in file.rows_below_header)]
    notes: dict[str, bool] = {}
    units = _take_units(rows) or file.units_above_header()
    headings, *lower = rows
    if lower and (not units or file.rows_below_header[0][1] is lower[0]):
        if grouped := grouped_headings(headings, lower[0]):
            headings, lower = grouped, lower[1:]
            notes["Its two header rows are joined into names of the form Group.Name."] = False
        elif not is_certain and _has_time(lower[0]) and not _has_time(headings):
            headings, lower = lower[0], lower[1:]
            notes["The line above its names is left out; header_line chooses another."] = False
        else:
            if any(map(_NAME.match, lower[0])):
                sentence = (
                    "The row below its header seems to hold names, but only the header names the "
                    "signals: merge the two rows to use both, or pass header_line."
                )
                notes[sentence] = True
            units, lower = units or lower[0], []
    if units:
        notes["A row beside its names is read as their units."] = False
    units = [unit_in(cell) for cell in units or [""] * len(headings)]
    notes |= dict.fromkeys(_doubts(headings, units), True)
    if not is_certain:
        _check_later_names(file)
    units = [each if each == "1" or not POINT_NUMBER.fullmatch(each) else "" for each in units]
    head = Head(
        headings, units, sample.__getitem__, parts=[c.strip() for c in next(iter(lower), ())]
    )
    for sentence, is_harmful in notes.items():
        head.assume(sentence, is_harmful=is_harmful)
    return head


def _take_units(rows: list[Cells]) -> Cells | None:
    """Remove the row below the first that has the most known units."""
    counts = [sum(is_unit(unit_in(cell)) for cell in cells) for cells in rows[1:]]
    return rows.pop(1 + counts.index(max(counts))) if any(counts) else None


def _doubts(headings: Cells, units: Cells) -> Iterator[str]:
    for heading, unit in zip(headings, units, strict=True):
        if POINT_NUMBER.fullmatch(unit):
            if float(unit) != 1:
                yield "Its row of units has numbers, which are not applied as scales."
        elif unit and is_unit(own := split_unit(heading)[1]) and not is_same_unit(own, unit):
            yield f"The row of units contradicts the heading {heading!r}, and wins."


def _has_time(cells: Cells) -> bool:
    return any(map(is_time_name, cells))


def _check_later_names(file: CsvFile) -> None:
    """Refuse a file in which a small table, such as one of lap times, precedes the signals."""
    rows = file.first_rows[len(file.rows_below_header) :]
    for line, cells in rows[: len(rows) // 2]:
        is_new = is_units_row(cells) and not set(cells) - {""} <= {*file.columns}
        if is_new and _has_time(cells) and Typed(rows).is_names(cells):
            raise LogError(
                f"its header may be line {file.header_line} or line {line}: pass header_line"
            )
