"""Decodes raw CAN frames with DBC files: cantools reads those, and numpy all frames at once."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain.errors import LogError
from hetertrain.logs.log import Log, Samples, Selection, Signal, check_size
from hetertrain.signals.dbc import read_dbc

EXTENDED = 1 << 31
"""Marks a 29-bit identifier, as in a DBC file."""
NEEDS_DBC = "it holds raw CAN frames: give the DBC file that describes them"
_NOT_AVAILABLE = frozenset(("sna", "notavailable", "signalnotavailable"))

Origin = tuple[str, ...]


class Frames(NamedTuple):
    """The frames of one identifier on one bus."""

    times: Samples
    rows: NDArray[np.int64]
    """Their places in the file."""
    data: NDArray[np.uint8]
    """Of shape (frames, bytes), padded."""
    lengths: NDArray[np.uint8]


class _Message(NamedTuple):
    definition: Any
    is_j1939: bool


class Decoder:
    """Collects a file's frames by message, and decodes the selected signals."""

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._databases = [(path.stem, load_dbc(path, path.read_bytes())) for path in selection.dbc]
        self._found: dict[Origin, tuple[_Message, list[Frames]]] = {}

    def lists_for(self, bus: str, identifier: int) -> list[list[Frames]]:
        """Note that an identifier occurs; return the lists that its frames must be added to."""
        lists = []
        for name, (by_id, by_group) in self._databases:
            message = by_id.get(identifier)
            if message is None and identifier & EXTENDED:
                message = by_group.get(parameter_group(identifier))
            if message is None:
                continue
            origin = (bus, *[name] * (len(self._databases) > 1), message.definition.name)
            origin += (f"SA{identifier & 0xFF}",) * message.is_j1939
            _, frames = self._found.setdefault(origin, (message, []))
            if any(self._selection.wants(each.name, origin) for each in message.definition.signals):
                lists.append(frames)
        return lists

    def log(self, skipped_rows: int = 0) -> Log:
        """Decode what was collected. A frame that is too short for a signal is a skipped row."""
        signals, num_invalid, num_samples = [], 0, 0
        for origin, (message, parts) in sorted(self._found.items()):
            frames = _joined(parts) if parts else None
            is_short = np.zeros(len(frames.times) if frames else 0, bool)
            for each in message.definition.signals:
                samples: dict[str, Any] = {}
                if frames and self._selection.wants(each.name, origin):
                    samples = _samples(each, message, frames, is_short)
                    num_invalid += int(np.isnan(samples["values"]).sum())
                    check_size(num_samples=(num_samples := num_samples + len(samples["values"])))
                choices = {int(raw): str(text) for raw, text in (each.choices or {}).items()}
                signals.append(
                    Signal(each.name, each.unit or "", origin=origin, choices=choices, **samples)
                )
            skipped_rows += int(is_short.sum())
        return Log(signals, skipped_rows, num_invalid)


def decode_messages(messages: Iterable[Any], selection: Selection) -> Log:
    """Decode python-can's messages; None stands for a damaged one.

    Raises:
        LogError: there is no DBC file, no frame among damaged lines, or too many frames.
    """
    decoder, num_skipped = Decoder(selection), 0
    groups: dict[tuple[Any, int, bool], Any] = {}
    for row, message in enumerate(messages):
        if not row & 0xFFFF:
            check_size(num_samples=row)
        if message is None or message.is_error_frame or message.is_remote_frame:
            num_skipped += message is None
            continue
        key = (message.channel, message.arbitration_id, message.is_extended_id)
        if (group := groups.get(key)) is None:
            if not selection.dbc:
                raise LogError(NEEDS_DBC)
            bus = f"CAN{key[0] + 1}" if isinstance(key[0], int) else key[0]
            lists = decoder.lists_for(bus, key[1] | EXTENDED * key[2])
            group = groups[key] = lists and (lists, array("d"), array("q"), array("B"), bytearray())
        if group:
            _, times, rows, lengths, data = group
            times.append(message.timestamp)
            rows.append(row)
            lengths.append(len(message.data))
            data += message.data
    if num_skipped > 1 and not groups:
        raise LogError("it has no CAN frame in the format that its suffix names")
    for lists, *columns in filter(None, groups.values()):
        for each in lists:
            each.append(_padded(*columns))
    return decoder.log(num_skipped)


def _padded(times: Any, rows: Any, lengths: Any, data: bytearray) -> Frames:
    sizes = np.asarray(lengths)
    padded = np.zeros((len(sizes), sizes.max()), np.uint8)
    padded[np.arange(padded.shape[1]) < sizes[:, None]] = np.frombuffer(data, np.uint8)
    return Frames(np.asarray(times), np.asarray(rows), padded, sizes)


@lru_cache(maxsize=8)
def load_dbc(path: Path, content: bytes) -> tuple[dict[int, _Message], dict[int, _Message]]:
    """Return a DBC file's messages by identifier, and those of J1939 by parameter group."""
    loaded = read_dbc(path, content).database
    protocol = loaded.dbc.attributes.get("ProtocolType") if loaded.dbc else None
    is_all_j1939 = protocol is not None and protocol.value == "J1939"
    by_id, by_group = {}, {}
    for each in reversed(loaded.messages):
        is_j1939 = each.is_extended_frame and (is_all_j1939 or each.protocol == "j1939")
        message = _Message(each, is_j1939)
        by_id[each.frame_id | EXTENDED * each.is_extended_frame] = message
        if is_j1939:
            by_group[parameter_group(each.frame_id)] = message
    return by_id, by_group


def parameter_group(identifier: int) -> int:
    """Return the PGN; below format 240, its last byte is a destination (SAE J1939-21)."""
    number = identifier >> 8 & 0x3FFFF
    return number if number >> 8 & 0xFF >= 240 else number & ~0xFF


def _joined(parts: list[Frames]) -> Frames:
    if len(parts) == 1:
        return parts[0]
    width = max(part.data.shape[1] for part in parts)
    wide = (p._replace(data=np.pad(p.data, ((0, 0), (0, width - p.data.shape[1])))) for p in parts)
    columns = [np.concatenate(each) for each in zip(*wide, strict=True)]
    order = np.argsort(columns[1])
    return Frames(*(each[order] for each in columns))


def _samples(
    signal: Any, message: _Message, frames: Frames, is_short: NDArray[np.bool_]
) -> dict[str, Any]:
    raw, fits = _raw(signal, frames)
    is_sent = np.ones(len(raw), bool)
    for multiplexer, values in _multiplexers(signal, message.definition):
        selector, has_selector = _raw(multiplexer, frames)
        is_sent &= has_selector & np.isin(selector, values)
    is_short |= is_sent & ~fits
    times, rows = frames.times, frames.rows
    if not (is_sent := is_sent & fits).all():
        raw, times, rows = raw[is_sent], times[is_sent], rows[is_sent]
    with np.errstate(invalid="ignore", over="ignore"):
        scaled = raw.astype(np.float64) * signal.scale + signal.offset
    scaled[is_invalid(signal, raw, scaled, is_j1939=message.is_j1939)] = np.nan
    return {"times": times, "values": scaled, "rows": rows}


def is_invalid(signal: Any, raw: Any, scaled: Any, *, is_j1939: bool) -> Any:
    """Tell whether a value, or each of an array, stands for an error or for "not available"."""
    found = False
    for value, text in (signal.choices or {}).items():
        if "".join(filter(str.isalpha, str(text).lower())) in _NOT_AVAILABLE:
            found |= raw == value
    if is_j1939 and not (signal.is_signed or signal.is_float) and signal.length in (8, 16, 24, 32):
        # SAE J1939-71 reserves these, unless the DBC file uses them.
        is_reserved = raw >= 0xFB << signal.length - 8
        found |= is_reserved & (scaled > signal.maximum if signal.maximum else True)
    return found


def _multiplexers(signal: Any, message: Any) -> Iterator[tuple[Any, list[int]]]:
    for _ in message.signals:  # No chain is longer.
        if not signal.multiplexer_ids or signal.multiplexer_signal is None:
            return
        parent = message.get_signal_by_name(signal.multiplexer_signal)
        yield parent, signal.multiplexer_ids
        signal = parent


def _raw(signal: Any, frames: Frames) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """Return a signal's unscaled values, and which frames are long enough for it."""
    length, is_little = signal.length, signal.byte_order == "little_endian"
    # Counted from the first byte's lowest bit for Intel, and from its highest for Motorola.
    start = signal.start if is_little else signal.start ^ 7
    end = -(-(start + length) // 8)
    bits = np.zeros(len(frames.times), np.uint64)
    if end > frames.data.shape[1] or not 0 < length <= 64:
        return bits, np.zeros(len(bits), bool)
    for byte in range(start // 8, end):
        shift = 8 * byte - start if is_little else start + length - 8 * byte - 8
        column = frames.data[:, byte].astype(np.uint64)
        bits |= column << np.uint64(shift) if shift >= 0 else column >> np.uint64(-shift)
    bits <<= np.uint64(64 - length)
    is_signed = signal.is_signed and not signal.is_float
    raw: NDArray[Any] = bits.view(np.int64) if is_signed else bits
    raw >>= raw.dtype.type(64 - length)
    if signal.is_float:
        raw = raw.astype(f"u{length // 8}").view(f"f{length // 8}")
    return raw, frames.lengths >= end
