"""The held-out split, which depends on nothing but each trip's own key."""

import hashlib
import re
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from numbers import Real

from hetertrain._data.csv_file.cells import is_blank
from hetertrain._data.csv_file.numbers import parse_number
from hetertrain_core.base.errors import SettingsError

DATED_SECONDS = 1e9
"""A time from this on counts from 1970."""
_ROTATION = re.compile(r"(\.\d+)?(\.gz|\.bz2|\.xz|\.zst)?$")
_RECORDING = re.compile(r"(?:.*/)?(\d{8})-(\d{8}T\d{6}Z)\.csv\.gz")
_RECORDING_KEY = re.compile(r"recording #(\d{8})")
_GOLDEN_RATIO = (5**0.5 - 1) / 2
_NUMBER = re.compile(
    r"[+\N{MINUS SIGN}-]?(?![1-9]\d{0,2},\d{3}$|\d+[eE]\d)(?:0|[1-9]\d*|(?=\.\d))"
    r"(?:\.\d*|,\d+)?(?:[eE](?:[+-]0?\d\d|\d\d?))?"
)
"""Identifiers such as 007 and 12e3 are no numbers, and 1,250 may be either of two."""
_GROUPED = re.compile(r"(?!(?:\d+\.){3}\d+$)[1-9]\d{0,2}(?:[.,'\u2019\s]\d{3}){1,3}(?:[.,]0+)?")
"""A whole number with thousands. Four groups between points are more likely an IP address."""
_ISO_TIME = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(?::\d\d(?:[.,]\d{1,6}0*)?)?(?:Z| UTC| ?[+-]\d\d(?::?\d\d)?)?"
)


def is_held_out(key: str | int | date, share: float = 0.2) -> bool:
    """Tell whether a trip, a day or any other group of rows is held out from training.

    The answer for a key is the same on every machine, whatever other data there is. It follows the
    key's value: ``7``, ``"7"``, ``" 7"`` and ``"7.0"`` are one key, and so are a date and its
    midnight. ``"007"`` is a name, and so another key.

    Args:
        key: a stable name of the group, such as a file name, a whole number or a date.
        share: the approximate fraction of all keys to hold out. A larger share includes a smaller
            one.

    Returns:
        True if the group is for evaluation, and False if it is for training.

    Raises:
        SettingsError: ``share`` is not between 0 and 1, or ``key`` is no text, whole number or
            date.

    Example:
        >>> from hetertrain import is_held_out
        >>> [trip for trip in range(20) if is_held_out(trip)]
        [8, 9]
    """
    return falls_in_share(standard_key(_as_text(key)), share)


def standard_key(text: str) -> str:
    """Return the usual spelling of a key, which is how Python prints its value.

    Running jobs depend on the result, so it must not change for any text.
    """
    if is_blank(text := text.strip()):
        return ""
    if not text.isdecimal() and _NUMBER.fullmatch(text):
        text = text.replace(",", ".").replace("\N{MINUS SIGN}", "-").removeprefix("+")
        whole, _, rest = text.partition(".")
        if rest.strip("0") or not whole.lstrip("-").isdecimal():
            number = float(text)
            return str(int(number) if number.is_integer() else number)
        return "0" if whole == "-0" else whole  # A float would round a long identifier.
    with suppress(ValueError):
        if _GROUPED.fullmatch(text):
            return str(parse_number(text, "," if text.count(".") > 1 else None)).removesuffix(".0")
        if _ISO_TIME.fullmatch(text):
            moment = datetime.fromisoformat(re.sub(" (?=[+-])", "", text.replace(" UTC", "Z")))
            return str(moment).removesuffix(" 00:00:00")
    return text


def falls_in_share(key: str, share: float) -> bool:
    """Tell whether a key in exactly this spelling is held out. ``share`` is from 0 to 1."""
    if not 0 <= share <= 1:
        raise SettingsError(f"the held-out share must be between 0 and 1, not {share}")
    if numbered := _RECORDING_KEY.fullmatch(key):
        # A hash would hold out none of ten trips in one fleet of nine. These steps hold out the
        # second, spread the rest evenly, and follow no rhythm such as mornings or weekdays.
        return (int(numbered[1]) - 2) * _GOLDEN_RATIO % 1 < share
    digest = hashlib.sha256(key.encode(errors="surrogateescape")).digest()
    return int.from_bytes(digest[:8]) < share * 2**64


def _as_text(key: object) -> str:
    if isinstance(key, str | date | Decimal):
        return str(key)
    if isinstance(key, Real) and key % 1 == 0:
        return str(round(key))
    raise SettingsError(
        f"a key of the split is a text, a whole number or a date, not {type(key).__name__}"
    )


def recording_date(name: str) -> float | None:
    """Return the date in a recording's name, in seconds since 1970; None for any other file."""
    found = _RECORDING.fullmatch(name)
    try:
        return datetime.fromisoformat(found[2]).timestamp() if found else None
    except ValueError:
        return 0.0


def trip_key(name: str, start: float) -> str:
    """Return the key of a drive that begins at ``start`` seconds in the file ``name``.

    A date identifies it by itself, so that its file may be renamed, compressed or archived. A
    recording has its running number.
    """
    if recording := _RECORDING.fullmatch(name):
        return f"recording #{recording[1]}"
    if start >= DATED_SECONDS:
        return str(int(start))
    return f"{_ROTATION.sub('', name, count=1)}@{int(start // 60)}"
