"""Reads Vector's ASC logs. Times count from the start of the measurement, and may be negative.

python-can's reader passes over frames with a negative time, and fails at a message's name.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from itertools import chain, islice
from pathlib import Path

from can import Message

from hetertrain._data.logs.formats.can_frames import HEAD_LINES, Messages, decode_file
from hetertrain._data.logs.formats.text_lines import CUT, lines_of
from hetertrain._data.logs.log import Log, SignalSelection
from hetertrain_core.base.errors import LogError

_BASE = re.compile(r"\s*base\s+(hex|dec)(?:\s+timestamps\s+(\w+))?", re.IGNORECASE)
_EVENT = re.compile(r"\s*(-?\d+(?:[.,]\d+)?)\s+(.*)")
_CLASSIC = re.compile(r"(\d+)\s+(\S+)\s+[RT]x\s+d\s+(\w+)(.*)", re.IGNORECASE)
_FD = re.compile(
    r"CANFD\s+(\d+)\s+[RT]x\s+(\S+)\s+(?:(?!\d\s)\S+\s+)?[01]\s+[01]\s+\w+\s+(\d+)(.*)",
    re.IGNORECASE,
)
_LIKE_FRAME = re.compile(r"(?:^|\s)(?:\d+\s+\S+|CANFD\s+\d+)\s+[RT]x\b(?!\s+r\b)")
_OTHER_EVENT = re.compile(r"(?!CANFD)[A-Za-z]|.*(J1939TP|ErrorFrame)")
_STATED_ID = re.compile(r"\bID\s*=\s*(\d+x?)(?:\s|$)")
_MONTHS = ("ja", "f", "m.{1,2}r|mrz", "ap", "ma", "jun", "jul", "au", "s", "o", "n", "d")
"""How their names begin in English and German."""
_DATE = re.compile(
    r"(?:date|begin triggerblock) +\S+ +(\S+) +(\d+) +(\d+):(\d+):([\d.]+) *([ap]m)? +(\d{4})"
)
_ONLY_NAMES = "a message's name in place of its identifier: export the log with numeric identifiers"
_RISING_TIMES_MIN = 8
"""Intervals do not rise this often in a row by chance."""


def read(path: Path, selection: SignalSelection) -> Log:
    """Decode the complete frames."""
    return replace(decode_file(frames, path, selection), clock_start=_date(path))


def frames(path: Path, assumptions: set[str]) -> Messages:
    """Yield the data frames, and None for each damaged line."""
    identifiers: dict[tuple[str, str, int], tuple[int, bool]] = {}
    has_only_name = False
    for seconds, text, base in _events(path, assumptions):
        found = _CLASSIC.match(text) or _FD.match(text)
        if found is None or seconds is None:
            if text.endswith(CUT) or (_LIKE_FRAME.search(text) and not _OTHER_EVENT.match(text)):
                yield None
            continue
        (bus, name, length, rest), is_fd = found.groups(), found.re is _FD
        try:
            data = _data(rest, int(length) if is_fd else min(int(length, base), 8), base)
        except ValueError:
            yield None
            continue
        known = identifiers.get(key := (bus, name, base))
        if known is None or not name[0].isdigit():  # One name may have several J1939 senders.
            known = _identifier(name, rest, base, known)
        if known is None:
            has_only_name = True
            yield None
        elif data:
            identifiers[key] = known
            yield Message(seconds, *known, channel=int(bus) - 1, data=data, is_fd=is_fd)
    if has_only_name and not identifiers:
        raise LogError(f"its frames have {_ONLY_NAMES}")
    if has_only_name:
        assumptions.add(f"Frames are skipped that have {_ONLY_NAMES}.")


def _events(path: Path, assumptions: set[str]) -> Iterator[tuple[float | None, str, int]]:
    """Yield each line's time since the start, the rest of its text, and the base of its numbers."""
    lines = lines_of(path)
    head = list(islice(lines, HEAD_LINES))
    if (header := next(filter(None, map(_BASE.match, head)), None)) is None:
        raise LogError("it does not begin with the header of an ASC log")
    base, is_relative, total = 16, False, 0.0
    may_be_relative = (header[2] or "").lower() != "relative" or _has_intervals(head, assumptions)
    for line in chain([header[0]], head, lines):
        if event := _EVENT.match(line):
            seconds = float(event[1].replace(",", "."))
            total = round(total + seconds, 9) if is_relative else seconds
            yield total, event[2], base
        elif header := _BASE.match(line):
            base, total = 16 if header[1].lower() == "hex" else 10, 0.0
            is_relative = may_be_relative and (header[2] or "").lower() == "relative"
        elif re.match(r"\s*[^\sA-Za-z/\0]", line):
            yield None, line, base


def _has_intervals(head: list[str], assumptions: set[str]) -> bool:
    """Check a header's "relative", which some tools use for times since the start."""
    times = [float(each[1].replace(",", ".")) for each in map(_EVENT.match, head) if each]
    if len(set(times)) >= _RISING_TIMES_MIN and times == sorted(times):
        assumptions.add("Its relative times only rise, and are read as seconds since the start.")
        return False
    assumptions.add("Its relative times are read as intervals between events, and added up.")
    return True


def _data(text: str, length: int, base: int) -> bytearray:
    """Parse a frame's bytes, and make sure that no part of a cut line passes for one."""
    words = text.split(None, length)[:length]
    if words and words[-1].endswith(CUT) and len(words[-1]) > (2 if base == 16 else 3):
        words[-1] = words[-1][:-1]
    # A logger that restarts appends to the cut line, which then has a second direction.
    if not len(words) == length <= 64 or " Rx " in text or " Tx " in text:
        raise ValueError("the frame is incomplete")
    return bytearray([int(each, base) for each in words])


def _identifier(
    name: str, rest: str, base: int, known: tuple[int, bool] | None
) -> tuple[int, bool] | None:
    """Return a frame's identifier and whether it is extended; None if it has only a name."""
    # A name such as ACC is also a hexadecimal number, so a stated identifier comes first.
    if not re.fullmatch(r"\d[\da-fA-F]*[xX]?", name) and (stated := _STATED_ID.search(rest)):
        number = int(stated[1].removesuffix("x"))
        return number & 0x1FFFFFFF, stated[1].endswith("x") or number > 0x7FF
    with suppress(ValueError):
        number, is_marked = int(name.rstrip("xX"), base), name[-1] in "xX"
        if not known and (is_marked or number <= 0x7FF or name[0].isdigit() or len(name) > 6):
            return number & 0x1FFFFFFF, is_marked or number > 0x7FF
    return known


def _date(path: Path) -> float:
    """Return the header's last date as if it were UTC, or 0. python-can's first is the file's."""
    dates = [_DATE.match(line.lower()) for line in islice(lines_of(path), 10)]
    for found in filter(None, reversed(dates)):
        name, day, hour, minute, seconds, half, year = found.groups()
        month = next((n for n, each in enumerate(_MONTHS, 1) if re.match(each, name)), 0)
        hours = int(hour) % 12 + 12 * (half == "pm") if half else int(hour)
        with suppress(ValueError, OverflowError):
            date = datetime(int(year), month, int(day), hours, int(minute), tzinfo=UTC)
            # python-can writes 45 ms as ".45". Vector's tools always write three digits.
            whole, _, fraction = seconds.partition(".")
            return date.timestamp() + float(f"{whole}.{fraction:0>3}")
    return 0.0
