"""Signals from a KUKSA databroker, through its own client (extra ``kuksa``)."""

import math
import os
import threading
from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult

from hetertrain._data.live.table import (
    POLL_SECONDS,
    OnSignals,
    SignalsHeard,
    flat,
    lateness,
    uptime,
)
from hetertrain_core.base.errors import SettingsError, install_advice
from hetertrain_core.base.logging import get_logger
from hetertrain_core.base.text import encoding_of
from hetertrain_core.protocol.rules.eligibility import CELL, NETWORK, TIME
from hetertrain_core.transport.http.http_proxy import is_exempt

RETRY_SECONDS = 5.0
INVALID_ARGUMENT, NOT_FOUND, PERMISSION_DENIED = 3, 5, 7
"""Status codes of gRPC."""
STOP_SECONDS = 2.0
OPTIONAL = frozenset((CELL, NETWORK))
"""Not part of VSS; the agent uses them if a databroker has them."""
QUIET_SECONDS = 0.25
"""A stream that delivers nothing for this long has no backlog."""
JITTER_SECONDS = 0.03
"""A thread that wakes no later than this has lost no time."""


class KuksaSource:
    """Subscribes to the signals that matter, and again where that ends.

    A late source subscribes again too: that drops the backlog, and brings the current values.
    """

    def __init__(
        self,
        parts: SplitResult,
        ca_file: str | None,
        on_signals: OnSignals,
        token_file: str | None = None,
    ) -> None:
        try:
            from kuksa_client.grpc import VSSClient, VSSClientError
        except ImportError as error:
            raise SettingsError(
                f"signals from a KUKSA databroker need the extra kuksa: {install_advice('kuksa')}"
            ) from error
        self._client_class: Any = VSSClient
        self._error_class: Any = VSSClientError
        self._host, self._port = parts.hostname, parts.port or 55555
        if self._host and is_exempt(self._host, self._port):
            _exempt_from_grpc_proxy(self._host)
        self._ca = None if ca_file is None else Path(ca_file)
        self._token_file = token_file
        self._on_signals = on_signals
        self._names: frozenset[str] = frozenset()
        self._changed = threading.Event()
        self._stopping = threading.Event()
        self._client: Any = None
        self._thread: threading.Thread | None = None
        self._log = get_logger(part="signals")
        self._progress: _Progress | None = None
        """Of the subscription, or of the late one that is being replaced."""

    @property
    def late_seconds(self) -> float:
        """How far the subscription may be behind the databroker, if that is too far."""
        progress = self._progress
        return 0.0 if progress is None else lateness(progress.caught_up_at)

    def want(
        self, names: frozenset[str], seconds: float = POLL_SECONDS, rates: Collection[float] = ()
    ) -> None:
        """Subscribe to these signals and the optional ones; changes come at once."""
        del seconds, rates
        names = (names - {TIME}) | OPTIONAL
        if names == self._names and self._thread is not None:
            return
        self._names = names
        self._changed.set()
        self._end_subscription()
        if self._thread is None:
            self._thread = threading.Thread(target=self._watch, name="signals", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """End the subscription and the thread."""
        self._stopping.set()
        self._changed.set()
        self._end_subscription()
        if self._thread is not None:
            self._thread.join(STOP_SECONDS)

    def _end_subscription(self) -> None:
        client = self._client
        if client is not None:
            client.disconnect()

    def _watch(self) -> None:
        while not self._stopping.is_set():
            self._changed.clear()
            is_late = self._follow(sorted(self._names))
            self._on_signals(SignalsHeard({}, is_whole=True, late_seconds=self.late_seconds))
            if not is_late:
                self._progress = None
                self._changed.wait(RETRY_SECONDS)  # A new set of names does not wait.

    def _follow(self, names: list[str]) -> bool:
        """Hand on what the databroker says, until it ends or is no longer wanted; return whether
        the subscription was given up because it is late.
        """
        try:
            client = self._client_class(
                self._host,
                self._port,
                token=self._token(),
                root_certificates=self._ca,
                ensure_startup_connection=False,
            )
            with client:
                self._client = client
                if self._changed.is_set():
                    # The names have changed since, and nobody could disconnect this client.
                    return False
                # Of one name that it does not know a databroker refuses the whole subscription.
                known = [name for name in names if self._is_known(client, name)]
                unknown = set(names) - set(known) - OPTIONAL
                described = partial(
                    SignalsHeard,
                    is_whole=False,
                    units={name: self._unit(client, name) for name in known},
                    holds=dict.fromkeys(known, math.inf),  # A databroker reports only changes.
                    problems={name: f"the databroker has no signal {name!r}" for name in unknown},
                )
                if not known:
                    self._on_signals(described({}))
                    return False
                with _Progress() as progress:
                    for updates in client.subscribe_current_values(known):
                        arrived_at, self._progress = progress.count(updates), progress
                        if lateness(arrived_at):
                            return True
                        values = {name: point and point.value for name, point in updates.items()}
                        self._on_signals(described(flat(values)))
        except Exception as error:  # the client raises bare ones, too
            if not (self._stopping.is_set() or self._changed.is_set()):
                self._log.warning("signals_lost", source="kuksa", error=str(error)[:300])
        finally:
            self._client = None
        return False

    def _token(self) -> str | None:
        """Read the token for each connection, because another program renews it."""
        if self._token_file is None:
            return None
        content = Path(self._token_file).read_bytes()
        token = content.decode(encoding_of(content)).strip()
        # gRPC's own error would put the token into the log.
        if not (token and token.isascii() and token.isprintable()):
            raise SettingsError(f"{self._token_file} must hold one token, on one line")
        return token

    def _unit(self, client: Any, name: str) -> str:
        """Return the unit in a signal's metadata; empty with only the first API."""
        from kuksa.val.v2.val_pb2 import ListMetadataRequest

        if client.path_to_id_mapping.get(name) is None:
            return ""
        metadata = client.generate_metadata_header(None) if self._token_file else None
        request = ListMetadataRequest(root=name)
        found = client.client_stub_v2.ListMetadata(request, RETRY_SECONDS, metadata)
        return str(found.metadata[0].unit)

    def _is_known(self, client: Any, name: str) -> bool:
        # Unlike the client's other calls, this one does not add the token itself.
        metadata = client.generate_metadata_header(None) if self._token_file else None
        try:
            client.ensure_id_mapping([name], timeout=RETRY_SECONDS, metadata=metadata)
        except self._error_class as error:
            code = error.error["code"]
            if name in OPTIONAL and code in (NOT_FOUND, INVALID_ARGUMENT, PERMISSION_DENIED):
                return False
            if code != NOT_FOUND:
                raise
            self._log.warning("signal_unknown", source="kuksa", name=name)
            return False
        # A databroker with only the first API confirms no name.
        return name not in OPTIONAL or client.path_to_id_mapping.get(name) is not None


class _Progress:
    """Knows how far one subscription has caught up, in the time of a ``with`` block.

    gRPC does not tell whether messages wait. A quiet stream has none, which a thread of its own
    looks for. In a busy one, the backlog shows as timestamps that fall behind. Without
    timestamps, the time that this process has lost since the stream was quiet stands for it.
    """

    def __init__(self) -> None:
        self.caught_up_at = uptime()
        self._num_messages = 0
        self._offsets: dict[str, float] = {}
        """By name, timestamp less ``uptime`` of the quickest update since the stream was quiet."""
        self._lost_seconds = 0.0
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="signals-quiet", daemon=True)

    def __enter__(self) -> _Progress:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()

    def count(self, updates: Mapping[str, Any]) -> float:
        """Note a message, and return the earliest ``uptime`` at which it may have arrived."""
        self._num_messages += 1
        sent_at = now = uptime()
        for name, point in updates.items():
            if point and point.timestamp:
                stamp = point.timestamp.timestamp()
                self._offsets[name] = offset = max(self._offsets.get(name, -math.inf), stamp - now)
                sent_at = min(sent_at, stamp - offset)
            else:
                sent_at = min(sent_at, now - self._lost_seconds)
        earliest = min(self.caught_up_at, sent_at)
        self.caught_up_at = earliest if lateness(earliest) else sent_at
        return earliest

    def _watch(self) -> None:
        looked_at, num_messages = uptime(), self._num_messages
        while not self._ending.wait(QUIET_SECONDS):
            overslept = uptime() - looked_at - QUIET_SECONDS
            self._lost_seconds = max(0.0, self._lost_seconds + overslept - JITTER_SECONDS)
            if num_messages == self._num_messages and not self._ending.is_set():
                # Not the present: after a stall, this thread may run before the one that reads.
                self.caught_up_at, self._offsets, self._lost_seconds = looked_at, {}, 0.0
            looked_at, num_messages = uptime(), self._num_messages


def _exempt_from_grpc_proxy(host: str) -> None:
    """Add a host to gRPC's own list. gRPC would ask a proxy even for loopback, and the KUKSA client
    takes no options for its channel.
    """
    variable = "no_grpc_proxy"
    listed = os.environ.get(variable, os.environ.get("no_proxy", "")).split(",")
    os.environ[variable] = ",".join(dict.fromkeys(filter(None, (*listed, host))))
