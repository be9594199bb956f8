"""Tells the cells that fail because of how their column is written from damaged ones.

Damage hits cells at random, so a reader may leave them out. A notation goes with the values: only
heavy loads have thousands, or are written in tonnes. Leaving those cells out would bias the rest.
"""

import re
from collections import Counter
from collections.abc import Mapping

from hetertrain._data.csv_file.cells import AMBIGUOUS_NUMBER, split_quantity
from hetertrain_core.protocol.signals.units import is_unit

_NUMBER = r"[+-]?[.,]?\d[\d.,' ]*"
_CURRENCY = r"(?:[A-Z]{,2}[$€£¥¢₹₩₽₺]|[A-Z]{3}(?= )|(?<= )[A-Z]{3})"
_MARK = "has a decimal or a thousands mark that is unclear: pass decimal='.' or decimal=','"
_UNIT = "has numbers with a unit or another suffix: write plain numbers, and the unit in its name"
_OTHER = "has numbers in another notation: write plain numbers"
_NOTATIONS = {
    r"[+-]?\d*[.,]\d+|[+-]?\d{1,3}([.,])(\d{3}\1)*\d{3}((?!\1)[.,]\d+)?": _MARK,
    rf"{_NUMBER}(?:[%‰°kM]| [^\W\d_]+\.?)": _UNIT,
    rf"[-(]?(?:{_CURRENCY} ?{_NUMBER}|{_NUMBER}{_CURRENCY})\)?": "has amounts with a currency: "
    "write plain numbers",
    rf"[<>≤≥~≈]=? ?(?:{_NUMBER}.*|[A-Za-z]+)": "has limits or estimates such as <5: "
    "write plain numbers",
    r"#{3,}": "has numbers that were too wide for a spreadsheet's column: widen it, and save again",
    r"\d\d?(?:-|\. )[A-Z][a-zä]{2}|\d\d?([./])\d\d?\1(?:19|20)\d\d|\d{4}-\d\d-\d\d": "has dates, "
    "into which a spreadsheet may have turned numbers: write plain numbers",
    rf"[\w.]*\({_NUMBER}\)|\[{_NUMBER}\]|(?:'|=?\"){_NUMBER}\"?|0x[\da-fA-F]+|[+-]?\d\.\d+[dD][+-]?\d+"
    r"|\d+(?::\d\d)+(?:\.\d+)?|\d+(?:,\d\d)+,\d{3}(?:\.\d+)?|\d+(?:_\d{3})+"
    rf"|[\u2010-\u2014]{_NUMBER}": _OTHER,
}
"""What to say about a column that has a cell of each pattern."""
_BY_CHANCE = 10_000
"""Damage may imitate a notation in one of this many cells."""
_FLIPPED = re.compile(r"[\d.,+-]+[A-Za-z]")
"""One wrong byte gives such a cell, so a single one shows no notation."""
_ERROR_CODE = re.compile(
    r"#[A-Z/0]+[!?]|-?1\.#\w+|[+-]?inf(inity)?|e[_-]?\d+|.*(err|fail|fault|timeout|invalid|nan).*",
    re.IGNORECASE,
)
_GLUED = re.compile(r"[0.,-]*0\.?|.*(0[^\W\d_]{4}|[\0-\x1f\xff\ufffd]).*")
"""The forms that power cuts repeat: a cut number before another one, a word or unwritten bytes."""


def is_error_code(cell: str) -> bool:
    """Tell whether a spreadsheet, a C library or a sensor writes this for a missing value."""
    return bool(_ERROR_CODE.fullmatch(cell.strip()))


def is_frequent(count: int, num_cells: int) -> bool:
    """Tell whether this many of a column's cells are more than isolated damage."""
    return count > max(2, num_cells / 20)


def notation_fault(failed: Mapping[str, int], num_cells: int) -> tuple[str, str] | None:
    """Judge the filled cells of a column that gave no number.

    Args:
        failed: the text of each such cell, with the number of rows that have it.
        num_cells: the number of rows in the column.

    Returns:
        One cell that shows a notation, and a phrase with the cause and the remedy that follows the
        column's name. The phrase quotes no cell. The result is None if all cells may be damage.
    """
    suspects = [cell for cell in failed if not is_error_code(cell)]
    count, forms = 0.0, Counter[str]()
    for cell in suspects:
        text = " ".join(cell.replace("\N{MINUS SIGN}", "-").split())
        if AMBIGUOUS_NUMBER.fullmatch(text.rstrip("-")):
            return cell, _MARK
        phrases = (phrase for each, phrase in _NOTATIONS.items() if re.fullmatch(each, text))
        if phrase := _UNIT if is_unit(split_quantity(text)[1]) else next(phrases, ""):
            count += failed[cell] / (2 if _FLIPPED.fullmatch(text) else 1)
            if count >= 1 + num_cells // _BY_CHANCE:
                return cell, phrase
    # No list knows every notation, but damage seldom takes the same form three times.
    with_digits = {c: re.sub(r"\d+([.,]\d+)?", "0", c) for c in suspects if re.search(r"\d", c)}
    for cell, form in with_digits.items():
        forms[form] += failed[cell]
    for cell, form in with_digits.items():
        is_repeated = forms[form] >= 3 + num_cells // _BY_CHANCE
        if is_repeated and not (_GLUED.fullmatch(form.strip()) or is_unit(cell)):
            return cell, _OTHER
    if is_frequent(count := sum(failed[cell] for cell in with_digits), num_cells):
        phrase = f"has {count:,} cells with digits but no number: write plain numbers"
        return next(iter(with_digits)), phrase
    return None
