"""Logs of ``candump -l``, through python-can."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from can.io import CanutilsLogReader

from hetertrain.logs.can_frames import Messages, decode_file
from hetertrain.logs.log import Log, Selection
from hetertrain.logs.text_lines import CUT, LineFile, lines_of

_FRAME = re.compile(
    r"(\(\d+\.\d+\) +\S+ +(?:[\dA-F]{3}|[\dA-F]{8})#(?:R\d?|(?:#\d)?(?:[\dA-F]{2}){0,64}))"
    rf"(?:_[\dA-F])?(?: [RT])? *{CUT}?$",
    re.ASCII | re.IGNORECASE,
)
"""python-can would take half a byte for a whole one, and stop at any other line."""


def read(path: Path, selection: Selection) -> Log:
    """Decode the complete frames, also one that was appended to a cut line."""
    return decode_file(frames, path, selection)


def frames(path: Path, _assumptions: set[str]) -> Messages:
    """Yield the frames, and None for each damaged line."""
    num_skipped = 0

    def lines() -> Iterator[str]:
        nonlocal num_skipped
        for line in lines_of(path):
            found = _FRAME.search(line)
            if found is None or found.start():
                num_skipped += not line.isspace()
            if found:
                yield found[1]

    file: Any = LineFile(lines())
    yield from CanutilsLogReader(file)
    yield from (None for _ in range(num_skipped))
