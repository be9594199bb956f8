"""Where signals come from: a file, a local MQTT broker, a KUKSA databroker or a CAN bus.

A source has a thread of its own and hands on what it hears; where it is lost it says so, and what
it knew is no longer known. Nor is what somebody said whose newest message cannot be read.

On a busy computer, newer values may wait in a socket while that thread reports older ones. So each
source notes when it last found nothing waiting, and says when it is late.
"""

import math
import secrets
import selectors
import threading
from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import SplitResult, urlsplit

from hetertrain._data.live.settings import SignalSettings
from hetertrain._data.live.table import (
    POLL_SECONDS,
    OnSignals,
    SignalsHeard,
    flat,
    lateness,
    parse_json,
    read_signals,
    uptime,
)
from hetertrain_core.base.errors import SettingsError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.protocol.rules.eligibility import Value
from hetertrain_core.transport import mqtt

BACKLOG_SECONDS_MAX = 30.0
"""An older backlog is dropped with its connection. The broker may have discarded the newest
messages by then, and sends the retained ones to the next connection."""


class SignalSource(Protocol):
    """Hands on what it hears, from a thread of its own, to a callback that must not block."""

    @property
    def late_seconds(self) -> float:
        """For how long there may have been values that are not reported yet, as ``lateness`` has
        it; 0: the source keeps up, or is lost. Any thread may ask.
        """

    def want(
        self, names: frozenset[str], seconds: float = POLL_SECONDS, rates: Collection[float] = ()
    ) -> None:
        """Say which signals matter from now on, and how late a change may be reported. The first
        call starts the source. One with a clock of its own reports after each row of the ``rates``.
        """

    def stop(self) -> None:
        """End the source."""


def source_of(settings: SignalSettings, on_signals: OnSignals) -> SignalSource | None:
    """Return the source that the settings name, if any; raises as ``open_source``."""
    if settings.signals is None:
        return None
    if settings.has_can_bus and settings.signals_dbc_file is None:
        raise SettingsError("signals from can: need signals_dbc_file")
    files = settings.signals_token_file, settings.signals_dbc_file
    return open_source(settings.signals, settings.signals_ca_file, on_signals, *files)


def open_source(
    url: str,
    ca_file: str | None,
    on_signals: OnSignals,
    token_file: str | None = None,
    dbc_file: str | None = None,
) -> SignalSource:
    """Return the source that a URL names.

    ``file:PATH`` is a JSON file; ``mqtt://HOST:PORT/PREFIX`` topics below a prefix;
    ``kuksa://HOST:PORT`` a databroker. Of the last two ``ca_file`` makes the connection one with
    TLS. ``token_file`` holds a databroker's access token. ``can://INTERFACE/CHANNEL`` is a
    bus and ``can:PATH`` a log of one, which ``dbc_file`` describes.

    Raises:
        SettingsError: it is none of these.
    """
    parts = urlsplit(url)
    if parts.scheme == "file" and parts.path:
        return FileSource(Path(parts.path), on_signals)
    if parts.scheme == "mqtt" and parts.hostname and parts.path.strip("/"):
        return MqttSource(parts, ca_file, on_signals)
    if parts.scheme == "kuksa" and parts.hostname:
        from hetertrain._data.live.kuksa import KuksaSource

        return KuksaSource(parts, ca_file, on_signals, token_file)
    if parts.scheme == "can" and parts.path.strip("/") and dbc_file is not None:
        from hetertrain._data.live.can_bus import CanSource

        return CanSource(parts, dbc_file, on_signals)
    raise SettingsError(
        f"signals {url!r} is none of file:PATH, mqtt://HOST:PORT/PREFIX, kuksa://HOST:PORT, "
        "can://INTERFACE/CHANNEL, can:PATH"
    )


class FileSource:
    """A JSON object by signal names, nested or with dots, that another program keeps up to date.

    The writer replaces the file as a whole (``rename``), so that it is never read half.
    """

    def __init__(self, path: Path, on_signals: OnSignals) -> None:
        self._path = path
        self._seconds = POLL_SECONDS
        self._on_signals = on_signals
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._caught_up_at = math.inf

    @property
    def late_seconds(self) -> float:
        """For how long the file has not been looked at, if that is too long."""
        return lateness(self._caught_up_at)

    def want(
        self, names: frozenset[str], seconds: float = POLL_SECONDS, rates: Collection[float] = ()
    ) -> None:
        """Poll the file at this period; it has all names."""
        del names, rates
        self._seconds = seconds
        if self._thread is None:
            self._caught_up_at = uptime()  # The first poll can stall too.
            self._thread = threading.Thread(target=self._watch, name="signals", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """End the thread."""
        self._stopping.set()

    def _watch(self) -> None:
        log, seen, problem = get_logger(part="signals"), (0, 0, 0), ""
        while not self._stopping.is_set():
            polled_at = uptime()
            try:
                status = self._path.stat()
                mark = (status.st_mtime_ns, status.st_ino, status.st_size)
                if mark != seen:
                    values = read_signals(self._path.read_bytes())
                    seen, problem = mark, ""
                    self._on_signals(SignalsHeard(values, True, late_seconds=self.late_seconds))
            except Exception as error:  # whatever it is, what was known must not stand
                seen = (0, 0, 0)
                if str(error) != problem:
                    problem = str(error)
                    log.warning("signals_lost", source=str(self._path), error=problem)
                    late = self.late_seconds
                    self._on_signals(SignalsHeard({}, True, failure=problem, late_seconds=late))
            self._caught_up_at = polled_at
            self._stopping.wait(self._seconds)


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
            is_local=True,
        )
        self._connection: _WatchedConnection | None = None

    @property
    def late_seconds(self) -> float:
        """For how long the socket has not been empty, if that is too long."""
        return 0.0 if self._connection is None else lateness(self._connection.caught_up_at)

    def want(
        self, names: frozenset[str], seconds: float = POLL_SECONDS, rates: Collection[float] = ()
    ) -> None:
        """Connect, or connect again if that ended for good; all below the prefix is heard."""
        del names, seconds, rates
        if self._connection is None or not self._connection.is_alive():
            topics = (f"{self._prefix}/#",)
            self._connection = _WatchedConnection(self._endpoint, topics, self._take)
            self._connection.start()

    def stop(self) -> None:
        """Disconnect."""
        if self._connection is not None:
            self._connection.stop()

    def _take(self, event: mqtt.Event) -> None:
        heard = partial(SignalsHeard, late_seconds=self.late_seconds)
        match event:
            case mqtt.Received(topic, payload):
                try:
                    values = self._read(topic, payload)
                except ValueError as error:
                    self._log.warning("signal_refused", topic=topic[:128], error=str(error)[:200])
                    self._on_signals(heard({}, is_whole=True, topic=topic))
                    return
                self._on_signals(heard(values, is_whole=False, topic=topic))
            case mqtt.Disconnected(reason):
                self._log.warning("signals_lost", source="mqtt", error=reason)
                self._on_signals(heard({}, is_whole=True, failure=reason))
            case mqtt.Denied(what, reason):
                self._log.error("signals_denied", what=what, reason=reason)

    def _read(self, topic: str, payload: bytes) -> dict[str, Value | None]:
        name = topic.removeprefix(f"{self._prefix}/").replace("/", ".")
        content = parse_json(payload)
        return flat(content if isinstance(content, dict) else {name: content})


class _WatchedConnection(mqtt.Connection):
    """A connection that knows when it had last read all that its broker has for it."""

    caught_up_at = math.inf
    """That ``uptime``; infinite without a connection."""

    def _subscribe(self, wanted: tuple[str, ...]) -> None:
        """Ask for QoS 0. With QoS 1, a backlog would wait in the broker, behind an empty socket."""
        super()._subscribe(())
        if wanted:
            _, mid = self._client.subscribe([(self.dialect.to_broker(each), 0) for each in wanted])
            if mid is not None:
                self._asked[mid] = wanted

    def _serve(self) -> None:
        self.caught_up_at = uptime()
        try:
            super()._serve()
        finally:
            self.caught_up_at = math.inf

    def _wait(self, selector: selectors.BaseSelector, raw: Any) -> None:
        polled_at = uptime()
        selector.register(raw, selectors.EVENT_READ)
        has_input = any(key.fileobj is raw for key, _ in selector.select(0))
        selector.unregister(raw)
        if not (has_input or getattr(raw, "pending", lambda: 0)()):
            self.caught_up_at = polled_at
        elif polled_at > self.caught_up_at + BACKLOG_SECONDS_MAX:
            self._client.disconnect()
            return
        super()._wait(selector, raw)
