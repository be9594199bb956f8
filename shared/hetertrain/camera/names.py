"""Finds the time in the name of a video or an image. A date without a time zone is in UTC."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime

NO_TIME = (
    "its name has no time: name files by their time, as in 20260921_141320.250 or 1790000000250, "
    "or pass time_of to read_frames"
)
_DATE = (
    r"(20\d\d)[-_.]?(\d\d)[-_.]?(\d\d)[-_T ]{0,2}(\d\d)[-_.:h]?(\d\d)[-_.:m]?(\d\d)"
    r"|([12]\d{9})"
)
_FRACTION = r"(?:\.(\d{1,9})|%s((?:\d{3}){1,3}))?(?!\d)"
_ZONE = r"(\+\d\d:?\d\d(?!\d)|-\d\d:\d\d|-(?:0[1-9]|1[012])[03]0(?!\d))?"
# Dash cameras append a running number to a video's time, as in 2026_0921_141320_017F.MP4.
_IN_VIDEO, _IN_IMAGE = (
    re.compile(rf"(?<!\d)(?:{_DATE}){_FRACTION % separator}{_ZONE}", re.ASCII)
    for separator in ("", "[-_]?")
)
_COUNTER = re.compile(r"\d{3,}|(?<=\*[-_])\d\d$")


def time_in(name: str, *, is_image: bool) -> float | None:
    """Return the first date or Unix time in a file's name, in seconds since 1970, or None."""
    for found in (_IN_IMAGE if is_image else _IN_VIDEO).finditer(name):
        *date, unix, decimals, thousandths, zone = found.groups()
        fraction = float(f"0.{decimals or thousandths or 0}")
        if unix:
            return int(unix) + fraction
        if zone and zone[0] == "-" and ":" not in zone and "T" not in found[0]:
            zone = None  # Outside ISO 8601, -0100 is the running number 100.
        with suppress(ValueError):
            text = "{}-{}-{}T{}:{}:{}".format(*date) + (zone or "Z")
            return datetime.fromisoformat(text).timestamp() + fraction
    return None


def series_of(name: str) -> str:
    """Return what one camera's image names share, such as ``cam1_*``: all but time and counter."""
    stem, count = _IN_IMAGE.subn("*", name.rpartition(".")[0])
    return _COUNTER.sub("*", stem) if count else re.sub(r"\d+(?=\D*$)|\d{3,}", "*", stem)
