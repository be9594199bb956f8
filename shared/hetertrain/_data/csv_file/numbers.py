"""A cell's number, and whether the mark in a column's ``1.250`` separates decimals or thousands.

The column's other cells decide that, or else the other columns. Two things speak for thousands,
because a program that writes decimals gives neither: whole numbers beside a trailing zero, as in
``2`` and ``1.250``, and hundreds beside small fractions, as in ``990`` and ``1.251``.
"""

import re
from collections.abc import Sequence

from hetertrain._data.csv_file.cells import AMBIGUOUS_NUMBER, COMMA_NUMBER, Mark, with_decimal_point

POINTED = re.compile(r"[+\N{MINUS SIGN}-]?[1-9]\d{0,2}(?:\.\d{3})+-?")
"""A whole number with points between its thousands."""
_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}(?:,\d{3})+(?:\.\d+)?")
_SPACED = re.compile(r"[+-]?[1-9]\d{0,2}(?:[ '\xa0\u2009\u202f\u2019]\d{3})+(?:[.,]\d+)?")
"""Thousands between spaces or apostrophes, which are never a decimal mark."""
_ASCII = {0x2212: "-"} | {code: chr(code - 0xFEE0) for code in range(0xFF0B, 0xFF1A)}
"""The minus sign, and full-width signs, marks and digits."""
_OTHER: dict[Mark, Mark] = {".": ",", ",": "."}


def _cell(digits: str) -> re.Pattern[str]:
    """Return a pattern that finds a number among the lines of a column."""
    return re.compile(rf"^[^\S\n]*[+\N{{MINUS SIGN}}-]?({digits})-?[^\S\n]*$", re.MULTILINE)


TWO_WAYS = _cell(r"[1-9]\d{0,2}[.,]\d{3}")
"""A number that can be read in two ways."""
_WHOLE, _PADDED = _cell(r"[1-9]\d*"), _cell(r"[1-9]\d{0,2}[.,]\d\d0")
_MISSING_CODE = re.compile(r"^-(1|99+)$", re.MULTILINE)
_SMALL = _cell(r"[1-9]\d?[.,]\d{3}")
_DOUBTFUL = {mark: _cell(rf"[1-9]\d{{0,2}}[{mark}]\d{{3}}") for mark in _OTHER}
_GROUPS = {mark: _cell(rf"[1-9]\d{{0,2}}(?:[{mark}]\d{{3}}){{2,}}") for mark in _OTHER}
_DECIMALS = {
    mark: _cell(
        rf"(?![1-9]\d{{0,2}}[{mark}]\d{{3}}(?![\deE]))"
        rf"(?:\d*|\d{{1,3}}(?:[{other} '\xa0\u2009\u202f\u2019]\d{{3}})+)"
        rf"[{mark}]\d+(?:[eE][+-]?\d+)?"
    )
    for mark, other in _OTHER.items()
}


class AmbiguousNumberError(ValueError):
    """A comma as in ``1,234`` may separate decimals or thousands."""


def parse_number(text: str, decimal: Mark | None = None) -> float:
    """Return a cell's number, which may be infinite or NaN; ``decimal`` is the file's mark.

    Raises:
        ValueError: it has none, or (``AmbiguousNumberError``) one of two.
    """
    if decimal != "," and text.replace(".", "", 1).isdecimal():  # Most cells need no rule.
        return float(text)
    text = text if text.isascii() else text.translate(_ASCII)
    if decimal == "," and POINTED.fullmatch(text):
        text = text.replace(".", "")
    if text.endswith("-") and text[0].isdigit():  # As business software writes it.
        text = f"-{text[:-1]}"
    if _SPACED.fullmatch(text):
        text = re.sub(r"[^\d.,+-]", "", text)
    if "," in text:
        if decimal is None and AMBIGUOUS_NUMBER.fullmatch(text):
            raise AmbiguousNumberError
        if decimal != "," and _THOUSANDS.fullmatch(text):
            text = text.replace(",", "")
        elif decimal != "." and COMMA_NUMBER.fullmatch(text):
            text = with_decimal_point(text)
    if "_" in text:  # Python would read an identifier such as 12_3 as 123.
        raise ValueError("an underscore is no part of a number")
    return float(text)


def number_in_column(text: str, mark: Mark | None) -> float:
    """Parse a cell, with the ``mark_of`` its column where the cell alone does not tell.

    Raises:
        ValueError: as ``parse_number``.
    """
    if mark == "." and "," not in text:
        return parse_number(text)
    if not (TWO_WAYS.fullmatch(text) or POINTED.fullmatch(text)):
        return parse_number(text)
    if mark is None and TWO_WAYS.fullmatch(text):
        raise AmbiguousNumberError
    return parse_number(text, mark)


def marks_shown(columns: Sequence[str]) -> set[Mark]:
    """Return the decimal marks that a cell proves. Each column has a line for each cell."""
    return {m for m in _OTHER if any(m in text and _DECIMALS[m].search(text) for text in columns)}


def mark_of(column: str, of_table: set[Mark], separator: str) -> Mark | None:
    """Return a column's decimal mark, or None if it can be read in two ways.

    Args:
        column: a line for each cell.
        of_table: the ``marks_shown`` in the whole table.
        separator: that of the file. Countries with a decimal comma avoid commas between columns.
    """
    if "," not in column and ("." not in column or marks_shown([column])):
        return "."  # The usual case needs no pass over the column.
    written = {mark for mark in _OTHER if mark in column and _DOUBTFUL[mark].search(column)}
    if "." in column and _GROUPS["."].search(column) and "." not in marks_shown([column]):
        return ","
    if not written:
        return "."
    own = marks_shown([column])
    if _GROUPS[","].search(column):
        own.add(".")
    if own or len(written) > 1:
        # One cell that was typed with a point is likelier than thousands in only some cells.
        is_mixed = own == {","} and "." in written and not re.search(r"\.\d{3},", column)
        return own.pop() if len(own) == 1 and not is_mixed else None
    mark, wholes = written.pop(), set(_WHOLE.findall(_MISSING_CODE.sub("", column)))
    is_padded = bool(wholes and _PADDED.search(column))
    has_jump = any(len(each) > 2 for each in wholes - {"100"}) and bool(_SMALL.search(column))
    if mark in of_table and (mark == "." or (separator != "," and "." not in of_table)):
        # A single whole number may stand for a missing value, as 255 does.
        return None if is_padded and has_jump and len(wholes) > 1 else mark
    if mark == ",":
        return "." if of_table == {"."} and (is_padded or has_jump) else None
    return None if is_padded or has_jump or of_table or separator != "," else "."
