"""Reads what ``candump`` writes: its log format (``-l``), and the columns that it prints.

The times of ``-tz`` and ``-td`` look alike, so ``-tz`` is assumed if the first 200 keep rising.
"""

import re
from collections.abc import Callable
from datetime import UTC, datetime
from itertools import accumulate, chain, islice, pairwise
from pathlib import Path

from can import Message

from hetertrain._data.logs.formats.can_frames import HEAD_LINES, Messages, decode_file
from hetertrain._data.logs.formats.text_lines import CUT, lines_of
from hetertrain._data.logs.log import NO_TIME_ZONE, Log, SignalSelection
from hetertrain_core.base.errors import LogError

_TIME = r"\( *((?:\d{4}-\d\d-\d\d \d\d:\d\d:)?\d+\.\d+)\)\s+"
_ADDRESS = r"(\S++)\s+(?:[RT]X \S \S\s+)?([\dA-F]{3}|[\dA-F]{8})"
_LOGGED = r"#(?:R\d?|(#[\dA-F])?([\dA-F]{0,128}+))(?:_[\dA-F])?(?: [RT])?"
_PRINTED = (
    r"\s+[\[{](\d\d|[\dA-F])[\]}]"
    r"(?:\s+remote request|((?>\s+[\dA-F]{2}\b)++|(?>\s+[01]{8})*+))(?:\s+'.*|\s+ERRORFRAME)?"
)
_BODY = rf"{_ADDRESS}(?:{_LOGGED}|{_PRINTED})\s*{CUT}?$"
_FRAME, _UNTIMED = (re.compile(each + _BODY, re.ASCII | re.IGNORECASE) for each in (_TIME, r"\s*"))
_COLOUR = re.compile(r"\x1b\[[\d;]*m")
_ERROR_FLAG = 1 << 29


def read(path: Path, selection: SignalSelection) -> Log:
    """Decode the complete frames, also one that was appended to a cut line."""
    return decode_file(frames, path, selection)


def frames(path: Path, assumptions: set[str]) -> Messages:
    """Yield the data frames, and None for each damaged line."""
    lines = (_COLOUR.sub("", line) if "\x1b" in line else line for line in lines_of(path))
    head = list(islice(lines, HEAD_LINES))
    clock = _clock(head, assumptions)
    for line in chain(head, lines):
        if (found := _FRAME.search(line)) is None:
            if line.strip(CUT + " ") and line[0] != "\t":  # -e explains errors after a tab.
                yield None
            continue
        if line[: found.start()].strip():
            yield None
        time, bus, identifier, flags, logged, length, printed = found.groups()
        try:
            seconds, number = clock(time), int(identifier, 16)
            if number & _ERROR_FLAG or logged is printed is None:
                continue
            yield Message(
                seconds,
                number & 0x1FFFFFFF,
                len(identifier) > 3,
                channel=int(bus) if bus.isdigit() else bus,
                data=_printed_data(length, printed) if length else bytearray.fromhex(logged),
                is_fd=len(length or flags or "") == 2,
            )
        except ValueError:
            yield None


def _printed_data(length: str, text: str) -> bytes:
    words = text.split()
    if len(words) != (min(int(length), 64) if len(length) == 2 else min(int(length, 16), 8)):
        raise ValueError("the frame is incomplete")
    is_binary = words and len(words[0]) == 8
    return bytes(int(each, 2) for each in words) if is_binary else bytes.fromhex(text)


def _clock(head: list[str], assumptions: set[str]) -> Callable[[str], float]:
    """Infer the option ``-t`` from the first lines; return a function from a time to seconds."""
    found = list(filter(None, map(_FRAME.search, head)))
    if not found:
        if any(map(_UNTIMED.match, head)):
            raise LogError("its frames have no times: record with candump -l or candump -ta")
        return float
    if ":" in found[0][1]:
        assumptions.add(NO_TIME_ZONE)
        return lambda text: datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp()
    # Only -tz and -td pad the seconds to three digits, and they are rare in the log format.
    if not re.match(r"0\d{0,2}\." if found[0][6] else r"0\d\d\.", found[0][1]):
        return float
    if not _are_intervals([float(each[1]) for each in found if ":" not in each[1]]):
        assumptions.add("Its times are read as seconds since the start (candump -tz).")
        return float
    assumptions.add("Its times are read as intervals between frames (candump -td), and added up.")
    nanoseconds = 0

    def add(text: str) -> float:
        nonlocal nanoseconds
        nanoseconds += round(float(text) * 1e9)
        return nanoseconds / 1e9

    return add


def _are_intervals(times: list[float]) -> bool:
    """Tell intervals, which are constant or vary around a level, from times, which keep rising."""
    times = times[1:]  # The first is 0 for both.
    steps = [after - before for before, after in pairwise(times) if after != before]
    if not steps:
        return len(times) > 1 and times[0] > 0
    num_maxima = len(set(accumulate(times, max))) - 1
    return sum(step < 0 for step in steps) >= len(steps) / 8 and num_maxima <= len(steps) / 2
