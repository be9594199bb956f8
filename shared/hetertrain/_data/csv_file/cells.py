"""What a cell's text shows: a number and its decimal mark, a time, a quantity or a unit."""

import re
from typing import Literal

MISSING = frozenset(("", "-", "na", "n/a", "#n/a", "nan", "null", "none"))
"""How a missing number is written, in lower case."""

_GROUPED = r"[1-9]\d{0,2}(?:[. \xa0\u202f]\d{3})+"
COMMA_NUMBER = re.compile(rf"[+-]?(?:\d*|{_GROUPED}),\d+(?:[eE][+-]?\d+)?")
POINT_NUMBER = re.compile(r"[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?")
AMBIGUOUS_NUMBER = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
"""Its mark may separate decimals or thousands."""
_QUANTITY = re.compile(
    r"([+\N{MINUS SIGN}-]?[.,]?\d(?:[\d.,']|[ \xa0\u202f](?=\d{3}))*(?:[eE][+-]?\d+)?)\s*"
    r"((?![eE][+-]?\d)(?:[^\W\d_]|[%‰°˚℃℉]|(?<=\s)1/)[^:,;]{,15})"
)
_TIME = re.compile(r"\d+(?::|[./-]\d+[./-])\d|.{,30}[ T_-]\d\d?:\d\d:\d\d")
_TWO_DIGITS = re.compile(r"\s*\d\d")
_TO_POINT = str.maketrans(",", ".", ". \xa0\u202f")
_ASCII_BRACKETS = str.maketrans("（）［］【】", "()[][]")  # noqa: RUF001

Mark = Literal[".", ","]
Record = tuple[int, list[str]]
"""A row's last line number, and its cells."""


def width_of(cells: list[str]) -> int:
    """Count a row's cells up to the last one with a value."""
    if cells and cells[-1].strip():
        return len(cells)
    return next((end for end in range(len(cells), 0, -1) if cells[end - 1].strip()), 0)


def is_blank(cell: str) -> bool:
    """Tell whether a cell's value is missing."""
    return cell.strip().lower() in MISSING


def kind_of(cell: str) -> str:
    """Return "comma", "point" or "ambiguous point" by a number's mark, "neutral" or "text"."""
    if cell.isdigit() or cell.lower() in MISSING:
        return "neutral"
    if AMBIGUOUS_NUMBER.fullmatch(cell):
        return "ambiguous point" if "." in cell else "neutral"
    if POINT_NUMBER.fullmatch(cell):
        return "point" if "." in cell else "neutral"
    return "comma" if COMMA_NUMBER.fullmatch(cell) else "text"


def with_decimal_point(number: str) -> str:
    """Rewrite a ``COMMA_NUMBER`` so that ``float`` reads it, keeping every digit."""
    return number.translate(_TO_POINT)


def split_quantity(cell: str) -> tuple[str, str]:
    """Return the number and the suffix of ``13.5 V``. Any other cell has no suffix."""
    if (cell := cell.strip()).replace(".", "").isdecimal():
        return cell, ""
    match = _QUANTITY.fullmatch(cell)
    return (match[1], match[2]) if match else (cell, "")


def is_value(cell: str) -> bool:
    """Tell whether a cell is a number, with or without a unit, or a time."""
    if POINT_NUMBER.fullmatch(cell):
        return True
    number, _ = split_quantity(cell)
    return number.lower() not in MISSING and (kind_of(number) != "text" or bool(_TIME.match(cell)))


def is_units_row(cells: list[str]) -> bool:
    """Tell whether a first row has neither a time nor a number, other than 1 for "no unit"."""
    if _TWO_DIGITS.match(cells[0]):
        return False
    units = (cell.strip() for index, cell in enumerate(cells) if cell != "1" or not index)
    return not any(
        _TIME.match(unit) or (unit.lower() not in MISSING and kind_of(unit) != "text")
        for unit in units
    )


def with_ascii_brackets(text: str) -> str:
    """Replace full-width brackets, without changing the text's length."""
    return text.translate(_ASCII_BRACKETS)


def unit_in(cell: str) -> str:
    """Return a cell of a row of units without brackets or a comment's mark. A dash is no unit."""
    unit = with_ascii_brackets(cell.strip())
    unit = unit[1:].strip() if unit.startswith("#") and len(unit) > 1 else unit
    if unit.startswith(("(", "[")) and unit.endswith((")", "]")):
        return unit[1:-1]
    return "" if unit == "-" else unit
