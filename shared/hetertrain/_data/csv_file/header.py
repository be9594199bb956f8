"""Tells a table's header from the metadata above it, and from the rows of units or names below it.

The evidence is the *typed* columns: those that hold numbers or times in the later rows of a sample.
A header has text in them, and data has values.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile

from hetertrain._data.csv_file.cells import (
    MISSING,
    POINT_NUMBER,
    Record,
    is_units_row,
    is_value,
    unit_in,
    width_of,
)
from hetertrain_core.protocol.signals.units import is_unit

_ROWS_BELOW_MAX, _TYPED_ROWS = 4, 9
_ALSO_WORDS = ("n", "min")
"""These units also stand for the neutral gear, and label a row of minima."""


@dataclass(frozen=True, slots=True)
class HeaderRow:
    """A row that may name the columns, if the file has this separator."""

    separator: str
    line: int
    cells: list[str]
    """Up to the last name."""
    misfits: int = 0
    """Sampled rows below it that have too many cells, or only one."""

    @property
    def rank(self) -> tuple[int, int, int]:
        """Lowest for the likeliest header."""
        return self.misfits, self.line, -len(self.cells)

    def has_data(self, rival: HeaderRow, samples: Mapping[str, Sequence[Record]]) -> bool:
        """Tell whether the header of another separator is one of this header's rows of values.

        Decimal commas give such a rival, which one cut row would otherwise rank first.
        """
        rows = (cells for line, cells in samples[self.separator] if line == rival.line > self.line)
        return any(len(row) == len(self.cells) and any(map(is_value, row)) for row in rows)


class Typed:
    """The typed columns of a sample of rows."""

    def __init__(self, sample: Sequence[Record]) -> None:
        later = sample[len(sample) // 2 :]
        values, texts = Counter[int](), Counter[int]()
        for _, cells in later[:: len(later) // _TYPED_ROWS + 1]:
            for index, cell in enumerate(cells):
                if cell.strip().lower() not in MISSING:
                    (values if is_value(cell) else texts)[index] += 1
        self._columns = sorted(index for index in values if values[index] > 4 * texts[index])

    def _split(self, cells: list[str]) -> tuple[int, list[str]]:
        """Return the number of a row's values in the typed columns, and its texts there."""
        filled = [c for n in self._columns if n < len(cells) and (c := cells[n].strip())]
        texts = [c for c in filled if c.lower() not in MISSING and not is_value(c)]
        return sum(map(is_value, filled)), texts

    def _has_label(self, cells: list[str]) -> bool:
        return 0 in self._columns and bool(self._split(cells[:1])[1])

    def is_data(self, cells: list[str]) -> bool:
        """Tell whether a row is like the later ones."""
        values, texts = self._split(cells)
        return values > len(texts) and not self._has_label(cells)

    def is_names(self, cells: list[str]) -> bool:
        """Tell whether a row has a name for each typed column. One column is too little to tell."""
        names = self._split(cells)[1]
        is_full = len(names) >= len(self._columns) - (not cells[0].strip()) and len(names) > 1
        return is_full and not self.is_units(cells)

    def is_units(self, cells: list[str]) -> bool:
        """Tell whether at least half of a row's texts in the typed columns are known units."""
        texts = self._split(cells)[1]
        return 2 * sum(map(states_unit, texts)) >= len(texts) > 0

    def continues_header(self, cells: list[str], *, is_first: bool) -> bool:
        """Tell whether a row below the header has units or further names."""
        values, texts = self._split(cells)
        if is_units_row(cells):
            return bool(texts) or (is_first and values <= cells.count("1"))
        return any(map(states_unit, texts)) or (self._has_label(cells) and len(texts) > values)


def states_unit(cell: str) -> bool:
    """Tell whether a cell among numbers can only be a unit."""
    return is_unit(unit := unit_in(cell)) and unit.lower() not in _ALSO_WORDS


def header_in(separator: str, sample: list[Record], *, is_first: bool = False) -> HeaderRow | None:
    """Return the first row below the metadata that is as wide as most.

    The result is None if this separator gives no table. ``is_first``: only the first row is tried.
    """
    widths = Counter(width_of(cells) for _, cells in sample[len(sample) // 2 :] if len(cells) > 1)
    if not widths:
        return None
    usual = max(2, max(widths, key=lambda width: (widths[width], -width)))
    first = 0 if is_first else _metadata_rows(sample, usual)
    for index, (line, cells) in enumerate(sample[first : 1 if is_first else None], first):
        if (width := width_of(cells)) >= usual:
            has_number = any(POINT_NUMBER.fullmatch(cell.strip()) for cell in cells)
            fitting = sum(
                1 < len(row) <= width or (len(row) > 1 and width_of(row) <= width)
                for _, row in sample[index:]
            )
            # Below other rows, it may be data that is wider than the real header.
            if index and (has_number or fitting <= max(1, (len(sample) - index) / 2)):
                return None
            return HeaderRow(separator, line, cells[:width], len(sample) - index - fitting)
    return None


def rows_below_header(sample: list[Record]) -> list[Record]:
    """Return those of the first rows that have units or further names, and no data."""
    typed, count = Typed(sample), 0
    for _, cells in sample[:_ROWS_BELOW_MAX]:
        if not typed.continues_header(cells, is_first=not count):
            break
        count += 1
    return sample[:count]


def _metadata_rows(sample: list[Record], usual: int) -> int:
    """Count the rows above the last names that precede the data and begin a header."""
    typed = Typed(sample)
    above = list(takewhile(lambda row: len(row[1]) < usual or not typed.is_data(row[1]), sample))
    for index in range(len(above) - 1, 0, -1) if len(above) < len(sample) else ():
        (before, upper), (line, cells) = above[index - 1 : index + 1]
        if width_of(cells) < usual or not typed.is_names(cells):
            continue
        is_comment = upper[0].startswith("#") and not cells[0].startswith("#")
        if is_comment or _are_units_of(upper, cells, typed):
            return index
        if line > before + 1 or not _follows_names(above[:index], line, len(cells), typed):
            return index
    return 0


def _follows_names(above: list[Record], line: int, length: int, typed: Typed) -> bool:
    """Tell whether the lines directly above a row begin a header of at most its length."""
    for distance, (number, cells) in enumerate(reversed(above[-_ROWS_BELOW_MAX:]), 1):
        is_like = is_units_row(cells) or typed.is_units(cells)
        if number != line - distance or not is_like or width_of(cells) > length:
            return False
        if typed.is_names(cells) or (distance == 1 and width_of(cells) == length):
            return True
    return False


def _are_units_of(upper: list[str], names: list[str], typed: Typed) -> bool:
    """Tell units above names from symbols such as ``t,V,A`` above their meaning."""
    pairs = zip(map(unit_in, upper), names, strict=False)
    units = [unit for unit, name in pairs if re.search("time|zeit", name, re.IGNORECASE)]
    return typed.is_units(upper) and any(each != "t" for each in units)
