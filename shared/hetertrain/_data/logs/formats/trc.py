"""Reads PEAK's trace files. python-can misreads version 1.2, and stops at a damaged line."""

import re
from pathlib import Path

from can import Message
from can.util import dlc2len

from hetertrain._data.logs.formats.can_frames import Messages, decode_file
from hetertrain._data.logs.formats.text_lines import CUT, lines_of
from hetertrain._data.logs.log import NO_TIME_ZONE, Log, SignalSelection
from hetertrain_core.base.errors import LogError

_COLUMNS = {"1.0": "NOILD", "1.1": "NOTILD", "1.2": "NOBTILD", "1.3": "NOBTIRLD", "2.0": "NOTIdlD"}
"""The columns of a file that does not list them: number, offset in milliseconds, bus, type,
identifier, direction, reserved, length (l) or length code (L), and data."""
_SETTING = re.compile(r";\$(\w+)\s*=\s*([\w., ]+)")
_FD_TYPES = frozenset(("FD", "FB", "FE", "BI"))
_DATA_TYPES = _FD_TYPES | {"DT", "Rx", "Tx"}
_WITHOUT_DATA = re.compile(r"\s(RR|ST|EC|ER|EV|PE|OF|EN|Warng|Error|ERROR|RTR|FFFFFFFF)\b")
_DAYS_UNTIL_1970 = 25569
"""A start time counts days from 30 December 1899."""


def read(path: Path, selection: SignalSelection) -> Log:
    """Decode the complete frames."""
    return decode_file(frames, path, selection)


def frames(path: Path, assumptions: set[str]) -> Messages:
    """Yield the data frames, and None for each damaged line."""
    columns, start = _COLUMNS["1.0"], 0.0
    for line in lines_of(path):
        if setting := _SETTING.match(line):
            name, value = setting[1], setting[2].replace(" ", "")
            if name == "FILEVERSION":
                columns = _COLUMNS.get(value, "")
            elif name == "COLUMNS":
                columns = value.replace(",", "")
            elif name == "STARTTIME" and (days := float(value.replace(",", "."))):
                start = round((days - _DAYS_UNTIL_1970) * 86400, 4)
                assumptions.add(NO_TIME_ZONE)
        elif (text := line.rstrip(CUT).strip()) and text[0] != ";":
            if not columns:
                raise LogError("its header lacks the line $COLUMNS, which its version needs")
            cells = dict(zip(columns, text.split(None, len(columns) - 1), strict=False))
            try:
                yield _frame(cells, start)
            except KeyError, ValueError:
                if not _WITHOUT_DATA.search(text):
                    yield None


def _frame(cells: dict[str, str], start: float) -> Message:
    kind, identifier = cells.get("T", "DT"), int(cells["I"], 16)
    data, length = bytearray.fromhex(cells.get("D", "")), int(cells.get("l") or cells["L"])
    if "l" not in cells and length != len(data):
        length = dlc2len(length) if kind in _FD_TYPES else min(length, 8)
    if kind not in _DATA_TYPES or identifier >> 29 or not len(data) == length <= 64:
        raise ValueError("not a complete data frame")
    return Message(
        start + float(cells["O"].replace(",", ".")) / 1000,
        identifier,
        len(cells["I"]) > 4 or identifier > 0x7FF,
        channel=int(cells.get("B", 1)) - 1,
        data=data,
        is_fd=kind in _FD_TYPES or length > 8,
    )
