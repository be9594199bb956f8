"""Where the agent learns how its vehicle is: signals by their COVESA VSS names, from a file, a
local MQTT broker or a KUKSA databroker.

A source has a thread of its own and hands on what it hears; where it is lost it says so, and what
it knew is no longer known. Nor is what somebody said whose newest message cannot be read.
``SignalTable`` keeps the newest values; the agent's thread owns it.
"""

from __future__ import annotations

import json
import math
import secrets
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import SplitResult, urlsplit

from hetertrain.core.eligibility import Value
from hetertrain.errors import SettingsError
from hetertrain.logging import get_logger
from hetertrain.transport import mqtt

POLL_SECONDS = 0.5
"""How often a file is looked at."""
SIGNALS_MAX = 8192
"""Six times a whole VSS tree."""
FILE_BYTES_MAX = 1 << 20
TEXT_CHARACTERS_MAX = 128
LATITUDE = "Vehicle.CurrentLocation.Latitude"
LONGITUDE = "Vehicle.CurrentLocation.Longitude"
POSITION = frozenset((LATITUDE, LONGITUDE))
POSITION_DECIMALS = 3
"""Of a degree: 111 m from north to south, and less from west to east."""

Position = tuple[float, float]
"""Latitude and longitude in degrees."""


@dataclass(frozen=True, slots=True)
class SignalsHeard:
    """Values that a source has."""

    values: dict[str, Value | None]
    """None: no longer known."""
    is_whole: bool
    """They are all that ``topic`` has: what it had before and is not among them is unknown."""
    topic: str = ""
    """Which part of the source says it; empty: all of it."""


OnSignals = Callable[[SignalsHeard], None]


class SignalSource(Protocol):
    """Hands on what it hears, from a thread of its own."""

    def want(self, names: frozenset[str]) -> None:
        """Say which signals matter from now on; the first call starts the source."""

    def stop(self) -> None:
        """End the source."""


@dataclass(slots=True)
class SignalTable:
    """The newest value of each signal."""

    seconds_max: float | None
    """A value not repeated for this long is no longer known; None: it stands until replaced.
    """
    _values: dict[str, tuple[Value, float, str]] = field(default_factory=dict)
    """With the time, and the topic that said it."""

    def take(self, heard: SignalsHeard, now: float, wanted: frozenset[str] = frozenset()) -> None:
        """Note what a source says at monotonic time ``now``. The ``wanted`` signals are always
        kept; others while there is room, because a later job's rule may need them.
        """
        if heard.is_whole:
            self._values = {
                name: said
                for name, said in self._values.items()
                if heard.topic and said[-1] != heard.topic
            }
        for name, value in heard.values.items():
            if value is None:
                self._values.pop(name, None)
            elif name in wanted or name in self._values or len(self._values) < SIGNALS_MAX:
                self._values[name] = (value, now, heard.topic)

    def known(self, now: float, names: Iterable[str] | None = None) -> dict[str, Value]:
        """Return what is known at monotonic time ``now``, of ``names`` or of all signals."""
        oldest = -math.inf if self.seconds_max is None else now - self.seconds_max
        values = self._values
        chosen = values if names is None else {n: values[n] for n in names if n in values}
        return {name: value for name, (value, at, _) in chosen.items() if at >= oldest}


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


def open_source(
    url: str, ca_file: str | None, on_signals: OnSignals, token_file: str | None = None
) -> SignalSource:
    """Return the source that a URL names.

    ``file:PATH`` is a JSON file; ``mqtt://HOST:PORT/PREFIX`` topics below a prefix;
    ``kuksa://HOST:PORT`` a databroker. Of the last two ``ca_file`` makes the connection one with
    TLS. ``token_file`` holds a databroker's access token.

    Raises:
        SettingsError: it is none of these.
    """
    parts = urlsplit(url)
    if parts.scheme == "file" and parts.path:
        return FileSource(Path(parts.path), on_signals)
    if parts.scheme == "mqtt" and parts.hostname and parts.path.strip("/"):
        return MqttSource(parts, ca_file, on_signals)
    if parts.scheme == "kuksa" and parts.hostname:
        from hetertrain_vehicle.rules.kuksa import KuksaSource

        return KuksaSource(parts, ca_file, on_signals, token_file)
    raise SettingsError(
        f"signals {url!r} is none of file:PATH, mqtt://HOST:PORT/PREFIX, kuksa://HOST:PORT"
    )


class FileSource:
    """A JSON object by signal names, nested or with dots, that another program keeps up to date.

    The writer replaces the file as a whole (``rename``), so that it is never read half.
    """

    def __init__(self, path: Path, on_signals: OnSignals) -> None:
        self._path = path
        self._on_signals = on_signals
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

    def want(self, names: frozenset[str]) -> None:
        """Start to look at the file; it has all names."""
        del names
        if self._thread is None:
            self._thread = threading.Thread(target=self._watch, name="signals", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """End the thread."""
        self._stopping.set()

    def _watch(self) -> None:
        log, seen, problem = get_logger(part="signals"), (0, 0, 0), ""
        while not self._stopping.is_set():
            try:
                status = self._path.stat()
                mark = (status.st_mtime_ns, status.st_ino, status.st_size)
                if mark != seen:
                    values = read_signals(self._path.read_bytes())
                    seen, problem = mark, ""
                    self._on_signals(SignalsHeard(values, is_whole=True))
            except Exception as error:  # whatever it is, what was known must not stand
                seen = (0, 0, 0)
                if str(error) != problem:
                    problem = str(error)
                    log.warning("signals_lost", source=str(self._path), error=problem)
                    self._on_signals(SignalsHeard({}, is_whole=True))
            self._stopping.wait(POLL_SECONDS)


class MqttSource:
    """Topics of a broker in the vehicle: ``PREFIX/Vehicle/Speed`` with a JSON value, or any topic
    below the prefix with a JSON object by names.
    """

    def __init__(self, parts: SplitResult, ca_file: str | None, on_signals: OnSignals) -> None:
        self._prefix = parts.path.strip("/")
        self._on_signals = on_signals
        self._log = get_logger(part="signals")
        assert parts.hostname is not None, "checked by open_source"
        self._endpoint = mqtt.Endpoint(
            host=parts.hostname,
            port=parts.port or 1883,
            client_id=f"hetertrain-signals-{secrets.token_hex(8)}",
            ca_file=ca_file,
            session_seconds=0,
        )
        self._connection: mqtt.Connection | None = None

    def want(self, names: frozenset[str]) -> None:
        """Connect, or connect again if that ended for good; all below the prefix is heard."""
        del names
        if self._connection is None or not self._connection.is_alive():
            topics = (f"{self._prefix}/#",)
            self._connection = mqtt.Connection(self._endpoint, topics, self._take)
            self._connection.start()

    def stop(self) -> None:
        """Disconnect."""
        if self._connection is not None:
            self._connection.stop()

    def _take(self, event: mqtt.Event) -> None:
        match event:
            case mqtt.Received(topic, payload):
                try:
                    values = self._read(topic, payload)
                except ValueError as error:
                    self._log.warning("signal_refused", topic=topic[:128], error=str(error)[:200])
                    self._on_signals(SignalsHeard({}, is_whole=True, topic=topic))
                    return
                self._on_signals(SignalsHeard(values, is_whole=False, topic=topic))
            case mqtt.Disconnected(reason):
                self._log.warning("signals_lost", source="mqtt", error=reason)
                self._on_signals(SignalsHeard({}, is_whole=True))
            case mqtt.Denied(what, reason):
                self._log.error("signals_denied", what=what, reason=reason)

    def _read(self, topic: str, payload: bytes) -> dict[str, Value | None]:
        name = topic.removeprefix(f"{self._prefix}/").replace("/", ".")
        content = _parse(payload)
        return flat(content if isinstance(content, dict) else {name: content})


def read_signals(payload: bytes) -> dict[str, Value | None]:
    """Read a JSON object of signals.

    Raises:
        ValueError: it is not one, too long, or has what no signal can be.
    """
    content = _parse(payload)
    if not isinstance(content, dict):
        raise ValueError("the signals are not a JSON object")  # noqa: TRY004  # content, not type
    return flat(content)


def flat(content: Mapping[str, Any]) -> dict[str, Value | None]:
    """Return nested names as names with dots; what is neither truth, finite number nor text is not
    known.

    Raises:
        ValueError: there are too many, or one is a number or a text that cannot be.
    """
    values: dict[str, Value | None] = {}
    waiting: list[tuple[str, Any]] = list(content.items())
    while waiting:
        name, value = waiting.pop()
        if len(values) + len(waiting) > SIGNALS_MAX:
            raise ValueError(f"there are more than {SIGNALS_MAX} signals")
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


def _parse(payload: bytes) -> Any:
    if len(payload) > FILE_BYTES_MAX:
        raise ValueError(f"{len(payload)} bytes of signals: at most {FILE_BYTES_MAX}")
    try:
        return json.loads(payload)
    except RecursionError as error:
        raise ValueError("the signals are nested too deep") from error
