"""Vector's BLF logs, through python-can.

Times begin at 0: a writer fills in the date last, and a trip's time must not change then.
"""

import io
import re
import struct
import zlib
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from can.io import BLFReader

from hetertrain._data.logs.formats.can_frames import Messages, decode_file
from hetertrain._data.logs.log import Log, SignalSelection, check_expansion, without_padding
from hetertrain_core.base.errors import LogError

_DATE = struct.Struct("<40x2H2x5H")
_CONTAINER = struct.Struct("<4s4xLLH14x")
"""Signature, size, type and compression."""
_CONTAINER_TYPE, _DEFLATE, _CONTAINER_BYTES_MAX = 10, 2, 32 << 20
_EMPTY_OBJECT = re.compile(rb"LOBJ.{4}\0{4}", re.DOTALL)
"""python-can would never get past it."""


def read(path: Path, selection: SignalSelection) -> Log:
    """Decode the complete frames, also those of a last container that is cut."""
    return replace(decode_file(frames, path, selection), clock_start=_date(path))


def _date(path: Path) -> float:
    """Return the header's date as if it were UTC, or 0 if it is not filled in yet."""
    with path.open("rb") as file:
        year, month, day, hour, minute, second, milliseconds = _DATE.unpack(file.read(_DATE.size))
    try:
        return datetime(
            year, month, day, hour, minute, second, milliseconds * 1000, UTC
        ).timestamp()
    except ValueError:
        return 0.0


def frames(path: Path, _assumptions: set[str]) -> Messages:
    """Yield the frames, and None for each damaged one."""
    content = without_padding(path.read_bytes())
    if not content.startswith(b"LOGG"):
        raise LogError("it does not begin with the header of a BLF log")
    end, is_cut = _readable_end(content)
    reader = BLFReader(io.BytesIO(content[:end]))
    reader.start_timestamp = 0.0
    yield from reader
    if is_cut:
        yield None


def _readable_end(content: bytes) -> tuple[int, bool]:
    """Check all containers, which python-can expands without a limit; tell if the last is cut."""
    place, expanded = int.from_bytes(content[4:8], "little"), 0
    written = len(content.rstrip(b"\0"))
    while place + _CONTAINER.size < written:
        signature, size, kind, compression = _CONTAINER.unpack_from(content, place)
        if signature != b"LOBJ" or size < _CONTAINER.size:
            raise LogError(f"it is damaged at byte {place:,}")
        data = content[place + _CONTAINER.size : min(place + size, written)]
        is_cut = place + size > len(content)
        if kind == _CONTAINER_TYPE and compression == _DEFLATE:
            data = zlib.decompressobj().decompress(data, _CONTAINER_BYTES_MAX)
            is_cut = is_cut or place + size > written + 4  # Its checksum may end in NULs.
        if len(data) >= _CONTAINER_BYTES_MAX or _EMPTY_OBJECT.search(data):
            raise LogError(f"the container at byte {place:,} is damaged or too large")
        check_expansion(place + size, expanded := expanded + len(data))
        if is_cut:
            return written, True
        place += size + size % 4
    return place, place < written
