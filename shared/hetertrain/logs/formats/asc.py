"""Vector's ASC logs, through python-can. Their date has no time zone, so times begin at 0."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any

from can.io import ASCReader

from hetertrain.errors import LogError
from hetertrain.logs.can_frames import Messages, decode_file
from hetertrain.logs.log import Log, Selection
from hetertrain.logs.text_lines import CUT, LineFile, lines_of

_BASE = re.compile(r"base\s+(hex|dec)(?:\s+timestamps\s+(\w+))?", re.IGNORECASE)
_EVENT = re.compile(r"\s*(\d+\.\d+)(\s.*)")
_DAMAGED = "0.0 1 0 Rx d 1 ?"
"""Takes the place of a damaged line, so that the library's error counts it."""


def read(path: Path, selection: Selection) -> Log:
    """Decode the complete frames."""
    return decode_file(frames, path, selection)


def frames(path: Path, _assumptions: set[str]) -> Messages:
    """Yield the frames, and None for each damaged one."""
    lines = lines_of(path)
    base = next(filter(None, (_BASE.match(next(lines, "")) for _ in range(8))), None)
    if base is None:
        raise LogError("it does not begin with the header of an ASC log")
    is_hex = base[1].lower() == "hex"
    lines = _checked(lines, is_hex=is_hex)
    if (base[2] or "").lower() == "relative":
        lines = _accumulated(lines)
    while True:  # A reader stops at a damaged line, and takes its first line for the header.
        file: Any = LineFile(chain([""], lines))
        try:
            for message in ASCReader(file, base=base[1].lower()):
                is_whole = len(message.data) >= min(message.dlc, 64 if message.is_fd else 8)
                yield message if is_whole or message.is_remote_frame else None
        except (ValueError, IndexError):
            yield None
        else:
            return


def _checked(lines: Iterator[str], *, is_hex: bool) -> Iterator[str]:
    """Make sure that no part of a cut line passes for a byte."""
    for line in lines:
        directions = line.count(" Rx ") + line.count(" Tx ")
        # A logger that restarts appends to the cut line: it then has two directions, or two times.
        if directions > 1 or (directions and line.partition("x ")[0].count(".") > 1):
            yield _DAMAGED
        elif line[-1] != CUT:
            yield line
        elif not (words := line[:-1].split()) or not words[0][0].isdigit():
            continue
        elif "Rx" not in words and "Tx" not in words:
            yield _DAMAGED
        else:
            is_whole = len(words[-1]) >= (2 if is_hex else 3) or line[-2] == " "
            yield line[:-1] + "?" * (not is_whole)


def _accumulated(lines: Iterator[str]) -> Iterator[str]:
    """Turn times since the previous event, which python-can does not add up, into absolute ones."""
    seconds = 0.0
    for line in lines:
        if event := _EVENT.match(line):
            seconds += float(event[1])
        yield f"{seconds:.6f}{event[2]}" if event else line
