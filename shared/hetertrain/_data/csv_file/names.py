"""Tells whether two names of columns differ only by a unit or by their spelling."""

import re
import unicodedata
from contextlib import suppress

from hetertrain_core.base.errors import SignalError
from hetertrain_core.protocol.signals.units import conversion, is_unit

_BRACKETS = re.compile(r"\s*[\[({](?!\d+[\])}]).*")
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[^\W\d_A-Z]+|\d+|%")
_UMLAUTS = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "ß": "ss"})
_OTHER_UNITS = re.compile(r"eur|usd|gbp|chf|gal|mpg|ppm|db|lux|(l|kwh)/100/?km|k?wh/km|km/l")


def is_same_column(one: str, other: str) -> bool:
    """Tell whether two names mean the same quantity, unlike ``accel_x`` and ``accel_y``."""
    return any(
        _is_same(first, second) and _are_comparable(unit, other_unit)
        for first, unit in _readings(one)
        for second, other_unit in _readings(other)
    )


def _readings(name: str) -> list[tuple[list[str], str]]:
    """Return the ways to split a name into words and a unit."""
    bare = _BRACKETS.sub("", name := unicodedata.normalize("NFKC", name)) or name
    plain = unicodedata.normalize("NFKD", bare.translate(_UMLAUTS))
    words = _WORD.findall("".join(each for each in plain if not unicodedata.combining(each)))
    folded, stated = [each.casefold() for each in words], name[len(bare) :].strip(" [](){}")
    # Brackets may also tell two columns apart, as in "p (front)" and "p (rear)".
    found = [(folded, stated)]
    for start in range(max(1, len(words) - 4), len(words)):
        tail = [each for each in words[start:] if each != "per"]
        tail = tail[1:] if len(tail) > 1 and tail[0] == "in" else tail
        spelt = [glue.join(tail) for glue in ("", "/")]
        units = (each for text in spelt for each in (text, text.upper()) if is_unit(each))
        unit = next(units, "") or "?" * bool(_OTHER_UNITS.fullmatch(spelt[1].lower()))
        if unit and unit.lower() != "min":  # That is as often a minimum.
            found.append((folded[:start], unit))
    return found


def _are_comparable(unit: str, other: str) -> bool:
    with suppress(SignalError):
        return bool(conversion("", unit, other))
    return False


def _is_same(first: list[str], second: list[str]) -> bool:
    if "".join(first) == "".join(second):
        return bool(first)
    pairs = [pair for pair in zip(first, second, strict=False) if pair[0] != pair[1]]
    return len(first) == len(second) and len(pairs) == 1 and _is_slip(*sorted(pairs[0], key=len))


def _is_slip(short: str, long: str) -> bool:
    """Tell a slip of one letter from another word, such as weight, charger or accely."""
    same = next((n for n, letter in enumerate(short) if letter != long[n]), len(short))
    rest, other = short[same:], long[same:]
    if len(long) < 5 or not same or long.isdigit():
        return False
    if len(short) < len(long):
        return rest == other[1:] and (bool(rest) or other in ("e", "s"))
    is_swap = rest[:2] == other[1::-1] and rest[2:] == other[2:]
    return is_swap or (len(long) > 6 and len(rest) > 2 and rest[1:] == other[1:])
