"""The held-out split, which depends on nothing but each trip's own key."""

import hashlib
import re
from datetime import datetime
from numbers import Real

from hetertrain_core.base.errors import SettingsError

DATED_SECONDS = 1e9
"""A time from this on counts from 1970."""
_ROTATION = re.compile(r"(\.\d+)?(\.gz|\.bz2|\.xz|\.zst)?$")
_RECORDING = re.compile(r"(?:.*/)?(\d{8})-(\d{8}T\d{6}Z)\.csv\.gz")
_RECORDING_KEY = re.compile(r"recording #(\d{8})")
_GOLDEN_RATIO = (5**0.5 - 1) / 2


def is_held_out(key: str | int, share: float = 0.2) -> bool:
    """Tell whether a trip, a day or any other group of rows is held out from training.

    The answer for a key is the same on every machine and in every software version, whatever other
    data there is.

    Args:
        key: a stable name of the group, such as a file name or a date. A whole number is the same
            key as its text.
        share: the approximate fraction of all keys to hold out. A larger share includes a smaller
            one.

    Returns:
        True if the group is for evaluation, and False if it is for training.

    Raises:
        SettingsError: ``share`` is not between 0 and 1, or ``key`` is neither text nor a whole
            number.

    Example:
        >>> from hetertrain import is_held_out
        >>> [trip for trip in range(20) if is_held_out(trip)]
        [8, 9]
    """
    key = _as_text(key)
    if not 0 <= share <= 1:
        raise SettingsError(f"the held-out share must be between 0 and 1, not {share}")
    if numbered := _RECORDING_KEY.fullmatch(key):
        # A hash would hold out none of ten trips in one fleet of nine. These steps hold out the
        # second, spread the rest evenly, and follow no rhythm such as mornings or weekdays.
        return (int(numbered[1]) - 2) * _GOLDEN_RATIO % 1 < share
    digest = hashlib.sha256(key.encode(errors="surrogateescape")).digest()
    return int.from_bytes(digest[:8]) < share * 2**64


def _as_text(key: object) -> str:
    if isinstance(key, str):
        return key
    if isinstance(key, Real) and key % 1 == 0:
        return str(round(key))
    raise SettingsError(f"a key of the split is a text or a whole number, not {type(key).__name__}")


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
