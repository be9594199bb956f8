"""The reports that sources make, and the table that holds each signal's newest value."""

import json
import math
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from hetertrain_core.protocol.rules.eligibility import Value
from hetertrain_core.protocol.signals.timing import HOLD_SECONDS, is_fresh

SIGNALS_MAX = 8192
"""Six times a whole VSS tree."""
POLL_SECONDS = 0.5
"""How often a file is read, or a bus reported, unless a recording needs more."""
LATE_SECONDS = 2.5
"""A source is late once it has not caught up with its input for this long. On an idle computer,
polling and decoding take up to a second of that."""
FILE_BYTES_MAX = 1 << 20
TEXT_CHARACTERS_MAX = 128
NAME_CHARACTERS_MAX = 512
LATITUDE = "Vehicle.CurrentLocation.Latitude"
LONGITUDE = "Vehicle.CurrentLocation.Longitude"
POSITION = frozenset((LATITUDE, LONGITUDE))
POSITION_DECIMALS = 3
"""Of a degree: 111 m from north to south, and less from west to east."""
_CLOCK = getattr(time, "CLOCK_BOOTTIME", None)

Position = tuple[float, float]
"""Latitude and longitude in degrees."""


@dataclass(frozen=True, slots=True)
class SignalsHeard:
    """One report of a source."""

    values: dict[str, Value | None]
    """None: no longer known."""
    is_whole: bool
    """They are all that ``topic`` has: what it had before and is not among them is unknown."""
    topic: str = ""
    """Which part of the source says it; empty: all of it."""
    units: Mapping[str, str] = field(default_factory=dict)
    """By name, where the source knows them."""
    holds: Mapping[str, float] = field(default_factory=dict)
    """Hold times in seconds by name, where the source knows how often its signals repeat."""
    times: Mapping[str, float] = field(default_factory=dict)
    """When each value was sampled, on the clock of ``until``."""
    until: float | None = None
    """The source has reported all samples before this time on its own clock; None: it has none."""
    problems: Mapping[str, str] = field(default_factory=dict)
    """The wanted names that are unknown to the source or ambiguous, each with a sentence."""
    failure: str = ""
    """Why the source was lost."""
    is_last: bool = False
    """A replay has ended."""
    late_seconds: float = 0.0
    """How long it may have waited for the source's thread, if that was late; otherwise 0."""


OnSignals = Callable[[SignalsHeard], None]


@dataclass(slots=True)
class SignalTable:
    """Holds the newest value of each signal until it expires.

    One thread calls ``take``. Others may ask what is ``known`` meanwhile, and never wait for it.
    """

    seconds_max: float | None
    """The owner's hold time. If it is None, the source's applies, and without that a value stands
    until it is replaced."""
    declared_holds: Mapping[str, float] | None = None
    """A task's hold times by name. If they are given, the other signals expire as in a log, or
    sooner if the owner says so."""
    uses_source_clock: bool = False
    """Whether a value ages from its own timestamp. Otherwise it ages from its arrival, which is
    right for a reader that asks about the present, while the next value may be on its way."""
    _values: dict[str, tuple[Value, float, float | None, str]] = field(default_factory=dict)
    """Each value with its time, its source's hold time, and the topic that reported it."""

    def take(self, heard: SignalsHeard, now: float, wanted: frozenset[str] = frozenset()) -> None:
        """Note a report that arrives at ``now``, in seconds. The ``wanted`` signals are always
        kept; others while there is room, because a later job's rule may need them.
        """
        if heard.late_seconds and heard.until is not None and not self.uses_source_clock:
            self._values = {}  # A bus's full buffer drops the newest frames, of any signal.
            return
        values, arrived_at = self._values, now - heard.late_seconds
        times = heard.times if self.uses_source_clock else {}
        if heard.is_whole:
            others = values.items() if heard.topic else ()
            values = {n: s for n, s in others if s[-1] != heard.topic}
        for name, value in heard.values.items():
            if value is None:
                values.pop(name, None)
            elif name in wanted or name in values or len(values) < SIGNALS_MAX:
                at = times.get(name, arrived_at)
                values[name] = (value, at, heard.holds.get(name), heard.topic)
        self._values = values  # Last, so that no other thread sees the gap in between.

    def _usual_hold(self, of_source: float | None) -> float:
        """Return the hold time of a signal for which the task declares none."""
        if self.declared_holds is None:
            return self.seconds_max or of_source or math.inf
        return min(of_source or HOLD_SECONDS, self.seconds_max or math.inf)

    def known(self, now: float, names: Iterable[str] | None = None) -> dict[str, Value]:
        """Return what is known at ``now``, of ``names`` or of all signals."""
        values = self._values
        chosen = values.copy() if names is None else {n: s for n in names if (s := values.get(n))}
        declared, usual = self.declared_holds or {}, self._usual_hold(None)
        return {
            name: value
            for name, (value, at, hold, _) in chosen.items()
            if is_fresh(now - at, declared.get(name, self._usual_hold(hold) if hold else usual))
        }

    def expiry_times(self) -> list[float]:
        """Return the time at which each value expires, or has expired."""
        declared = self.declared_holds or {}
        return [
            at + declared.get(name, self._usual_hold(hold))
            for name, (_, at, hold, _) in self._values.items()
        ]


def uptime() -> float:
    """Return monotonic seconds that, on Linux, count a suspension too: that must end a trip."""
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)


def lateness(caught_up_at: float) -> float:
    """Return the seconds since the ``uptime`` at which a source's input was last empty, if that
    makes the source late; otherwise 0.

    No timestamp of the input is needed for this, so a clock that is set cannot hide a backlog.
    """
    seconds = uptime() - caught_up_at
    return seconds if seconds > LATE_SECONDS else 0.0


def poll_seconds(rates: Iterable[float]) -> float:
    """Return how often a source must be polled for rows at these rates in Hz."""
    return POLL_SECONDS / max([1.0, *rates])


def as_number(value: object) -> float | None:
    """Return a signal's value as ``read_trips`` finds it in a recording; None if not a number."""
    if isinstance(value, float):  # Sources report only finite ones.
        return value
    if isinstance(value, str):
        from hetertrain._data.logs.tabular.table_columns import number_in  # Few sources send text.

        with suppress(ValueError):
            value = number_in(value)
    return float(value) if isinstance(value, int | float) and math.isfinite(value) else None


def coarse_position(signals: Mapping[str, Value]) -> Position | None:
    """Return the position to about 100 m, which is all that an owner lets the fleet know; None: the
    signals do not tell a place on Earth.
    """
    latitude, longitude = signals.get(LATITUDE), signals.get(LONGITUDE)
    if not isinstance(latitude, float) or not isinstance(longitude, float):
        return None
    # A NaN is in no range.
    if not (-90 <= latitude <= 90 and -180 <= longitude <= 180):
        return None
    return round(latitude, POSITION_DECIMALS), round(longitude, POSITION_DECIMALS)


def read_signals(payload: bytes) -> dict[str, Value | None]:
    """Read a JSON object of signals.

    Raises:
        ValueError: it is not one, too long, or has what no signal can be.
    """
    content = parse_json(payload)
    if not isinstance(content, dict):
        raise ValueError("the signals are not a JSON object")  # noqa: TRY004  # content, not type
    return flat(content)


def flat(content: Mapping[str, Any]) -> dict[str, Value | None]:
    """Return nested names as names with dots; what is neither truth, finite number nor text is not
    known.

    Raises:
        ValueError: there are too many, or one has a name, a number or a text that cannot be.
    """
    values: dict[str, Value | None] = {}
    waiting: list[tuple[str, Any]] = list(content.items())
    while waiting:
        name, value = waiting.pop()
        if len(values) + len(waiting) > SIGNALS_MAX:
            raise ValueError(f"there are more than {SIGNALS_MAX} signals")
        if len(name) > NAME_CHARACTERS_MAX:  # Inner names repeat it, so this bounds the work.
            raise ValueError(f"a signal's name has more than {NAME_CHARACTERS_MAX} characters")
        if isinstance(value, dict):
            waiting += [(f"{name}.{inner}", each) for inner, each in value.items()]
        else:
            values[name] = _value(name, value)
    return values


def _value(name: str, value: Any) -> Value | None:
    if isinstance(value, bool):
        return value
    if isinstance(value, int | float):
        try:
            number = float(value)
        except OverflowError as error:
            raise ValueError(f"signal {name[:TEXT_CHARACTERS_MAX]}: {error}") from error
        return number if math.isfinite(number) else None
    if isinstance(value, str):
        # Half a surrogate pair, which JSON can say, is an error here, and not in a heartbeat.
        return value[:TEXT_CHARACTERS_MAX].encode().decode()
    return None


def parse_json(payload: bytes) -> Any:
    """Read JSON; raises ``ValueError`` if it is malformed, too long or nested too deep."""
    if len(payload) > FILE_BYTES_MAX:
        raise ValueError(f"{len(payload)} bytes of signals: at most {FILE_BYTES_MAX}")
    try:
        return json.loads(payload)
    except RecursionError as error:
        raise ValueError("the signals are nested too deep") from error
