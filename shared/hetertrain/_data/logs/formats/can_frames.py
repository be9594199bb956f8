"""Connects the parsers of raw CAN frames to decoding, and reads what is only replayed."""

from base64 import b64decode
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import can

from hetertrain._data.logs.formats.can_signals import decode_messages
from hetertrain._data.logs.formats.text_lines import CUT, lines_of
from hetertrain._data.logs.log import Log, SignalSelection
from hetertrain._data.signals.can import bus_name
from hetertrain_core.base.errors import LogError

HEAD_LINES = 200
"""A parser infers the layout of a text log from this many lines."""
Messages = Iterator[can.Message | None]
"""None stands for a damaged frame."""
Parser = Callable[[Path, set[str]], Messages]
"""Yields a file's frames, and adds what it assumes to the set."""


def decode_file(parse: Parser, path: Path, selection: SignalSelection) -> Log:
    """Decode the frames that a parser finds, and report what it assumed."""
    assumptions: set[str] = set()
    log = decode_messages(parse(path, assumptions), selection)
    return replace(log, assumptions=(*sorted(assumptions), *log.assumptions))


def with_bus_names(messages: Messages) -> Messages:
    """Replace each channel number by the name that the bus has in the origin of a signal.

    Raises:
        LogError: there are only damaged lines.
    """
    num_damaged, has_frame = 0, False
    for message in messages:
        if message is None:
            num_damaged += 1
        else:
            has_frame = True
            channel = message.channel or 0
            if isinstance(channel, int):
                message.channel = bus_name(channel)
        yield message
    if num_damaged > 1 and not has_frame:
        raise LogError("it has no CAN frame in the format that its suffix names")


def python_can_frames(path: Path) -> Messages:
    """Yield the frames of python-can's own CSV and SQLite files, and those of its plugins.

    Raises:
        LogError: the file is none of these.
    """
    if path.name.lower().endswith((".csv", ".csv.gz")):
        yield from _csv_frames(path)
        return
    try:
        reader = can.LogReader(path)
    except ValueError as error:
        raise LogError("its suffix names no format of raw CAN frames") from error
    with reader:
        yield from reader


def _csv_frames(path: Path) -> Messages:
    lines = (line.removesuffix(CUT) for line in lines_of(path))
    if (header := next(lines, "")) and header.count(",") != 6:
        raise LogError("it does not have the columns in which python-can writes raw CAN frames")
    for line in lines:
        try:
            time, identifier, extended, remote, error, _, data = line.split(",")
            flags = (extended == "1", remote == "1", error == "1")
            yield can.Message(float(time), int(identifier, 16), *flags, data=b64decode(data))
        except ValueError:
            yield None
