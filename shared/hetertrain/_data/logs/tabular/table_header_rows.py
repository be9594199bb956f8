"""Decides what each row of a CSV file's header holds: names, units, or the vehicle's parts.

Two rows give names such as ``Motor.Temp`` if the first has repeated or empty cells, and the second
has no known unit. Units may follow in a third row. A row below the units names the parts.
"""

import re
from collections.abc import Sequence

from hetertrain._data.csv_file import CsvFile
from hetertrain._data.csv_file.cells import POINT_NUMBER, is_units_row, unit_in
from hetertrain._data.csv_file.header import Typed
from hetertrain._data.logs.name_units import unit_in_name
from hetertrain._data.logs.tabular.table_head import Head, grouped_headings, split_unit
from hetertrain._data.logs.tabular.time_column import is_time_name
from hetertrain_core.base.errors import LogError
from hetertrain_core.protocol.signals.units import is_unit, joint_unit

_NAME = re.compile(r"\s*[^\W\d]{4}")
"""A cell that starts with a word this long is more likely a name than an unknown unit."""

Cells = Sequence[str]


def read_head(file: CsvFile, sample: list[list[str]], *, is_certain: bool) -> Head:
    """Return a file's head. ``sample`` has each column's first cells.

    Raises:
        LogError: a later line may be the header, unless an argument makes it ``is_certain``.
    """
    rows: list[Cells] = [file.columns, *(cells for _, cells in file.rows_below_header)]
    notes = []
    units = _take_units(rows) or file.units_above_header()
    headings, *lower = rows
    if lower and (not units or file.rows_below_header[0][1] is lower[0]):
        if grouped := grouped_headings(headings, lower[0]):
            headings, lower = grouped, lower[1:]
            notes.append("Its two header rows are joined into names of the form Group.Name.")
        elif not is_certain and _has_time(lower[0]) and not _has_time(headings):
            headings, lower = lower[0], lower[1:]
            notes.append("The line above its names is left out; header_line chooses another.")
        else:
            if any(map(_NAME.match, lower[0])):
                notes.append(
                    "The row below its header seems to hold names, but only the header names the "
                    "signals: merge the two rows to use both, or pass header_line."
                )
            units, lower = units or lower[0], []
    if units:
        notes.append("A row beside its names is read as their units.")
    units = list(map(_unit, headings, map(unit_in, units or [""] * len(headings)), strict=False))
    if not is_certain:
        _check_later_names(file)
    head = Head(
        headings, units, sample.__getitem__, parts=[c.strip() for c in next(iter(lower), ())]
    )
    head.separator = file.separator
    for sentence in notes:
        head.assume(sentence)
    return head


def _take_units(rows: list[Cells]) -> Cells | None:
    """Remove the row below the first that has the most known units."""
    counts = [sum(is_unit(unit_in(cell)) for cell in cells) for cells in rows[1:]]
    return rows.pop(1 + counts.index(max(counts))) if any(counts) else None


def _unit(heading: str, cell: str) -> str:
    """Return the unit in a heading and in its cell of the row of units. A number is a scale."""
    name, own = split_unit(heading)
    if POINT_NUMBER.fullmatch(cell):
        return f"{cell} {own}".strip() if float(cell) != 1 else cell * (cell == "1" and not own)
    return cell and joint_unit(own or unit_in_name(name), cell)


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
            ).ambiguous()
