"""The only module that touches paho-mqtt: one thread owns the client, everybody else talks to
queues.

``Connection`` is that thread. It connects, subscribes, reconnects with capped exponential backoff
and jitter, takes what ``publish`` queued, and hands what happens to one callback, which must only
enqueue. Callbacks of paho never do work.

MQTT 5, QoS 1, and a session that ends with its connection. The broker's PUBACK is reported as
``Delivered`` and means no more than that the broker has the frame; a PUBACK that refuses is
reported as ``Denied``. So is a refused subscription, which is retried with backoff: rights may be
granted after the connection was made. Where a broker closes the connection instead, ``suspects``
finds the topic. ``dialect`` spells topics for the broker.
"""

import selectors
import socket
import ssl
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from typing import Any, Protocol

import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.reasoncodes import ReasonCode
from paho.mqtt.subscribeoptions import SubscribeOptions

from hetertrain_core.base.errors import LinkError
from hetertrain_core.base.retry import RetryDelay
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport.backoff import SETTLED_SECONDS, Backoff
from hetertrain_core.transport.dialect import STANDARD, dialect_of
from hetertrain_core.transport.dialer import HANDSHAKE_SECONDS, Dialer, Open
from hetertrain_core.transport.endpoint import (
    KEEPALIVE_SECONDS,
    QUIET_KEEPALIVE_SECONDS,
    tls_context,
    trust_of,
)
from hetertrain_core.transport.endpoint import Endpoint as Endpoint
from hetertrain_core.transport.frame_queue import FrameQueue
from hetertrain_core.transport.link_error import (
    CREDENTIAL_ADVICE,
    REVOKED,
    RIGHTS_ADVICE,
    closed_at,
    link_error,
    revoked,
    unanswered,
)
from hetertrain_core.transport.search import ConnectFailure, Search
from hetertrain_core.transport.suspects import SuspectTopics

REFUSALS = frozenset({0x86, 0x87, 0x8A, 0x8C})
"""CONNACK reason codes: bad user name or password, not authorised, banned, bad method."""
MISSING_FEATURES = {0x84: "MQTT 5", 0x9A: "retained messages", 0x9B: "QoS 1"}
"""What a broker lacks that refuses a connection with this reason code."""
POLL_SECONDS_MAX = 0.5
INFLIGHT_MAX = 64
"""Unacknowledged frames; fewer if the broker's Receive Maximum says so (MQTT-3.3.4-7)."""
FRAME_OVERHEAD_BYTES = 60
"""TCP/IP and MQTT headers of one packet, as ``bytes_up`` and ``bytes_down`` count them."""
PACKET_HEAD_BYTES = 16
"""What MQTT adds to a frame and its topic at most."""
SESSION_TAKEN_OVER = 0x8E
BLAMELESS = frozenset({0x00, 0x8B, 0x8D, SESSION_TAKEN_OVER, 0x98})
"""Ends that no topic caused: our own, a shutdown, a silent link, a takeover, an administrator."""
BROKER_FAULTS = frozenset({0x80, 0x83, 0x97})
"""PUBACK reason codes that are not about rights: unspecified, implementation specific, quota."""
CLOSING_SECONDS = 2.0
"""A connection that ends so soon after a refused subscription was closed because of it."""
ABANDON_SECONDS = 0.5
"""How long ``stop`` waits for a handshake or a search, which then ends by its own deadline."""
RENEWED_POLL_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class Connected:
    """The session stands and all subscriptions are made."""

    packet_bytes_max: int | None = None
    """The largest packet that the broker takes; None: it does not say."""


@dataclass(frozen=True, slots=True)
class Disconnected:
    """The connection broke or could not be made; it is tried again, unless ``is_final``."""

    reason: str
    is_final: bool = False
    error: LinkError | None = None
    """Which layer of the link failed, where that is known."""

    def logged(self) -> dict[str, str]:
        """Return what a log says of it."""
        if self.error is None:
            return {"reason": self.reason}
        return {"layer": self.error.layer, "reason": self.reason, "advice": self.error.advice}


@dataclass(frozen=True, slots=True)
class Received:
    """A message arrived."""

    topic: str
    frame: bytes
    is_retained: bool = False
    """The broker had it from before, and nobody has sent it now."""


@dataclass(frozen=True, slots=True)
class Delivered:
    """The broker has taken the frame with this token."""

    token: int


@dataclass(frozen=True, slots=True)
class Denied:
    """The broker refused a publish or subscription: check the access rights of this node."""

    what: str
    reason: str
    token: int | None = None
    """Of the frame that was refused, where it has one."""
    is_fault: bool = False
    """No right is missing: the broker failed to pass this frame to some subscriber."""

    @property
    def log_event(self) -> str:
        """What a log calls it."""
        return "publish_failed" if self.is_fault else "access_denied"


Event = Connected | Disconnected | Received | Delivered | Denied


class InstanceGuard(Protocol):
    """Tells whether another process uses our client id, as ``transport.single_instance`` does."""

    def has_owner(self, endpoint: Endpoint, dialer: Dialer, stopping: threading.Event) -> bool:
        """Return it, before long or when ``stopping``; raise LinkError where it cannot be known."""


class Connection(threading.Thread):
    """One node's connection to one broker."""

    def __init__(
        self,
        endpoint: Endpoint,
        subscriptions: tuple[str, ...],
        on_event: Callable[[Event], None],
        will: Outgoing | None = None,
        claim: InstanceGuard | None = None,
    ) -> None:
        super().__init__(name=f"mqtt-{endpoint.client_id}", daemon=True)
        self.bytes_up = 0
        self.bytes_down = 0
        self.return_seconds = 0.0
        """A session that broke is made again at random within this time: its owner sets it."""
        self.dialer = Dialer()
        self.search: Search | None = None
        """Chooses the broker for each attempt. The owner may set it and ``dialer`` before the
        start, so that they outlive this connection."""
        self._endpoint = self._wanted = endpoint
        self._error: LinkError | None = None
        """Why the last attempt failed, where that is known."""
        self._claim = claim
        self.packet_bytes_max: int | None = None
        """The largest packet that the broker takes; None: it does not say, or was not reached."""
        self.has_qos1 = True
        """False: the broker announces QoS 0 as its maximum."""
        self.dialect = STANDARD
        """Of the broker that answered last."""
        self._subscriptions = subscriptions
        self._given_up: set[str] = set()
        self._added: tuple[str, ...] = ()
        self._asked: dict[int, tuple[str, ...]] = {}
        """Topics by the id of the request that subscribes to them."""
        self._refused: set[str] = set()
        """Topics that the broker has refused on this connection."""
        self._refused_delay, self._retry_at = RetryDelay(), inf
        self._last_refused: tuple[float, list[str]] = (-inf, [])
        """When a SUBACK last refused topics, and which."""
        self._hears_any = False
        self._num_unsubscribing = 0
        """Requests of this connection that wait for their UNSUBACK."""
        self._fatal_filters, self._fatal_topics = SuspectTopics(), SuspectTopics()
        """Subscriptions and publishes for which the broker may have closed connections."""
        self._on_event = on_event
        self._queue = FrameQueue()
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        self._wake_read, self._wake_write = socket.socketpair()
        for end in (self._wake_read, self._wake_write):
            end.setblocking(False)
        self._unacknowledged: dict[int, Outgoing] = {}
        """What this connection has sent, by paho's number."""
        self._is_handing_over = False
        self._window = INFLIGHT_MAX
        self._is_ready = self._is_answered = self._is_revoked = self._is_serving = False
        self._is_taken_over = self._is_aborted = self._respells_will = False
        self._backoff = Backoff(is_prompt=endpoint.is_prompt)
        self._ready_at = self._acknowledge_by = 0.0
        self._pause_seconds = QUIET_KEEPALIVE_SECONDS
        """The longest silence of a quiet connection that the broker allows."""
        self._will = will
        self._client = self._build_client(trust_of(endpoint))

    @property
    def window(self) -> int:
        """How many frames may be unacknowledged at the broker that answered last."""
        return self._window

    @property
    def endpoint(self) -> Endpoint:
        """The broker of the last attempt."""
        return self._endpoint

    @property
    def _is_moving(self) -> bool:
        return self._wanted is not self._endpoint and self._wanted != self._endpoint

    def move_to(self, endpoint: Endpoint) -> None:
        """Use this broker from now on, and leave any other; any thread may call it."""
        self._wanted = endpoint
        self._wake()

    def publish(self, outgoing: tuple[Outgoing, ...]) -> None:
        """Queue frames; any thread may call it. Never blocks."""
        if not outgoing:
            return
        self._queue.add(outgoing)
        self._wake()

    def resubscribe(self, subscriptions: tuple[str, ...]) -> None:
        """Subscribe to these topics and no others; any thread may call it. Never blocks."""
        with self._lock:
            added = {*self._added, *subscriptions} - (set(self._subscriptions) - set(self._added))
            self._given_up |= set(self._subscriptions) - set(subscriptions)
            self._given_up -= set(subscriptions)
            self._added = tuple(topic for topic in subscriptions if topic in added)
            self._subscriptions = subscriptions
        self._wake()

    def stop(self, timeout_seconds: float = 5.0) -> None:
        """Deliver what is queued, disconnect and end the thread, within ``timeout_seconds``."""
        deadline = time.monotonic() + timeout_seconds
        unsubscribes = self.dialect.unsubscribes_first and self._is_ready
        if unsubscribes:
            self.resubscribe(())
        while self._is_ready and time.monotonic() < deadline and not self._stopping.is_set():
            # A broker that cannot write a PUBACK drops the rest, and publishes the will.
            # The three are read in the order in which a frame passes them.
            is_sending = self._queue or self._is_handing_over or self._unacknowledged
            if not (is_sending or (unsubscribes and (self._given_up or self._num_unsubscribing))):
                break
            self._stopping.wait(0.02)
        self._stopping.set()
        self._wake()
        left = deadline - time.monotonic()
        self.join(max(0.1, left if self._is_serving else min(left, ABANDON_SECONDS)))

    def abort(self) -> None:
        """End the thread without a goodbye, as a power cut does: the broker publishes the will."""
        self._is_aborted = True
        self._stopping.set()
        self._wake()

    def run(self) -> None:
        """Own the client until stopped."""
        try:
            while not self._stopping.is_set() and not self._is_taken_over:
                certificate = self._certificate_stamp()
                if self._connect():
                    self._is_serving = True
                    self._serve()
                    self._is_serving = self._stopping.is_set()  # Then the goodbye is still to come.
                    if self._is_ready:  # Its certificate was not why it ended.
                        certificate = self._certificate_stamp()
                if not (self._stopping.is_set() or self._is_taken_over):
                    self.dialer.hang_up()
                    self._search_on()
                self._back_off(certificate)
            if self._is_aborted:
                if (raw := self._client.socket()) is not None:
                    raw.close()
                return
            self._client.disconnect()
            self._client.loop_write()
        except Exception as error:
            # A fault of ours must not leave an owner that waits for a connection that is dead.
            self._on_event(Disconnected(f"the connection's thread failed: {error!r}", True))
            raise
        finally:
            for end in (self._wake_read, self._wake_write):
                end.close()

    def _build_client(self, tls: ssl.SSLContext | None) -> paho.Client:
        endpoint, will = self._endpoint, self._will
        client = paho.Client(
            CallbackAPIVersion.VERSION2,
            client_id=endpoint.client_id,
            protocol=paho.MQTTv5,
            transport="tcp" if endpoint.websocket_path is None else "websockets",
            reconnect_on_failure=False,
        )
        if endpoint.websocket_path is not None:
            client.ws_set_options(path=endpoint.websocket_path)
        if endpoint.username is not None:
            client.username_pw_set(endpoint.username, endpoint.password)
        if tls is not None:
            client.tls_set_context(tls)
        client.max_inflight_messages_set(INFLIGHT_MAX)
        if will is not None:
            client.will_set(self.dialect.to_broker(will.topic), will.frame, 1, will.retain)
        client.connect_timeout = HANDSHAKE_SECONDS
        client.on_socket_open = self._opened
        client.on_connect = self._connected
        client.on_subscribe = self._subscribed
        client.on_unsubscribe = self._unsubscribed
        client.on_disconnect = self._disconnected
        client.on_message = self._received
        client.on_publish = self._published
        client.on_log = self._logged
        client.on_socket_close = self._read_alert
        return client

    def _tls_context(self) -> ssl.SSLContext | None:
        return tls_context(self._endpoint)

    def _connect(self) -> bool:
        is_repeated = self._respells_will
        self._is_revoked = self._is_answered = self._respells_will = False
        if self.search is not None and not is_repeated:
            self._wanted = self.search.choose()
        self._endpoint, self._error, claim = self._wanted, None, self._claim
        try:
            # A new client each time: certificates may have been renewed, and an old one would
            # repeat its frames regardless of the limits that the broker has now.
            self._client = self._build_client(self._tls_context())
            if claim is not None and claim.has_owner(self._endpoint, self.dialer, self._stopping):
                self._refuse()
                return False
            if self._stopping.is_set():
                return False
            self.dialer.connect(self._endpoint, self._shake_hands, self._stopping)
        except (LinkError, OSError, ValueError) as error:
            self._fail(link_error(error, self._endpoint))
            return False
        raw = self._client.socket()
        if raw is not None:
            # Else a chunk's last piece waits for the acknowledgement of the one before: 40 ms each.
            _tcp(raw).setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return True

    def _shake_hands(self, open_socket: Open) -> None:
        # paho has no public way to take a socket.
        self._client._create_socket_connection = open_socket  # type: ignore[method-assign]
        self._client.connect(
            self._endpoint.host,
            self._endpoint.port,
            keepalive=self._endpoint.keepalive_seconds,
            # Without an expiry interval, the session ends with the connection. Mosquitto 2.0 uses
            # freed memory after it has reloaded with an offline session.
            clean_start=True,
        )

    def _opened(self, _client: Any, _data: Any, raw: Any) -> None:
        """Send no CONNECT after a handshake that outlasted ``stop``: it would end the session of
        the connection that has replaced this one.
        """
        if self._stopping.is_set():
            raw.close()
            self._client = self._build_client(None)
            raise ConnectionAbortedError("stopped")

    def _search_on(self) -> None:
        """Report a failed attempt to the search, which may find another broker."""
        if self.search is None or self._is_ready or self._respells_will:
            return
        found = self.search.failed(ConnectFailure(self._endpoint, self._error, self.return_seconds))
        self.bytes_down += found.num_bytes
        if found.has_news:
            self._backoff = Backoff(is_prompt=self._endpoint.is_prompt)
        elif not found.do_all_refuse:
            self._backoff.forget_refusals()

    def _fail(self, error: LinkError) -> None:
        """Say why there is no connection."""
        self._error = error
        if error.is_refusal:
            self._backoff.refused()
        self._on_event(Disconnected(error.reason, error=error))

    def _certificate_stamp(self) -> int | None:
        """Return what changes when our certificate is renewed; None: there is none."""
        file = self._endpoint.certificate_file
        try:
            return None if file is None else Path(file).stat().st_mtime_ns
        except OSError:
            return None

    def _refuse(self) -> None:
        self._is_taken_over = True
        reason = f"another process is connected as {self._endpoint.client_id}; end it first"
        self._on_event(Disconnected(reason, is_final=True))

    def _serve(self) -> None:
        """Read, write and keep alive until the connection ends or we stop."""
        # paho would count the handshakes against the time for the CONNACK.
        answer_by = self._acknowledge_by = time.monotonic() + KEEPALIVE_SECONDS
        with selectors.DefaultSelector() as selector:
            selector.register(self._wake_read, selectors.EVENT_READ)
            while not self._stopping.is_set():
                self._is_handing_over = True
                self._hand_over()
                self._is_handing_over = False
                if self._is_moving or (self.search and self.search.must_leave(self._endpoint)):
                    self._client.disconnect()
                # Handing over may write, and find the connection broken.
                raw = self._client.socket()
                if raw is None:
                    return
                self._wait(selector, raw)
                if self._endpoint.keepalive_seconds == QUIET_KEEPALIVE_SECONDS:
                    self._adapt_keepalive()
                is_timed = self._is_answered or time.monotonic() >= answer_by
                if is_timed and self._client.loop_misc() != paho.MQTT_ERR_SUCCESS:
                    return

    def _adapt_keepalive(self) -> None:
        """Let a quiet connection give up on a silent broker as soon as any other, once an answer is
        outstanding. paho has one time for both the pause before a ping and the wait for its answer.
        """
        now, client = time.monotonic(), self._client
        if not self._unacknowledged:
            self._acknowledge_by = now + KEEPALIVE_SECONDS
        is_waiting = client._ping_t or now >= self._acknowledge_by or not self._is_ready
        client._keepalive = KEEPALIVE_SECONDS if is_waiting else self._pause_seconds

    def _wait(self, selector: selectors.BaseSelector, raw: Any) -> None:
        """Let paho read and write as soon as it can."""
        wants_write = selectors.EVENT_WRITE if self._client.want_write() else 0
        selector.register(raw, selectors.EVENT_READ | wants_write)
        pending = getattr(raw, "pending", lambda: 0)()
        timeout = 0 if pending else POLL_SECONDS_MAX
        ready = {key.fileobj: mask for key, mask in selector.select(timeout)}
        selector.unregister(raw)
        if self._wake_read in ready:
            self._drain_wake()
        mask = ready.get(raw, 0)
        if (mask & selectors.EVENT_READ) or pending:
            self._client.loop_read()
        if mask & selectors.EVENT_WRITE:
            self._client.loop_write()

    def _hand_over(self) -> None:
        """Give paho the next frames, as its window allows."""
        if self._is_ready and (self._added or self._given_up):
            with self._lock:
                added, self._added = self._added, ()
            self._subscribe(added)
        if self._is_ready and time.monotonic() >= self._retry_at:
            self._retry_refused()
        while self._may_send():
            item = self._queue.take()
            if item is None:
                return
            if not self._fits(item):
                self._on_event(Denied(item.topic, "larger than the broker's packets", item.token))
                continue
            if self._is_suspended(item.topic):
                self._discard(item)
                continue
            topic = self.dialect.to_broker(item.topic)
            info = self._client.publish(topic, item.frame, qos=1, retain=item.retain)
            self._unacknowledged[info.mid] = item
            self.bytes_up += len(item.frame) + len(item.topic) + FRAME_OVERHEAD_BYTES

    def _may_send(self) -> bool:
        """Tell whether there is a frame, and nothing in flight that it has to wait for."""
        item = self._queue.first()
        if item is None or not self._is_ready or len(self._unacknowledged) >= self._window:
            return False
        in_flight = (each.topic for each in self._unacknowledged.values())
        must_wait = self._fatal_topics.must_wait(item.topic, in_flight)
        return not must_wait or self._is_suspended(item.topic)

    def _is_suspended(self, topic: str) -> bool:
        return time.monotonic() < self._fatal_topics.suspended_until(topic)

    def _discard(self, item: Outgoing) -> None:
        reason = "discarded: the broker closes the connection for this topic"
        self._on_event(Denied(f"publish on {item.topic}", reason, item.token))

    def _retry_refused(self) -> None:
        """Ask again for refused subscriptions, except for those that are still suspended."""
        now, until = time.monotonic(), self._fatal_filters.suspended_until
        refused = [each for each in self._subscriptions if each in self._refused]
        self._retry_at = min((until(each) for each in refused if until(each) > now), default=inf)
        self._subscribe(tuple(each for each in refused if until(each) <= now))

    def _fits(self, item: Outgoing) -> bool:
        """Tell whether the broker takes the packet; a larger one would end the session, and
        be sent again after each reconnect.
        """
        size = len(item.frame) + len(item.topic.encode()) + PACKET_HEAD_BYTES
        return self.packet_bytes_max is None or size <= self.packet_bytes_max

    def _note_break(self) -> float:
        """Note that there is no connection; return when to try again, in monotonic seconds."""
        self._is_ready = False
        # Senders reset their count of deliveries on each connection.
        self._queue.put_back([replace(each, token=None) for each in self._unacknowledged.values()])
        self._unacknowledged.clear()
        now = time.monotonic()
        return now + self._backoff.broke(self.return_seconds, now - self._ready_at)

    def _back_off(self, certificate: int | None) -> None:
        """Wait before the next try, unless the ``certificate`` of the last one is replaced."""
        until = self._note_break()
        while (left := until - time.monotonic()) > 0 and certificate == self._certificate_stamp():
            if self._stopping.wait(min(left, RENEWED_POLL_SECONDS)) or self._is_moving:
                return

    def _logged(self, _client: Any, _data: Any, _level: int, text: str) -> None:
        """Until the CONNACK: TLS 1.3 refuses a certificate late, and paho only logs the alert."""
        self._is_revoked |= REVOKED in text

    def _read_alert(self, _client: Any, _data: Any, raw: Any) -> None:
        """Look for that alert where paho does not: after CONNECT could not even be written."""
        if not self._is_answered:
            try:
                _tcp(raw).recv(1)  # The socket does not block.
            except OSError as error:
                self._is_revoked |= REVOKED in str(error)

    def _connected(
        self, _client: paho.Client, _data: Any, _flags: Any, code: ReasonCode, properties: Any
    ) -> None:
        self._is_answered, self._client.on_log = True, None
        if code.is_failure:
            is_refusal = code.value in REFUSALS
            advice = CREDENTIAL_ADVICE if is_refusal else "check the broker's log"
            if code.value in MISSING_FEATURES:
                advice = f"use a broker that supports {MISSING_FEATURES[code.value]}"
            reason = f"the broker refused the connection: {code}"
            self._fail(LinkError("mqtt", reason, advice, is_refusal=is_refusal))
            return
        before, self.dialect, will = self.dialect, dialect_of(properties), self._will
        if will is not None and before.to_broker(will.topic) != self.dialect.to_broker(will.topic):
            self._respells_will = True  # It went out before the broker was known: connect again.
            self._client.disconnect()
            return
        self._backoff.accepted()
        self.packet_bytes_max = getattr(properties, "MaximumPacketSize", None)
        allowed = getattr(properties, "ServerKeepAlive", 0) or QUIET_KEEPALIVE_SECONDS
        self._pause_seconds = min(allowed, QUIET_KEEPALIVE_SECONDS)
        self.has_qos1 = getattr(properties, "MaximumQoS", 1) > 0
        self._window = min(INFLIGHT_MAX, getattr(properties, "ReceiveMaximum", INFLIGHT_MAX))
        with self._lock:
            wanted, self._added = self._subscriptions, ()
        self._asked.clear()
        self._num_unsubscribing = 0
        # What closed an earlier connection is tried later, unless there is nothing else.
        harmless = tuple(each for each in wanted if each not in self._fatal_filters) or wanted
        self._refused, self._hears_any = set(wanted) - set(harmless), False
        self._refused_delay, self._retry_at = RetryDelay(), inf
        if self._refused:  # Not before this connection has been of use, and has reset the backoff.
            self._retry_at = time.monotonic() + SETTLED_SECONDS + 1.0
        self._subscribe(harmless)
        if not wanted:
            self._become_ready()

    def _subscribe(self, wanted: tuple[str, ...]) -> None:
        with self._lock:
            self._num_unsubscribing += bool(self._given_up)
            given_up, self._given_up = sorted(self._given_up), set()
        if given_up:
            self._client.unsubscribe([self.dialect.to_broker(topic) for topic in given_up])
        if wanted:
            options = SubscribeOptions(qos=1)
            _, mid = self._client.subscribe([(self.dialect.to_broker(t), options) for t in wanted])
            if mid is not None:
                self._asked[mid] = wanted

    def _subscribed(
        self, _client: Any, _data: Any, mid: int, codes: list[ReasonCode], _properties: Any
    ) -> None:
        asked, refused = self._asked.pop(mid, ()), []
        for index, (topic, code) in enumerate(zip(asked, codes, strict=False)):
            if not code.is_failure:
                self._hears_any = True
                self._refused.discard(topic)
                self._fatal_filters.answered(topic)
                continue
            refused.append(topic)
            self._last_refused = time.monotonic(), refused
            if topic not in self._refused:
                self._refused.add(topic)
                self._on_event(Denied(topic, str(code)))
            if self.dialect.stops_at_refusal:
                self._subscribe(asked[index + 1 :])
                break
        if refused:
            self._retry_at = min(self._retry_at, time.monotonic() + self._refused_delay.failed())
        if self._is_ready or self._asked or self._client.socket() is None:
            return
        if refused and not self._hears_any:
            reason = "the broker refused all subscriptions"
            self._fail(LinkError("acl", reason, RIGHTS_ADVICE, is_refusal=True))
            self._client.disconnect()
            return
        self._become_ready()

    def _unsubscribed(self, *_: object) -> None:
        self._num_unsubscribing -= 1

    def _become_ready(self) -> None:
        self._is_ready = True
        self._ready_at = time.monotonic()
        self._backoff.stands()
        if self.search is not None:
            self.search.connected(self._endpoint)
        self._on_event(Connected(self.packet_bytes_max))

    def _disconnected(
        self, _client: Any, _data: Any, _flags: Any, code: ReasonCode, _properties: Any
    ) -> None:
        self._is_taken_over = code.value == SESSION_TAKEN_OVER
        reason = str(code)
        if self._is_taken_over:
            reason += f": another process connects as {self._endpoint.client_id}; end one of them"
        if self._stopping.is_set() or self._respells_will:
            return
        if self._is_revoked:
            self._fail(revoked())
            return
        error = None if self._is_answered else unanswered(self._endpoint)
        if error is None and code.value not in BLAMELESS and (error := self._blame(reason)):
            reason = error.reason
        self._on_event(Disconnected(reason, self._is_taken_over, error))

    def _blame(self, code: str) -> LinkError | None:
        """Note what the connection was used for when it ended; return the cause if one shows."""
        now, (refused_at, refused) = time.monotonic(), self._last_refused
        self._last_refused = -inf, []
        if now < refused_at + CLOSING_SECONDS:
            self._fatal_filters.refused(refused, now)
            if all(each in self._fatal_filters for each in self._subscriptions):
                self._backoff.refused()
            return closed_at("subscribe to", refused, code)
        in_flight = {each.topic for each in self._unacknowledged.values()}
        repeated = [topic for topic in in_flight if topic in self._fatal_topics]
        self._fatal_topics.closed(in_flight, now)
        for mid, item in list(self._unacknowledged.items()):
            if self._is_suspended(item.topic):
                self._discard(self._unacknowledged.pop(mid))
        return closed_at("publish on", repeated, code) if repeated else None

    def _received(self, _client: Any, _data: Any, message: paho.MQTTMessage) -> None:
        self.bytes_down += len(message.payload) + len(message.topic) + FRAME_OVERHEAD_BYTES
        topic = self.dialect.from_broker(message.topic)
        self._on_event(Received(topic, bytes(message.payload), message.retain))

    def _published(
        self, _client: Any, _data: Any, mid: int, code: ReasonCode, _properties: Any
    ) -> None:
        sent = self._unacknowledged.pop(mid, None)
        if sent is None:
            return
        self._fatal_topics.answered(sent.topic)
        if code.is_failure:
            is_fault = code.value in BROKER_FAULTS
            self._on_event(Denied(f"publish on {sent.topic}", str(code), sent.token, is_fault))
        elif sent.token is not None:
            self._on_event(Delivered(sent.token))

    def _wake(self) -> None:
        try:
            self._wake_write.send(b"\0")
        except OSError:
            return  # Full: the thread is awake anyway. Closed: it has ended.

    def _drain_wake(self) -> None:
        try:
            while self._wake_read.recv(4096):
                continue
        except BlockingIOError:
            return


def _tcp(raw: Any) -> socket.socket:
    """Return the socket under paho's, which wraps it for WebSocket."""
    inner: socket.socket = getattr(raw, "_socket", raw)
    return inner
