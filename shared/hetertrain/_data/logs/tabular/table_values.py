"""Turns a table's columns of text into numbers, with one decimal mark and in one unit.

A cell's unit is converted to the column's, or else to the most common one. Whole numbers with a
letter, such as ``12 A``, may be labels, so they need a unit in the header or a name such as
``Current``. ``1,234`` takes the decimal mark of its column; if only other columns show a decimal
point, it is 1234 in a file that commas separate, or in a column that also has whole numbers.
"""

import math
import re
from collections import Counter
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.csv_file.cells import AMBIGUOUS_NUMBER, Mark, split_quantity
from hetertrain._data.csv_file.numbers import AmbiguousNumberError, decimal_mark
from hetertrain._data.logs.log import Samples
from hetertrain._data.logs.tabular.table_columns import (
    Column,
    NumericColumn,
    Texts,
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


@dataclass(frozen=True, slots=True)
class Cells:
    """A parsed column, in which a cell such as ``13.5 V`` is still invalid."""

    numbers: NumericColumn
    texts: Texts | None = None
    """The column as it is written, if a cell has a suffix."""
    magnitudes: Samples | None = None
    """The number before the suffix of each distinct cell."""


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
        try:
            values = [number_in(cell, self._decimal) for cell in column.distinct]
            if math.inf not in values and self._decimal is None:
                return Cells(numbers_of(values, column.codes))
        except AmbiguousNumberError:
            pass
        pairs = list(map(split_quantity, self._with_signs(column, index)))
        mark = self._mark(pairs, index)
        values = [number_in(number, mark) for number, _ in pairs]
        bare = [math.inf if suffix else v for (_, suffix), v in zip(pairs, values, strict=True)]
        if not any(suffix for _, suffix in pairs):
            return Cells(numbers_of(bare, column.codes))
        return Cells(numbers_of(bare, column.codes), column, np.array(values, float))

    def _with_signs(self, column: Texts, index: int) -> list[str]:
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

    def _mark(self, pairs: list[tuple[str, str]], index: int) -> Mark | None:
        """Return the mark for cells such as ``1,234``: the column's own, or else the table's."""
        doubtful = [pair for pair in pairs if AMBIGUOUS_NUMBER.fullmatch(pair[0].strip("-\u2212"))]
        has_commas = any("," in number for number, _ in doubtful)
        own = decimal_mark(number for number, _ in pairs)
        if self._decimal or not doubtful:
            return (own or self._decimal) if doubtful else self._decimal
        if has_commas and own:
            return own
        name = self._head.names[index]
        is_grouped = self._head.separator == "," or any(n.lstrip("-").isdecimal() for n, _ in pairs)
        if has_commas and (mark := self._table_mark) and (mark == "," or is_grouped):
            self._head.assume(
                f"The commas in {name!r} are read as separating "
                f"{'thousands' if mark == '.' else 'decimals'}, as other columns suggest."
            )
            return mark
        if has_commas or (any(s for _, s in doubtful) and (own or self._table_mark) == ","):
            raise self._head.refusal(
                f"a {'comma' if has_commas else 'point'} in {name!r} may separate decimals or "
                "thousands: pass decimal='.' if 1,234 is over a thousand, or pass decimal=',' if "
                "1.234 is"
            )
        return None

    @cached_property
    def _table_mark(self) -> Mark | None:
        """The mark in the first rows. Times are left out, as a logger may write them otherwise."""
        head = self._head
        others = (n for n, name in enumerate(head.folded) if n and not _TIME_NAME.search(name))
        cells = (cell for n in others if n not in head.unsampled for cell in head.cells(n))
        return decimal_mark(split_quantity(cell)[0] for cell in cells)

    def in_one_unit(
        self, cells: Cells, name: str, stated: str, rows: NDArray[np.intp] | None = None
    ) -> tuple[NumericColumn, str]:
        """Return a signal's numbers and their unit, with cells such as ``13.5 V`` converted to it.

        Args:
            cells: the signal's column.
            name: the signal's name.
            stated: the unit that the table states elsewhere. It wins if it is a known one.
            rows: the signal's rows, by default all.
        """
        numbers = cells.numbers if rows is None else cells.numbers.at(rows)
        if cells.texts is None or cells.magnitudes is None or numbers.is_invalid is None:
            return numbers, stated
        codes = cells.texts.codes if rows is None else cells.texts.codes[rows]
        used, places, counts = np.unique(codes, return_inverse=True, return_counts=True)
        written = [cells.texts.distinct[code].strip() for code in used.tolist()]
        suffixes = [split_quantity(cell)[1] for cell in written]
        totals = Counter[str]()
        for suffix, count in zip(suffixes, counts.tolist(), strict=True):
            totals[suffix] += count
        del totals[""]
        if is_unit(stated) or stated in totals:
            unit = stated
        elif not (
            unit := _common_unit(name, totals, written, int(np.isfinite(numbers.values).sum()))
        ):
            return numbers, stated
        if unit != stated:
            self._head.assume(f"The unit of {name!r} is taken from its cells.")
        scales = {"": (1.0, 0.0)} | {each: _scale(each, unit) for each in totals}
        if any(scale != (1, 0) and scale[0] > 0 for scale in scales.values()):
            self._head.assume(
                f"The cells of {name!r} state other units, and are converted to {unit}."
            )
        factors, offsets = np.array([scales[each] for each in suffixes]).T
        values = (cells.magnitudes[used] * factors + offsets)[places]
        is_invalid: Any = numbers.is_invalid & ~np.isfinite(values)
        values[is_invalid] = np.nan
        return replace(numbers, values=values, is_invalid=is_invalid), unit


def _common_unit(name: str, totals: Counter[str], cells: list[str], num_bare: int) -> str:
    """Return the unit of a column that states none, or no text if its suffixes may be no units."""
    are_codes = all(_CODE.fullmatch(cell) for cell in cells if split_quantity(cell)[1])
    if totals.total() <= num_bare or (are_codes and not _MEASURED.search(name)):
        return ""
    unit = totals.most_common(1)[0][0]
    if not all(_scale(each, unit)[0] > 0 for each in totals):
        return ""
    has_fractions = any(re.match(r"[^.,\s]*[.,]\d", cell) for cell in cells)
    return unit if is_unit(unit) or has_fractions or "/" in unit else ""


def _scale(suffix: str, unit: str) -> tuple[float, float]:
    """Return the factor and the offset from a cell's suffix to a unit; NaN if there are none."""
    if suffix == "°" and any(each in unit.casefold() for each in ("°", "deg", "℃", "℉")):
        return 1.0, 0.0
    try:
        return conversion("", suffix, unit)
    except SignalError:
        return math.nan, math.nan
