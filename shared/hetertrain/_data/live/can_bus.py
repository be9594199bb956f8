"""Receives frames from a CAN bus or replays a log, with the extra ``can``. It never sends."""

import math
import threading
import time
from collections.abc import Collection, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, parse_qsl

from hetertrain._data.live.can_decoder import CanDecoder
from hetertrain._data.live.table import POLL_SECONDS, OnSignals, SignalsHeard, lateness, uptime
from hetertrain._data.logs.files import read_frames
from hetertrain._data.signals.can import load_catalog
from hetertrain_core.base.errors import SettingsError, install_advice
from hetertrain_core.base.logging import get_logger

RETRY_SECONDS = 5.0
STOP_SECONDS = 2.0
BATCH_SECONDS = 0.04
"""Frames gather for this long, or until the next row: waking for each costs more than decoding."""
DELIVERY_SECONDS = 0.05
"""On a quiet bus, a row waits this long for frames that an adapter has yet to deliver."""
STALL_SECONDS = 0.25
"""A replay that is later than this continues from where it was."""
_ALL_BITS, _FORMAT_BITS = 0x1FFF_FFFF, 0x03FF_0000
"""Masks of an identifier. The bits of a J1939 format are part of every parameter group."""
_BUS_OFF = 0x40
"""The bit ``CAN_ERR_BUSOFF`` in the identifier of a SocketCAN error frame."""
_TRUTH = {"1": True, "true": True, "0": False, "false": False}


class CanSource:
    """``can://INTERFACE/CHANNEL`` is a bus, and ``can:PATH`` a log that is replayed once."""

    def __init__(self, parts: SplitResult, dbc_file: str, on_signals: OnSignals) -> None:
        """Raises ``SettingsError`` if the extra is missing, or the address or DBC file is wrong."""
        try:
            import can
            import cantools  # noqa: F401  # for load_catalog
        except ImportError as error:
            advice = install_advice("can")
            raise SettingsError(f"signals from a CAN bus need the extra can: {advice}") from error
        self._can: Any = can
        self._parts, self._options = parts, _bus_options(parts)
        if parts.netloc and parts.netloc not in can.VALID_INTERFACES:
            raise SettingsError(f"python-can has no interface {parts.netloc!r}: try socketcan")
        try:
            catalog = load_catalog(Path(dbc_file))
        except OSError as error:
            raise SettingsError(f"cannot read signals_dbc_file: {error}") from error
        self._log = get_logger(part="signals")
        for fault in catalog.faults:
            self._log.warning("dbc_fault", detail=fault)
        self._channel = parts.path.removeprefix("/") if parts.netloc else ""
        self._on_signals = on_signals
        self._drained_at = math.inf
        """The ``uptime`` at which the bus last had no frame waiting. It is infinite without a bus:
        a replay waits for this process, and so is never late."""
        self._unreported_since = math.inf
        """The earliest ``uptime`` at which a frame may have arrived that the decoder holds."""
        self._decoder = CanDecoder(catalog, self._report, self._channel)
        """Once the source's thread runs, only that uses the decoder."""
        self._wanted = self._decoded = (frozenset[str](), frozenset[float]())
        """Names and rates, as they were last asked for and as the decoder has them."""
        self._seconds = POLL_SECONDS
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

    @property
    def late_seconds(self) -> float:
        """How long a frame may have waited that is not reported yet, if that is too long."""
        return lateness(min(self._drained_at, self._unreported_since))

    def want(
        self, names: frozenset[str], seconds: float = POLL_SECONDS, rates: Collection[float] = ()
    ) -> None:
        """Decode these signals, which are named as in a log. A replay starts with the first."""
        self._seconds = seconds
        if (wanted := (names, frozenset(rates or [1 / seconds]))) != self._wanted:
            self._wanted = wanted
        if self._thread is None:
            self._update_decoder()
            if self._decoder.messages:
                self._thread = threading.Thread(target=self._watch, name="signals", daemon=True)
                self._thread.start()

    def stop(self) -> None:
        """Close the bus."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join(STOP_SECONDS)

    def _report(self, heard: SignalsHeard) -> None:
        late_seconds = lateness(self._unreported_since)
        self._on_signals(replace(heard, late_seconds=late_seconds) if late_seconds else heard)
        self._unreported_since = math.inf

    def _update_decoder(self) -> None:
        if (wanted := self._wanted) is not self._decoded:
            self._decoded = wanted
            self._decoder.want(*wanted)

    def _filters(self) -> list[dict[str, Any]]:
        return [
            {
                "can_id": message.definition.frame_id,
                "can_mask": _FORMAT_BITS if message.is_j1939 else _ALL_BITS,
                "extended": message.definition.is_extended_frame,
            }
            for message in self._decoder.messages
        ]

    def _batch_seconds(self, frame_time: float) -> float:
        return min(BATCH_SECONDS, self._seconds, self._decoder.seconds_until_row(frame_time))

    def _watch(self) -> None:
        problem, is_bus = "", bool(self._parts.netloc)
        while not self._stopping.is_set():
            try:
                for frame in self._receive() if is_bus else self._replay():
                    self._update_decoder()
                    if frame is not None:
                        self._decoder.add(frame)
                        self._unreported_since = min(self._unreported_since, self._drained_at)
            except Exception as error:  # each interface has errors of its own
                if (text := str(error)[:300] or type(error).__name__) != problem:
                    problem = text
                    self._log.warning("signals_lost", source="can", error=problem)
            self._decoder.close(problem, is_last=not is_bus)
            self._drained_at = math.inf
            self._stopping.wait(RETRY_SECONDS if is_bus else None)

    def _receive(self) -> Iterator[Any]:
        """Yield the bus's frames, and None while it is quiet."""
        interface, filtered, offset = self._parts.netloc, None, -math.inf
        is_socket = interface == "socketcan"
        with self._can.Bus(self._channel, interface, ignore_config=True, **self._options) as bus:
            self._drained_at = uptime()
            while not self._stopping.is_set():
                # The kernel filters for socketcan; python-can itself would do so slowly.
                if is_socket and filtered is not self._decoder.messages:
                    filtered = self._decoder.messages
                    bus.set_filters(self._filters())
                polled_at = uptime()
                if (frame := bus.recv(0)) is None:
                    self._drained_at = polled_at
                    self._decoder.advance(polled_at + offset - DELIVERY_SECONDS)
                    time.sleep(pause := self._batch_seconds(polled_at + offset))
                    frame = bus.recv(self._seconds - pause)
                if frame is not None:
                    frame.timestamp = frame.timestamp or time.time()  # Some adapters state none.
                    offset = frame.timestamp - uptime()
                    if is_socket and frame.is_error_frame and frame.arbitration_id & _BUS_OFF:
                        raise OSError("the CAN controller is in the bus-off state")
                yield frame

    def _replay(self) -> Iterator[Any]:
        """Yield a log's frames at their own pace, and None before each pause."""
        offset, newest = None, -math.inf
        for frame in read_frames(Path(self._parts.path)):
            if frame is None:
                continue
            newest = max(newest, frame.timestamp)  # A frame out of order is no stall.
            # Catching up after a stall would rush through the frames, and skip predictions.
            if offset is None or time.monotonic() - newest > offset + STALL_SECONDS:
                offset = time.monotonic() - newest
            while (seconds := newest + offset - time.monotonic()) > 0:
                self._decoder.advance(newest - seconds)
                yield None
                pause = max(seconds, self._batch_seconds(newest - seconds))
                if self._stopping.wait(min(pause, self._seconds)):
                    return
            yield frame


def _bus_options(parts: SplitResult) -> dict[str, int]:
    """Return the arguments for ``can.Bus``; raises ``SettingsError`` for an unknown one."""
    options: dict[str, int] = {}
    for name, text in parse_qsl(parts.query, keep_blank_values=True):
        if name in ("bitrate", "data_bitrate") and text.isdecimal():
            options[name] = int(text)
        elif name == "fd" and text.lower() in _TRUTH:
            options[name] = _TRUTH[text.lower()]
        else:
            known = "bitrate=NUMBER, data_bitrate=NUMBER and fd=1"
            raise SettingsError(f"a CAN bus takes only {known}, not ?{parts.query}")
    if "data_bitrate" in options and parts.netloc in ("", "socketcan"):
        raise SettingsError("data_bitrate is not for a log or SocketCAN, where `ip link` sets it")
    # Without the option, Linux drops every FD frame; with it, both kinds arrive.
    if parts.netloc == "socketcan" or "data_bitrate" in options:
        options.setdefault("fd", True)
    return options
