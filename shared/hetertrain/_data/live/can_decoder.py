"""Turns a stream of CAN frames into reports of signals, without a thread or a clock.

The decoder keeps the newest frame of each wanted message, and decodes those when the frames' own
time passes a row. So a busy bus costs little, and rows do not depend on when the process runs.
"""

import math
import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from hetertrain._data.live.table import POLL_SECONDS, OnSignals, SignalsHeard
from hetertrain._data.signals.can import EXTENDED, CanMessage, CanSignal, Catalog, bus_name
from hetertrain_core.base.errors import SignalError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.protocol.rules.eligibility import CELL, NETWORK, TIME, Value
from hetertrain_core.protocol.signals.names import choose, spellings, unknown_signal
from hetertrain_core.protocol.signals.timing import (
    HOLD_SECONDS,
    JITTER_SECONDS,
    PAUSE_SECONDS,
    ROUNDING_SECONDS,
    first_row,
)

FRAMES_MAX = 4096
"""The most identifiers that are remembered, and the most frames that wait for a report."""
LATE_SAMPLES = 3
"""This many samples in a row that come after their hold time are a slow cycle, and no gap."""
_BUS_OR_ADDRESS = re.compile(r"(?i).*(can|bus).*|[SD]A\d+")


@dataclass(frozen=True, slots=True, eq=False)
class _Route:
    """The wanted signals in the frames of one identifier."""

    signals: list[tuple[str, str, CanSignal]]
    """Each with the name that it was asked for by, and its full name."""
    is_multiplexed: bool


class CanDecoder:
    """Decodes the wanted signals of one bus or log. Times are in seconds on the frames' clock."""

    def __init__(self, catalog: Catalog, on_signals: OnSignals, bus: str = "") -> None:
        """``bus`` names the bus for frames that do not state their channel."""
        self._catalog, self._on_signals, self._bus = catalog, on_signals, bus
        self.messages: set[CanMessage] = set()
        """The messages that may carry a wanted signal."""
        self._names: frozenset[str] = frozenset()
        self._rates = {1 / POLL_SECONDS}
        self._routes: dict[tuple[Any, int], _Route | None] = {}
        self._newest: dict[tuple[_Route, object], tuple[float, bytes]] = {}
        self._senders: dict[str, dict[str, float]] = {}
        """By wanted name: the full names that it fits, with the time of their last valid value."""
        self._num_late: dict[str, int] = {}
        # Reports share these three with other threads, so they are replaced and never changed.
        self._units: dict[str, str] = {}
        self._holds: dict[str, float] = {}
        self._problems: dict[str, str] = {}
        self._clock = self._due = self._decoded_at = -math.inf

    def want(self, names: frozenset[str], rates: Collection[float]) -> None:
        """Decode these signals from now on, with a report after each row of these rates in Hz."""
        if self._newest:
            self._report(self._clock)
        self._rates, self._due = {1 / POLL_SECONDS, *rates}, -math.inf
        added, self._names, self._routes = names - self._names, names, {}
        endings = {name.rpartition(".")[2] for name in names}
        known = [(s.name, each) for each in self._catalog for s in each.definition.signals]
        self.messages = {message for name, message in known if name in endings}
        for name in sorted(added - {TIME, NETWORK, CELL}):
            found = [s for each in self.messages for s in each.signals if self._may_fit(name, s)]
            if not found:
                text = unknown_signal(name, (own for own, _ in known))
                self._note_problem(name, f"in the DBC file {text}")
            elif len({each.unit for each in found}) == 1:
                self._note_signal(name, found[0])
        self._on_signals(SignalsHeard({}, False, units=self._units, problems=self._problems))

    def _may_fit(self, name: str, signal: CanSignal) -> bool:
        *origin, own = name.split(".")
        others = set(origin) - {signal.message.name, self._bus}
        return own == signal.name and all(map(_BUS_OR_ADDRESS.fullmatch, others))

    def add(self, frame: Any) -> None:
        """Take a message of python-can."""
        if frame.is_error_frame or frame.is_remote_frame:
            return
        key = frame.channel, frame.arbitration_id | EXTENDED * frame.is_extended_id
        if key not in self._routes:
            self._routes = {} if len(self._routes) >= FRAMES_MAX else self._routes
            self._routes[key] = self._route(*key)
        if (route := self._routes[key]) is None or not math.isfinite(time := frame.timestamp):
            return
        if time < self._clock - JITTER_SECONDS or len(self._newest) >= FRAMES_MAX:
            self._report(self._clock + 2 * ROUNDING_SECONDS)
            self._clock = self._due = -math.inf
        self.advance(time)
        # Frames of another length or multiplexer value carry other signals.
        data = bytes(frame.data)
        slot = route, data if route.is_multiplexed else len(data)
        self._newest.pop(slot, None)
        self._newest[slot] = time, data

    def advance(self, time: float) -> None:
        """Note that all frames before ``time`` were added, and report if a row lies before it."""
        if time > self._due:
            self._report(time)
            self._due = min(first_row(time, rate) / rate for rate in self._rates) + ROUNDING_SECONDS
        self._clock = max(self._clock, time)
        if self._newest and abs(self._clock - self._decoded_at) >= POLL_SECONDS:
            self._report(self._clock)  # The owner's rules should not wait for the next row.

    def seconds_until_row(self, time: float) -> float:
        """Return how long after ``time`` the next report is due, or 0 if it is overdue."""
        return self._due - time if self._due > time else 0.0

    def close(self, failure: str = "", *, is_last: bool = False) -> None:
        """Report the last frames, and then that no signal is known, as in ``SignalsHeard``."""
        until = self._clock + 2 * ROUNDING_SECONDS if math.isfinite(self._clock) else None
        if until is not None:
            self._report(until)
        self._on_signals(SignalsHeard({}, True, until=until, failure=failure, is_last=is_last))

    def _route(self, channel: int | str | None, identifier: int) -> _Route | None:
        if (message := self._catalog.match(identifier)) is None or message not in self.messages:
            return None
        bus = bus_name((self._bus or None) if channel is None else channel)
        origin = (bus, *message.origin(identifier))
        signals = [
            (name, ".".join((*origin, signal.name)), signal)
            for signal in message.signals
            for name in self._names & spellings(signal.name, origin)
        ]
        return _Route(signals, any(s.multiplexers for *_, s in signals)) if signals else None

    def _report(self, until: float) -> None:
        values: dict[str, Value | None] = {}
        times: dict[str, float] = {}
        frames, self._newest = self._newest, {}
        self._decoded_at = until if frames else self._decoded_at
        for (route, _), (time, data) in frames.items():
            for name, full_name, signal in route.signals:
                if (value := signal.decode(data)) is None:
                    continue
                senders, is_valid = self._senders.setdefault(name, {}), not math.isnan(value)
                if is_valid:
                    seconds = time - senders.get(full_name, time)
                    if seconds > HOLD_SECONDS or name in self._num_late:
                        self._check_cycle(name, seconds, signal)
                    is_new, senders[full_name] = full_name not in senders, time
                    if is_new or len(senders) > 1:
                        self._choose_sender(name, signal, time)
                if full_name in senders or not senders:
                    is_known = is_valid and name not in self._problems
                    values[name], times[name] = value if is_known else None, time
        self._on_signals(
            SignalsHeard(
                values,
                is_whole=False,
                units=self._units,
                holds=self._holds,
                times=times,
                until=until,
                problems=self._problems,
            )
        )

    def _check_cycle(self, name: str, seconds: float, signal: CanSignal) -> None:
        """Warn once of a signal that keeps expiring between its samples."""
        count, hold = self._num_late.get(name, 0), signal.message.hold_seconds
        if count < LATE_SAMPLES:
            self._num_late[name] = count = count + 1 if seconds > hold else 0
            if count == LATE_SAMPLES:
                advice = "set GenMsgCycleTime in the DBC file, hold_seconds or signals_seconds_max"
                log = get_logger(part="signals")
                log.warning("signal_slower_than_hold", name=name, hold_seconds=hold, advice=advice)

    def _choose_sender(self, name: str, signal: CanSignal, time: float) -> None:
        """Check that a name fits one signal only. A sender of an earlier drive does not count."""
        senders = self._senders[name]
        for gone in [each for each, at in senders.items() if abs(time - at) > PAUSE_SECONDS]:
            del senders[gone]
        try:
            choose(name, sorted(senders), lambda _: True)
        except SignalError as error:
            self._note_problem(name, str(error))
        else:
            self._note_signal(name, signal)

    def _note_signal(self, name: str, signal: CanSignal) -> None:
        self._units = self._units | {name: signal.unit}
        self._holds = self._holds | {name: signal.message.hold_seconds}
        self._problems = {each: text for each, text in self._problems.items() if each != name}

    def _note_problem(self, name: str, text: str) -> None:
        if self._problems.get(name) != text:
            self._problems = self._problems | {name: text}
            get_logger(part="signals").warning("signal_unknown", source="can", name=name, why=text)
