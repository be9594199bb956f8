"""Evidence that a row with plausible cells was cut: how the rows above it are written.

In rows of random order, a whole cell is shorter than ``n`` others once in ``n + 1`` times at most.

A cell looks cut if none of the 200 cells above it has its format, and it could be the start of a
cell in their format, such as ``9.7`` below ``7.02`` and ``7.90``. That normally takes 100 rows
above it. Two are enough if a trailing zero shows that the number of decimals is fixed, and one if
the cell ends in a dangling sign or decimal mark.
"""

import math
import re
from collections.abc import Sequence
from typing import Any

import numpy as np

from hetertrain._data.csv_file.column import arrow

EVIDENCE_ROWS = 100
"""Below fewer rows, a cell that is merely shorter than theirs is taken as whole."""
PATTERN_ROWS = 8
"""So many first cells show that a column counts up, or has one form."""
_DIGITS = str.maketrans("123456789", "0" * 9)
_WHOLE_PART = re.compile(r"^[+-]?0+")
_FRACTION = re.compile(r"[+-]?0+[.,]0.*")
_PADDED = re.compile(r"[+-]?\d+[.,]\d*0")
_NUMBER = re.compile(r"[+-]?[\d ]*[.,]?\d*(?:[eE][+-]?\d+)?")

Rows = Sequence[list[str]]


def looks_cut(above: Rows, row: list[str]) -> bool:
    """Tell whether a row's last cell is written as no cell above it is, but as the start of one."""
    last = len(row) - 1
    column = [each[last].strip() if last < len(each) else "" for each in above]
    shape, *others = _shapes([row[last], *column])
    shapes = set(others)
    if shape in shapes or not any(
        each.startswith(shape) for each in (column if shape == "-" else shapes)
    ):
        return False
    # Only a fixed number of decimals writes 7.90, and nothing writes 7. beside 7.9.
    is_fixed = len(shapes - {""}) == 1 and len(column) > 1 and any(map(_PADDED.fullmatch, column))
    return len(column) >= EVIDENCE_ROWS or is_fixed or shape in ("0.", "0,", "-")


def could_start_row(above: Rows, cell: str) -> bool:
    """Tell whether a cell is written as the start of a first cell above it."""
    shape, *others = _shapes([cell, *(row[0] for row in above)])
    return any(each.startswith(shape) or shape == "-" for each in others)


def is_whole_after_nul(above: Rows, row: list[str], line: bytes) -> bool:
    """Tell a row that was appended after a restart from the end of one that lost its start."""
    longest = max((len(each[0]) for each in above), default=math.inf)
    return bool(row[0]) and (line[0] == 0 or len(row[0]) >= longest)


def joined_rows(cells: Any) -> list[int]:
    """Return the rows that were appended to one that was cut within its first cell.

    ``cells`` is the first column, as a ``pyarrow.ChunkedArray``.
    """
    compute = arrow().compute
    lengths = compute.utf8_length(cells).fill_null(0).to_numpy()
    rows = np.flatnonzero(lengths[PATTERN_ROWS:] > lengths[PATTERN_ROWS - 1 : -1]) + PATTERN_ROWS
    if not len(rows):
        return []
    # The cells above must have one length and count up, or else have one shape as fractions do.
    cells = cells.fill_null("").combine_chunks()
    own, before = cells.take(rows), range(2, PATTERN_ROWS + 1)
    is_even = np.all([lengths[rows - back] == lengths[rows - 1] for back in before], axis=0)
    is_number = np.array(compute.match_substring_regex(own, f"^{_NUMBER.pattern}$"))
    rises = np.array(compute.less(cells.take(rows - 2), cells.take(rows - 1)))
    is_fraction = np.array(compute.match_substring_regex(own, r"^[\s\d+-]+[.,]"))
    return [
        row
        for row in rows[np.where(is_number, is_even & rises, is_even | is_fraction)].tolist()
        if _looks_joined(*cells[row - PATTERN_ROWS : row + 2].to_pylist())
    ]


def _looks_joined(*cells: str) -> bool:
    """Judge the cell that follows ``PATTERN_ROWS`` others, and may precede one more."""
    column, (before, cell, after, *_) = list(cells[:PATTERN_ROWS]), (*cells[PATTERN_ROWS - 1 :], "")
    if _NUMBER.fullmatch(cell):
        # Only a column that counts up shows it: the cell's end fits between its neighbours.
        fits = len(before) == len(after) and before <= cell[-len(after) :] <= after
        return fits and column == sorted(set(column))
    shape, usual, *others = _shapes([cell, *column, after or before])
    if set(others) != {usual} or "0" not in usual or shape == usual:
        return False
    return any(
        _shapes([cell[at:], before])[0] == usual and could_start_row([[before]], cell[:at])
        for at in range(1, min(len(cell), len(before) + 2))
    )


def shape_of(cell: str) -> str:
    """Write each digit of a cell as 0."""
    return cell.strip().translate(_DIGITS)


def _shapes(cells: list[str]) -> list[str]:
    """Return cells' shapes. Among fractions, sign and size do not count: -12.50 is 0.00."""
    shapes = list(map(shape_of, cells))
    if any(map(_FRACTION.fullmatch, shapes)):
        return [_WHOLE_PART.sub("0", shape) for shape in shapes]
    return shapes
