"""Turns a table's columns of text into numbers, with one decimal mark and in one unit.

A cell's unit is converted to the column's, or else to the most common one. Whole numbers with a
letter, such as ``12 A``, may be labels, so they need a unit in the header or a name such as
``Current``. ``mark_of`` decides what ``1.250`` and ``1,234`` mean, as it does for ``read_columns``.
"""

import math
import re
from collections import Counter
from dataclasses import replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from hetertrain._data.csv_file.cells import Mark, split_quantity
from hetertrain._data.csv_file.column import CodedCells
from hetertrain._data.csv_file.numbers import POINTED, TWO_WAYS, mark_of, marks_shown
from hetertrain._data.logs.tabular.table_columns import (
    Column,
    NumericColumn,
    number_in,
    numbers_of,
)
from hetertrain._data.logs.tabular.table_head import Head
from hetertrain_core.base.errors import SignalError
from hetertrain_core.protocol.signals.units import conversion, is_unit

_BRACKETS = re.compile(r"\((\d[\d.,]*)\)")
_CODE = re.compile(r"\d+\s*[ACFGJKN]")
"""As likely a seat, a hexadecimal byte or a network's generation as a quantity."""
_MEASURED = re.compile(
    "current|strom|amp|^i$|batt|motor|temp|coolant|oil|acc|force|energy|load", re.IGNORECASE
)
"""Names under which such a cell is a quantity."""
_TIME_NAME = re.compile("time|zeit|stamp")
_NO_SCALE = math.nan, math.nan


class Cells(NamedTuple):
    """A parsed column, whose units are not yet converted."""

    numbers: NumericColumn
    """For a cell such as ``13.5 V``, the number before the suffix."""
    written: CodedCells | None = None
    """The column's text, unless the file stores numbers."""
    suffixes: CodedCells | None = None
    """What follows each cell's number, such as ``V``."""


class TableValues:
    """Reads the numbers of one table. ``decimal`` is its decimal mark, if an argument gives it."""

    def __init__(self, head: Head, decimal: Mark | None) -> None:
        self._head, self._decimal = head, decimal

    def parse(self, column: Column, index: int) -> Cells:
        """Parse the column at a position.

        Raises:
            LogError: a comma or a point may separate decimals or thousands.
        """
        if isinstance(column, NumericColumn):
            return Cells(column)
        pairs = list(map(split_quantity, self._with_signs(column, index)))
        mark = self._mark("\n".join(number for number, _ in pairs), index)
        numbers = numbers_of([number_in(number, mark) for number, _ in pairs], column.codes)
        suffixes = CodedCells.of([suffix for _, suffix in pairs])
        return Cells(numbers, column, replace(suffixes, codes=suffixes.codes[column.codes]))

    def as_labels(self, column: Column, index: int) -> Column:
        """Return a column of labels, in which ``1,747`` is a whole number if the table says so."""
        if isinstance(column, CodedCells) and TWO_WAYS.search("\n".join(column.distinct)):
            numbers = self.in_one_unit(self.parse(column, index), "", None)[0]
            return column if numbers.num_invalid else numbers
        return column

    def _with_signs(self, column: CodedCells, index: int) -> list[str]:
        """Rewrite ``(3.5)`` as a negative number, if the column has no other way to write one."""
        cells = [cell.strip() for cell in column.distinct]
        has_plain = any(cell[:1].isdigit() for cell in cells)
        if not has_plain or any(re.match(r"[-\N{MINUS SIGN}]\d", cell) for cell in cells):
            return cells
        signed = [f"-{m[1]}" if (m := _BRACKETS.fullmatch(cell)) else cell for cell in cells]
        if signed != cells:
            name = self._head.names[index]
            self._head.assume(f"Numbers in brackets in {name!r} are read as negative.")
        return signed

    def _mark(self, numbers: str, index: int) -> Mark | None:
        """Return the mark for a column's lines, or None if each of them tells its own."""
        if self._decimal:  # Other files of the folder may need the argument.
            own = marks_shown([numbers]) if TWO_WAYS.search(numbers) else set()
            return own.pop() if len(own) == 1 else self._decimal
        if not TWO_WAYS.search(numbers) and not POINTED.search(numbers):
            return None
        head, name = self._head, self._head.names[index]
        shown = head.marks.union(*self._first_marks.values())
        if mark := mark_of(numbers, shown, head.separator or ","):
            return mark if mark == "," or TWO_WAYS.search(numbers) else None
        if "." not in numbers and (mark := self._mark_of_commas(numbers)):
            head.assume(
                f"The commas in {name!r} are read as separating "
                f"{'thousands' if mark == '.' else 'decimals'}, as other columns suggest."
            )
            return mark
        raise head.refusal(
            f"a {'point' if '.' in numbers else 'comma'} in {name!r} may separate decimals or "
            "thousands: pass decimal='.' if 1,234 is over a thousand, or pass decimal=',' if "
            "1.234 is"
        )

    def _mark_of_commas(self, numbers: str) -> Mark | None:
        """Decide by the other signals alone, because a logger may write its times otherwise."""
        head = self._head
        others = (n for n in self._first_marks if n and not _TIME_NAME.search(head.folded[n]))
        if (shown := {mark for n in others for mark in self._first_marks[n]}) != {"."}:
            return mark_of(numbers, shown, ";")
        return "." if head.separator == "," or re.search(r"(?m)^-?\d+$", numbers) else None

    @cached_property
    def _first_marks(self) -> dict[int, set[Mark]]:
        """The decimal marks that each column shows in its first rows."""
        head = self._head
        return {
            index: marks_shown(["\n".join(split_quantity(cell)[0] for cell in head.cells(index))])
            for index in range(len(head.names))
            if index not in head.unsampled
        }

    def in_one_unit(
        self, cells: Cells, name: str, stated: str | None, rows: Any = slice(None)
    ) -> tuple[NumericColumn, str]:
        """Return a signal's numbers and their unit, with cells such as ``13.5 V`` converted to it.

        Args:
            cells: the signal's column.
            name: the signal's name.
            stated: the unit that the table states elsewhere, which wins if it is a known one. With
                None, every cell that has a suffix is invalid.
            rows: selects the signal's rows.
        """
        numbers, unit = cells.numbers.at(rows), stated or ""
        if not (cells.written and cells.suffixes and any(cells.suffixes.distinct)):
            return numbers, unit
        totals = Counter(cells.suffixes.counted(rows))
        del totals[""]
        codes, target = cells.suffixes.codes[rows], unit
        if not totals:
            return numbers, unit
        if stated is not None and not (is_unit(stated) or stated in totals):
            num_bare = int(np.isfinite(numbers.values).sum()) - totals.total()
            target = _common_unit(name, totals, list(cells.written.counted(rows)), num_bare)
        if target and target != unit:
            self._head.assume(f"The unit of {name!r} is taken from its cells.")
        scales = {each: _scale(each, target) if target else _NO_SCALE for each in totals}
        if any(scale != (1, 0) and scale[0] > 0 for scale in scales.values()):
            self._head.assume(
                f"The cells of {name!r} state other units, and are converted to {target}."
            )
        factors, offsets = np.array([scales.get(n, (1, 0)) for n in cells.suffixes.distinct]).T
        is_invalid = np.isnan(factors)[codes]
        if numbers.is_invalid is not None:
            is_invalid |= numbers.is_invalid
        values = numbers.values * factors[codes] + offsets[codes]
        return replace(numbers, values=values, is_invalid=is_invalid), target or unit


def _common_unit(name: str, totals: Counter[str], cells: list[str], num_bare: int) -> str:
    """Return the unit of a column that states none, or no text if its suffixes may be no units."""
    are_codes = all(_CODE.fullmatch(cell.strip()) for cell in cells if split_quantity(cell)[1])
    if totals.total() <= num_bare or (are_codes and not _MEASURED.search(name)):
        return ""
    unit = totals.most_common(1)[0][0]
    if not all(_scale(each, unit)[0] > 0 for each in totals):
        return ""
    has_fractions = any(re.match(r"\s*[^.,\s]*[.,]\d", cell) for cell in cells)
    return unit if is_unit(unit) or has_fractions or "/" in unit else ""


def _scale(suffix: str, unit: str) -> tuple[float, float]:
    """Return the factor and the offset from a cell's suffix to a unit; NaN if there are none."""
    if suffix == "°" and any(each in unit.casefold() for each in ("°", "deg", "℃", "℉")):
        return 1.0, 0.0
    try:
        return conversion("", suffix, unit)
    except SignalError:
        return _NO_SCALE
