"""The messages in which a gateway with its own broker relays its vehicles' heartbeats.

The heartbeats' frames pass unchanged, so a gateway also relays the fields that it does not know.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import field
from functools import cache
from typing import Annotated, NamedTuple

import msgpack
import zstandard
from pydantic import Field, TypeAdapter

from hetertrain_core.base.errors import FrameError
from hetertrain_core.protocol.exchanges.reports import LAST_SECOND
from hetertrain_core.protocol.frames import SPARSE, Message, Payload, message
from hetertrain_core.protocol.messages import Count, Name, Text

VEHICLES_MAX = 1 << 16
"""A gateway reports at most this many vehicles, parked ones included."""
HEARTBEAT_BYTES_MAX = 56 << 10
"""A heartbeat of this size still fits a part if it does not compress."""
PART_BYTES_MAX, EXPANDED_BYTES_MAX = 60 << 10, 256 << 10
"""The limits of a part's frame, and of its decompressed payload."""
HEAD_BYTES = 2048
"""A part needs at most this many bytes beside its vehicles."""
PART_ENTRIES_MAX = 512
ENTRY_BYTES = 96
"""An entry needs at most this many bytes beside its frame."""
AGE_SECONDS_MAX = float(1 << 26)
"""This is about two years."""
QUIET_SECONDS_MAX = 3600
"""A gateway without news reports at least this often."""
DEPOT_VEHICLES_MAX = 1024
"""One part of a depot's list has at most this many assignments, so that it fits one packet."""
LIST_PARTS_MAX = VEHICLES_MAX // DEPOT_VEHICLES_MAX


class Relayed(NamedTuple):
    """One heartbeat in a gateway's report. A vehicle's heartbeats are in the order of arrival."""

    node: str
    number: int
    """The gateway numbers heartbeats and reports with one counter."""
    seconds_ago: float | None
    """The heartbeat's age. It is None if the cell's broker had retained it for an unknown time."""
    is_present: bool
    """Whether the vehicle is connected to the gateway now."""
    frame: bytes


@message(110)
class CellStatus(Message):
    """One part of a gateway's report on its cell.

    A report has the newest heartbeat of each connected vehicle, and the unacknowledged heartbeats
    of all vehicles. The payload is one zstd frame with a msgpack array of ``Relayed``.
    """

    job: Name
    cell: Name
    number: Count
    """The report's number, which is greater than those of its heartbeats."""
    part: Count
    parts: Count
    omitted: Count = 0
    """The number of vehicles whose heartbeats exceeded the gateway's limits."""
    certificate_ends: Annotated[int, Field(ge=0, le=LAST_SECOND)] = 0
    """When the certificate of the cell's broker expires, in seconds since 1970, or 0 if unknown."""
    certificate_error: Text = ""
    """Why the gateway could not read that certificate, or empty."""
    quiet_seconds: Annotated[int, Field(ge=0, le=QUIET_SECONDS_MAX)] = field(
        default=0, metadata=SPARSE
    )
    """How long the next report may take, or 0 for the usual half minute."""
    is_back: bool = field(default=False, metadata=SPARSE)
    """Whether the gateway has just connected, and may have missed orders. A gateway that reports
    every half minute does not say so, because its silence shows it."""
    payload: Payload = b""


@message(111)
class StatusTaken(Message):
    """Tells a gateway that the control plane has received a report, and stored its verdicts."""

    number: Count
    allows_quiet: bool = field(default=False, metadata=SPARSE)
    """Whether the control plane heeds ``quiet_seconds``, and asks for a report that it needs."""


@message(112)
class ReportWanted(Message):
    """Asks a gateway for a report. A depot also checks in, and lists its assignments."""

    gone: Annotated[tuple[Name, ...], Field(max_length=DEPOT_VEHICLES_MAX)] = ()
    """The vehicles in a depot's list that have left the fleet."""


@message(113)
class HeldAssignments(Message):
    """The assignments that a depot keeps. The control plane answers with those that differ."""

    cell: Name
    numbers: Annotated[dict[Name, Count], Field(max_length=DEPOT_VEHICLES_MAX)]
    """By vehicle."""
    part: Annotated[int, Field(ge=0, lt=LIST_PARTS_MAX)] = field(default=0, metadata=SPARSE)
    parts: Annotated[int, Field(ge=0, le=LIST_PARTS_MAX)] = field(default=0, metadata=SPARSE)
    """How many parts the list has, which are sent in order. With 0 it is this message alone, and
    may have been cut if that is full."""


def in_parts(cell: str, numbers: Mapping[str, int]) -> Iterator[HeldAssignments]:
    """Yield the messages of a depot's list."""
    items, size = list(numbers.items()), DEPOT_VEHICLES_MAX
    if not size <= len(items) <= VEHICLES_MAX:
        yield HeldAssignments(cell=cell, numbers=dict(items[:size]))
        return
    starts = range(0, len(items), size)
    for part, start in enumerate(starts):
        own = dict(items[start : start + size])
        yield HeldAssignments(cell=cell, numbers=own, part=part, parts=len(starts))


def compressed(entries: Iterable[Relayed]) -> Iterator[bytes]:
    """Yield the payloads of a report's parts. A report without entries has one part."""
    group: list[Relayed] = []
    num_bytes = 0
    for entry in entries:
        size = len(entry.frame) + ENTRY_BYTES
        if num_bytes + size > EXPANDED_BYTES_MAX or len(group) == PART_ENTRIES_MAX:
            yield from _fitted(group)
            group, num_bytes = [], 0
        group.append(entry)
        num_bytes += size
    yield from _fitted(group)


def _fitted(group: Sequence[Relayed]) -> Iterator[bytes]:
    packer = zstandard.ZstdCompressor(write_checksum=True)  # Gateways also store these payloads.
    payload = packer.compress(msgpack.packb(group, use_single_float=True))
    if HEAD_BYTES + len(payload) <= PART_BYTES_MAX or len(group) == 1:
        yield payload
    else:
        yield from _fitted(group[: len(group) // 2])
        yield from _fitted(group[len(group) // 2 :])


def expanded(payload: bytes | memoryview) -> list[Relayed]:
    """Return the entries of one part, without reading their frames.

    Raises:
        FrameError: the payload is malformed, or would exceed ``EXPANDED_BYTES_MAX``.
    """
    try:
        if not 0 < zstandard.frame_content_size(payload) <= EXPANDED_BYTES_MAX:
            raise FrameError(
                "size", f"a report's part must expand to {EXPANDED_BYTES_MAX} bytes at most"
            )
        plain = msgpack.unpackb(zstandard.decompress(payload), use_list=False)
        return list(map(Relayed._make, _adapter().validate_python(plain)))
    except (zstandard.ZstdError, msgpack.UnpackException, ValueError, TypeError) as error:
        raise FrameError("content", f"a report's part is malformed: {str(error)[:200]}") from error


_Age = Annotated[float, Field(ge=0, le=AGE_SECONDS_MAX)]
_Entry = tuple[Name, Count, _Age | None, bool, bytes]


@cache
def _adapter() -> TypeAdapter[tuple[_Entry, ...]]:
    return TypeAdapter(Annotated[tuple[_Entry, ...], Field(max_length=PART_ENTRIES_MAX)])
