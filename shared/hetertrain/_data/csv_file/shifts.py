"""Evidence that an unquoted separator has shifted a row's later cells.

If the last column is empty, such a row looks like one that merely ends in a separator.

It is noticed if other rows are shorter, or if every row has what looks like a split number with
thousands or a split text. It stays unnoticed if every row has one unquoted decimal comma, or if the
rows leave out the empty column's separator.
"""

import re
from collections import Counter
from functools import cached_property
from itertools import pairwise

from hetertrain._data.csv_file.cells import is_units_row, width_of

_HIGH, _LOW = (
    re.compile(r" ?[+-]?[1-9]\d{0,2}"),
    re.compile(r"(\d{3}(?:\.\d+)?)(?: ?[^\W\d_][\w/]*)?"),
)
"""The two parts of a number that is split at its thousands."""
_SMALL = re.compile(
    r"gear|gang|sat|lap|mode|stat|flag|temp|coolant|throttle|pedal|brake|%|km/?h|mph|°|deg|id\b"
    r"|^(vehicle|gps)?.?speed$",
    re.IGNORECASE,
)
"""Headings of columns that have no thousands."""
_RARE_ROWS = 20
"""A length that at most one in so many rows has may be that of a cut row."""


class Shifts:
    """The usual form of a table's rows, from its header's cells and a sample of the rows below.

    With ``is_trailing``, an argument says that no empty cell beyond the header's is a shift.
    """

    def __init__(self, header: list[str], sample: list[list[str]], *, is_trailing: bool) -> None:
        self._names = names = [each.strip() for each in header[: width_of(header)]]
        rows = [cells for cells in sample if not is_units_row(cells)]
        rows = rows[1:-1] if len(rows) > 3 else rows  # These may be units, and unfinished.
        counts = Counter(len(cells) for cells in rows if len(cells) >= len(names))
        usual = (length for length, count in counts.items() if count * _RARE_ROWS > len(rows))
        self.length = min(usual, default=len(header))
        """The number of cells in a usual row."""
        self._rows = [cells for cells in rows if len(cells) == self.length]
        # Rows of numbered bytes end after as many as their frame has.
        is_ragged = len(names) > 1 and len({re.sub(r"\d+$", "0", n) for n in names[-2:]}) == 1
        self._may_shift = not (is_ragged or is_trailing)
        self.has_surplus = self.length > len(header) and self._may_shift
        """Whether the usual row has more cells than the header."""

    @cached_property
    def _filled(self) -> int:
        return min(map(width_of, self._rows))

    @cached_property
    def _splits(self) -> set[int]:
        return {index for row in self._rows for index in _splits(row)}

    def is_shifted(self, cells: list[str]) -> bool:
        """Tell whether a row is longer than the usual one, and not just by a separator."""
        if len(cells) <= self.length or not self._rows or not self._may_shift:
            return False
        is_wider = self._filled < min(len(self._names), width_of(cells))
        return is_wider or not _splits(cells) <= self._splits

    @property
    def has_row_names(self) -> bool:
        """Whether an unnamed first column numbers the rows, as R's ``write.table`` saves them."""
        if not (self.has_surplus and any(width_of(row) == self.length for row in self._rows)):
            return False
        return len({row[0] for row in self._rows if row[0].isdecimal()}) == len(self._rows)

    def split_column(self) -> str | None:
        """Return the name of a column that seems to take two cells in every row."""
        if not self.has_surplus:
            return None
        for index in sorted(set.intersection(*map(_splits, self._rows))):
            pairs = [(cells[index], cells[index + 1]) for cells in self._rows]
            if index < len(self._names) and _are_one(self._names[index], pairs):
                return self._names[index]
        return None


def _splits(cells: list[str]) -> set[int]:
    """Return the cells that may go on in the next one, as in ``12,345`` or ``Smith, Ann``."""
    found = {
        n for n, (a, b) in enumerate(pairwise(cells)) if _HIGH.fullmatch(a) and _LOW.fullmatch(b)
    }
    spaced = [n for n, cell in enumerate(cells[1:]) if cell.startswith(" ") and cell.strip()]
    if len(spaced) == 1 and cells[spaced[0]][-1:].isalpha() and cells[spaced[0] + 1][1].isalpha():
        found.add(spaced[0])
    return found


def _are_one(name: str, pairs: list[tuple[str, str]]) -> bool:
    """Tell whether two columns behave as one: thousands change only when the rest runs over."""
    lows = [m[1] for high, low in pairs if _HIGH.fullmatch(high) and (m := _LOW.fullmatch(low))]
    if len(lows) < len(pairs):  # It is text.
        return True
    if _SMALL.search(name):
        return False
    parts = [(abs(int(high)), float(low)) for (high, _), low in zip(pairs, lows, strict=True)]
    changes = [(c - a) * (d - b) for (a, b), (c, d) in pairwise(parts) if a != c]
    has_zeros = any(low.startswith("0") for low in lows)
    return has_zeros or all(each < -300 for each in changes)
