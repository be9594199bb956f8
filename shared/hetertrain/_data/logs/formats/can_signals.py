"""Decodes raw CAN frames with DBC files: cantools reads those, and numpy all frames at once."""

from array import array
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.logs.log import NEEDS_DBC, Log, Samples, Signal, SignalSelection, check_size
from hetertrain._data.signals.can import EXTENDED, CanMessage, CanSignal, bus_name, load_catalog
from hetertrain_core.base.errors import LogError
from hetertrain_core.protocol.signals.names import Origin


class CanFrames(NamedTuple):
    """The frames of one identifier on one bus."""

    times: Samples
    rows: NDArray[np.int64]
    """Their places in the file."""
    data: NDArray[np.uint8]
    """Of shape (frames, bytes), padded."""
    lengths: NDArray[np.uint8]


class Decoder:
    """Collects a file's frames by message, and decodes the selected signals."""

    def __init__(self, selection: SignalSelection) -> None:
        self._selection = selection
        self._catalogs = [(path.stem, load_catalog(path)) for path in selection.dbc]
        self._found: dict[Origin, tuple[CanMessage, list[CanFrames]]] = {}

    def lists_for(self, bus: str, identifier: int) -> list[list[CanFrames]]:
        """Note that an identifier occurs; return the lists that its frames must be added to."""
        lists = []
        for name, catalog in self._catalogs:
            if (message := catalog.match(identifier)) is None:
                continue
            origin = (bus, *[name] * (len(self._catalogs) > 1), *message.origin(identifier))
            _, frames = self._found.setdefault(origin, (message, []))
            if any(self._selection.wants(each.name, origin) for each in message.signals):
                lists.append(frames)
        return lists

    def log(self, skipped_rows: int = 0) -> Log:
        """Decode what was collected. A frame that is too short for a signal is a skipped row."""
        signals, num_invalid, num_samples = [], 0, 0
        for origin, (message, parts) in sorted(self._found.items()):
            frames = _joined(parts) if parts else None
            is_short = np.zeros(len(frames.times) if frames else 0, bool)
            for each in message.signals:
                samples: dict[str, Any] = {}
                if frames and self._selection.wants(each.name, origin):
                    samples = _samples(each, frames, is_short)
                    num_invalid += int(np.isnan(samples["values"]).sum())
                    check_size(num_samples=(num_samples := num_samples + len(samples["values"])))
                facts: dict[str, Any] = {
                    "choices": each.choices,
                    "hold_seconds": message.hold_seconds,
                }
                signals.append(Signal(each.name, each.unit, origin=origin, **facts, **samples))
            skipped_rows += int(is_short.sum())
        faults = tuple(fault for _, catalog in self._catalogs for fault in catalog.faults)
        return Log(signals, skipped_rows, num_invalid, faults, warnings=faults)


def decode_messages(messages: Iterable[Any], selection: SignalSelection) -> Log:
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
            lists = decoder.lists_for(bus_name(key[0]), key[1] | EXTENDED * key[2])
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


def _padded(times: Any, rows: Any, lengths: Any, data: bytearray) -> CanFrames:
    sizes = np.asarray(lengths)
    padded = np.zeros((len(sizes), sizes.max()), np.uint8)
    padded[np.arange(padded.shape[1]) < sizes[:, None]] = np.frombuffer(data, np.uint8)
    return CanFrames(np.asarray(times), np.asarray(rows), padded, sizes)


def _joined(parts: list[CanFrames]) -> CanFrames:
    if len(parts) == 1:
        return parts[0]
    width = max(part.data.shape[1] for part in parts)
    wide = (p._replace(data=np.pad(p.data, ((0, 0), (0, width - p.data.shape[1])))) for p in parts)
    columns = [np.concatenate(each) for each in zip(*wide, strict=True)]
    order = np.argsort(columns[1])
    return CanFrames(*(each[order] for each in columns))


def _samples(signal: CanSignal, frames: CanFrames, is_short: NDArray[np.bool_]) -> dict[str, Any]:
    raw, fits = _raw(signal, frames)
    is_sent = np.ones(len(raw), bool)
    for multiplexer, values in signal.multiplexers:
        selector, has_selector = _raw(multiplexer, frames)
        is_sent &= has_selector & np.isin(selector, values)
    is_short |= is_sent & ~fits
    times, rows = frames.times, frames.rows
    if not (is_sent := is_sent & fits).all():
        raw, times, rows = raw[is_sent], times[is_sent], rows[is_sent]
    with np.errstate(invalid="ignore", over="ignore"):
        scaled = raw.astype(np.float64) * signal.scale + signal.offset
    scaled[signal.is_invalid(raw, scaled)] = np.nan
    return {"times": times, "values": scaled, "rows": rows}


def _raw(signal: CanSignal, frames: CanFrames) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """Return a signal's unscaled values, and which frames are long enough for it."""
    length, is_little, start, end = signal.length, signal.is_little, signal.start, signal.end
    bits = np.zeros(len(frames.times), np.uint64)
    if end > frames.data.shape[1] or not signal.is_number:
        return bits, np.zeros(len(bits), bool)
    for byte in range(start // 8, end):
        shift = 8 * byte - start if is_little else start + length - 8 * byte - 8
        column = frames.data[:, byte].astype(np.uint64)
        bits |= column << np.uint64(shift) if shift >= 0 else column >> np.uint64(-shift)
    bits <<= np.uint64(64 - length)
    raw: NDArray[Any] = bits.view(np.int64) if signal.is_signed else bits
    raw >>= raw.dtype.type(64 - length)
    if signal.is_float:
        raw = raw.astype(f"u{length // 8}").view(f"f{length // 8}")
    return raw, frames.lengths >= end
