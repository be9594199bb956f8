"""ASAM MDF logs, through asammdf: their channels, and their raw CAN frames with a DBC file."""

import heapq
import io
import struct
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np
from asammdf import MDF

from hetertrain._data.logs import cache_files
from hetertrain._data.logs.formats.can_signals import CanFrames, Decoder
from hetertrain._data.logs.formats.mdf_values import choices_of, unit_of, values_of
from hetertrain._data.logs.log import (
    NEEDS_DBC,
    NO_TIME_ZONE,
    Log,
    Signal,
    SignalSelection,
    check_size,
    without_padding,
)
from hetertrain._data.signals.can import EXTENDED
from hetertrain_core.base.errors import LogError

_FRAME = "CAN_DataFrame"
_BUS_EVENT, _TIME = 2, 1
_FD_LENGTHS = np.array([*range(9), 12, 16, 20, 24, 32, 48, 64])
_UNFINISHED_BLOCKS = 0b10100
"""The flags of a last data block, or list of them, that has to be measured."""


def read(path: Path, selection: SignalSelection) -> Log:
    """Decode the complete records, also of a file that is not finalised."""
    with _loaded(path) as mdf:
        return _read(mdf, selection, _cut_records(mdf))


def frames(path: Path, _assumptions: set[str]) -> Iterator[Any]:
    """Yield the raw CAN frames of all groups by time, and None for each cut record."""
    with _loaded(path) as mdf:
        if not (buses := _groups(mdf)[1]):
            raise LogError("it holds no raw CAN frames")
        groups, num_cut = [_bus_frames(mdf, number) for number in buses], _cut_records(mdf)
    yield from heapq.merge(*(_messages(*each) for each in groups), key=lambda each: each.timestamp)
    yield from [None] * num_cut


def _messages(keys: Any, found: CanFrames) -> Iterator[Any]:
    from can import Message

    for key, time, _, data, length in zip(map(int, keys), *found, strict=True):
        yield Message(
            float(time),
            key & 0x1FFFFFFF,
            bool(key & EXTENDED),
            channel=f"CAN{key >> 32}",
            data=data[:length].tobytes(),
            is_fd=bool(length > 8),
        )


@contextmanager
def _loaded(path: Path) -> Iterator[Any]:
    with cache_files.temporary_folder() as folder:
        options: Any = {"temporary_folder": folder, "process_bus_logging": False}
        with MDF(_opened(path), use_display_names=False, **options) as mdf:
            yield mdf


def _opened(path: Path) -> Any:
    with path.open("rb") as file:
        head = file.read(64)
    if not head.startswith((b"MDF ", b"UnFinMF")):
        raise LogError("it does not begin with the header of an MDF log")
    if not (flags := int.from_bytes(head[60:62], "little")):
        return path
    # asammdf would repair a copy on disk, which fails if the original is read-only.
    content = without_padding(path.read_bytes())
    if flags & _UNFINISHED_BLOCKS and _has_chained_lists(content):
        raise LogError("it is not finalised and has chained data lists, which asammdf cannot read")
    return io.BytesIO(content)


def _has_chained_lists(content: bytes) -> bool:
    """Find the layout on which asammdf's repair never ends."""

    def link(block: int, number: int = 0) -> int:
        return int(struct.unpack_from("<Q", content, block + 24 + 8 * number)[0])

    group, seen = link(64), set()
    while group and group not in seen:
        seen.add(group)
        data = link(group, 2)
        data = link(data) if content.startswith(b"##HL", data) else data
        if content.startswith(b"##DL", data) and link(data):
            return True
        group = link(group)
    return bool(group)


def _cut_records(mdf: Any) -> int:
    """Count the groups whose data ends within a record."""
    return sum(
        sum(block.original_size or 0 for block in group.data_blocks) % size != 0
        for group in mdf.groups
        if group.channels
        and not getattr(group, "uses_ld", False)
        and (size := _record_bytes(group.channel_group))
    )


def _record_bytes(group: Any) -> int:
    return int(group.samples_byte_nr + getattr(group, "invalidation_bytes_nr", 0))


def _groups(mdf: Any) -> tuple[list[int], list[int]]:
    """Return the numbers of the groups with signals, and of those with raw CAN frames."""
    groups = {n: each.channel_group for n, each in enumerate(mdf.groups) if each.channels}
    groups = {number: each for number, each in groups.items() if each.cycles_nr}
    check_size(sum(each.cycles_nr * _record_bytes(each) for each in groups.values()))
    plain = [n for n, each in groups.items() if not getattr(each, "flags", 0) & _BUS_EVENT]
    buses = [n for n, _ in mdf.channels_db.get(_FRAME, ()) if n in groups and n not in plain]
    return plain, buses


def _read(mdf: Any, selection: SignalSelection, num_cut: int) -> Log:
    plain, buses = _groups(mdf)
    signals = _channels(mdf, plain, selection)
    num_invalid = sum(int(np.count_nonzero(np.isnan(each.values))) for each in signals)
    if buses and not selection.dbc and not signals:
        raise LogError(NEEDS_DBC)
    frames = _frames(mdf, buses, selection) if selection.dbc else Log([])
    return Log(
        signals + frames.signals,
        num_cut + frames.skipped_rows,
        num_invalid + frames.skipped_cells,
        (*_start(mdf)[1], *frames.assumptions),
        warnings=frames.warnings,
    )


def _channels(mdf: Any, numbers: list[int], selection: SignalSelection) -> list[Signal]:
    names = {n: getattr(mdf.groups[n].channel_group, "acq_name", "") for n in numbers}
    counts, signals, wanted = Counter(names.values()), [], []
    for number, name in names.items():
        group, master = mdf.groups[number], mdf.masters_db.get(number)
        if master is None or getattr(group.channels[master], "sync_type", _TIME) != _TIME:
            continue
        origin = (name if name and counts[name] == 1 else f"group{number}",)
        for index, channel in enumerate(group.channels):
            if index == master or group.channel_dependencies[index] or not _is_number(mdf, channel):
                continue
            signal = Signal(
                channel.name, unit_of(channel), origin=origin, choices=choices_of(channel)
            )
            if selection.wants(channel.name, origin):
                wanted.append((signal, (None, number, index)))
            else:
                signals.append(signal)
    check_size(num_samples=sum(mdf.groups[at[1]].channel_group.cycles_nr for _, at in wanted))
    selected = mdf.select([at for _, at in wanted], raw=True, copy_master=False) if wanted else []
    start, times = _start(mdf)[0], {}
    for (signal, (_, number, index)), found in zip(wanted, selected, strict=True):
        if number not in times:
            times[number] = found.timestamps + start
        values = values_of(mdf.groups[number].channels[index], found)
        signals.append(
            Signal(signal.name, signal.unit, times[number], values, signal.origin, signal.choices)
        )
    return signals


def _is_number(mdf: Any, channel: Any) -> bool:
    return bool(channel.data_type <= 5 if mdf.version >= "4" else channel.data_type not in (7, 8))


def _start(mdf: Any) -> tuple[float, tuple[str, ...]]:
    """Return the date of time 0, and what was assumed. asammdf would use this machine's zone."""
    header = mdf.header
    if mdf.version >= "4" or getattr(header, "abs_time", 0):
        if (date := header.start_time).tzinfo:
            return date.timestamp(), ()
        return date.replace(tzinfo=UTC).timestamp(), (NO_TIME_ZONE,)
    try:
        text = f"{header.date.decode()} {header.time.decode()}Z"
        return datetime.strptime(text, "%d:%m:%Y %H:%M:%S%z").timestamp(), (NO_TIME_ZONE,)
    except ValueError:
        return 0.0, ("Its header has no valid date, so times count from its start.",)


def _bus_frames(mdf: Any, number: int) -> tuple[Any, CanFrames]:
    """Return each frame's bus and identifier as one number, and the frames of a group."""
    found = mdf.get(_FRAME, group=number)
    fields = {name.rpartition(".")[2]: found.samples[name] for name in found.samples.dtype.names}
    times, data = found.timestamps + _start(mdf)[0], fields["DataBytes"]
    data = data.reshape(len(times), -1).view(np.uint8)
    if (lengths := fields.get("DataLength")) is None:
        lengths = _FD_LENGTHS[fields.get("DLC", np.full(len(times), 15)) & 15]
    lengths = np.minimum(lengths, min(data.shape[1], 64)).astype(np.uint8)
    keys = fields["ID"].astype(np.int64) & (EXTENDED | 0x1FFFFFFF)
    keys |= np.where(fields.get("IDE", 0), EXTENDED, 0)
    keys |= np.asarray(fields.get("BusChannel", 1), np.int64) << 32
    return keys, CanFrames(times, np.arange(len(times)), data, lengths)


def _frames(mdf: Any, numbers: list[int], selection: SignalSelection) -> Log:
    decoder = Decoder(selection)
    for number in numbers:
        keys, (times, _, data, lengths) = _bus_frames(mdf, number)
        order = np.argsort(keys, kind="stable")
        for rows in np.split(order, np.flatnonzero(np.diff(keys[order])) + 1):
            bus, identifier = divmod(int(keys[rows[0]]), 1 << 32)
            for each in decoder.lists_for(f"CAN{bus}", identifier):
                # Between groups, only time tells the order.
                places = rows if len(numbers) == 1 else (times[rows] * 1e6).astype(np.int64)
                each.append(CanFrames(times[rows], places, data[rows], lengths[rows]))
    return decoder.log()
