"""What a doctor looks at between a node and its broker. It makes one connection, as the part does,
whose error tells the layer that failed.

It has the node's real credential, but a client id of its own that no other process has, no will and
no session: a running agent of the node is not disturbed. What is published to try a right is an
empty message, which every receiver of this protocol drops and counts.
"""

import queue
import secrets
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import httpx2

from hetertrain._cli.doctor.run import (
    BUSY,
    SECONDS_MAX,
    DoctorCheck,
    DoctorFinding,
    failed,
    ok,
    skipped,
    warning,
)
from hetertrain_core.base.errors import HetertrainError, LinkError, SettingsError
from hetertrain_core.base.text import first_of
from hetertrain_core.identity.broker_search import fetch_address
from hetertrain_core.identity.control import http_client
from hetertrain_core.identity.known_brokers import BrokerAddress
from hetertrain_core.link.service import BrokerSettings
from hetertrain_core.protocol.link_events import Outgoing
from hetertrain_core.transport import mqtt
from hetertrain_core.transport.dialer import Dialer
from hetertrain_core.transport.endpoint import Endpoint, tls_context
from hetertrain_core.transport.http.http_proxy import proxy_for
from hetertrain_core.transport.link_error import RIGHTS_ADVICE, link_error

LAYERS = ("dns", "tcp", "tls", "websocket", "mqtt", "acl")
LINK_SECONDS = SECONDS_MAX - 2
"""For MQTT's answers after the handshakes, unless those have shown that the link is slow."""
NETWORK_SECONDS_MAX = 150.0
"""For a whole check over a slow link. Each of its steps has a shorter deadline."""
STOP_SECONDS = 0.5
SILENCES = ("timed out", "does not answer", "ACK came")
"""Parts of the reasons that say only that an answer did not come in time."""


def link_check(
    endpoint: Callable[[], Endpoint],
    hears: tuple[str, ...],
    says: tuple[str, ...],
    prefix: str = "",
) -> DoctorCheck:
    """Return the check of a link from its name to its rights: the part subscribes to the topics
    that it ``hears``, and publishes on those where it ``says`` something. ``prefix`` tells the link
    from others.
    """

    def run() -> list[DoctorFinding]:
        try:
            return check_link(endpoint(), hears, says)
        except SettingsError as error:
            if "broker_ca_file" not in str(error):
                return []  # The key cannot be read: the certificate's check says so.
            return [*[skipped("requires tls")] * 2, failed(str(error), "check broker_ca_file")]

    return DoctorCheck(
        tuple(prefix + layer for layer in LAYERS),
        run,
        NETWORK_SECONDS_MAX,
        f"check the network, its name server and /etc/resolv.conf; {BUSY}",
    )


def check_link(
    endpoint: Endpoint, hears: tuple[str, ...], says: tuple[str, ...]
) -> list[DoctorFinding]:
    """Return what was found in each layer, up to the first that failed."""
    host, path, fault, dialer = endpoint.host, endpoint.websocket_path, None, Dialer()
    named = skipped("not needed: the proxy resolves the name")
    try:
        named = _resolve(endpoint) or named
        _try(endpoint, hears, says, dialer)
    except (LinkError, OSError, ValueError) as error:
        fault = link_error(error, endpoint)
    findings = [
        named,
        ok(
            f"{host}:{endpoint.port} accepts connections" + " through the proxy" * dialer.uses_proxy
        ),
        ok(f"the certificate is valid for {host}")
        if endpoint.ca_file
        else skipped("not used: tls_ca_file is not set"),
        ok(f"{path} is MQTT over WebSocket")
        if path
        else skipped("not used: broker_websocket_path is not set"),
        ok("the broker accepts this node's credential"),
        ok(f"this node may subscribe to {len(hears)} topics and publish on {len(says)}"),
    ]
    if fault is None:
        return findings
    reason, advice = fault.reason, fault.advice
    if any(words in reason for words in SILENCES):
        advice += f"; {BUSY}"
    if fault.layer == "websocket":
        reason += f"; the server answers {_web_status(endpoint)}"
    return [*findings[: LAYERS.index(fault.layer)], failed(reason, advice)]


def check_advertised(settings: BrokerSettings) -> DoctorFinding:
    """Say that the API answers, and which broker it advertises if the settings name another."""
    url, found = settings.control_url, f"{settings.control_url} answers"
    if url is None or settings.tls_ca_file is None:
        return ok(found)
    known = settings.known_brokers()
    try:
        told, used = fetch_address(url, Path(settings.tls_ca_file)), settings.endpoint("doctor")
    except (HetertrainError, OSError, ValueError) as error:
        return ok(f"{found}; its broker's address was not compared: {error}")
    own, learns = BrokerAddress.of(used), "the running node fetches it once it loses its broker"
    if told.place != own.place:
        found += f", and advertises the broker {told}, but this node uses {own}"
        if settings.follows_broker(known):
            return warning(found, f"{learns}; if it is wrong, check the cloud's advertised_host")
        if told.retires(own.host):
            advice = "its key may be stolen: change broker_host, which this node's settings fix"
            return warning(f"{found}, which the cloud has retired", advice)
        return ok(f"{found}, which its settings fix")
    if told.ca not in (None, own.ca) and settings.broker_ca_file is None:
        return warning(f"{found}, and advertises a new CA for the broker {told}", learns)
    has_moved = (told.host, told.port) != (settings.broker_host, settings.broker_port)
    return ok(found + f", and advertises the broker {told}, which this node follows" * has_moved)


def _resolve(endpoint: Endpoint) -> DoctorFinding | None:
    """Name a host's addresses; None: this machine knows none, but has a proxy."""
    try:
        found = socket.getaddrinfo(endpoint.host, None, type=socket.SOCK_STREAM)
    except socket.gaierror:
        if proxy_for(endpoint.host, endpoint.port) is None:
            raise
        return None
    return ok(f"{endpoint.host} is {first_of(sorted({str(item[4][0]) for item in found}), 4)}")


def _next_event(events: queue.SimpleQueue[mqtt.Event], dialer: Dialer) -> mqtt.Event:
    """Wait for an event, or raise ``queue.Empty``. A handshake fails by its own deadline."""
    while True:
        try:
            return events.get(timeout=STOP_SECONDS)
        except queue.Empty:
            now = time.monotonic()
            if now >= dialer.connected_at + LINK_SECONDS and not dialer.is_under_way(now):
                raise


def _try(endpoint: Endpoint, hears: tuple[str, ...], says: tuple[str, ...], dialer: Dialer) -> None:
    """Connect, subscribe to each topic, and publish nothing on each.

    Raises:
        LinkError: that failed.
    """
    events: queue.SimpleQueue[mqtt.Event] = queue.SimpleQueue()
    client_id = f"{endpoint.client_id}-doctor-{secrets.token_hex(4)}"
    endpoint = replace(endpoint, client_id=client_id)
    connection = mqtt.Connection(endpoint, hears, events.put)
    connection.dialer = dialer
    tries = tuple(Outgoing(topic, b"", token=i) for i, topic in enumerate(says))
    waiting: set[int | None] = set(range(len(says)))
    denied: list[str] = []
    late = LinkError(
        "mqtt", "no CONNACK came", f"is {endpoint.host}:{endpoint.port} a broker of MQTT 5?"
    )
    connection.start()
    try:
        while waiting:
            match _next_event(events, dialer):
                case mqtt.Connected():
                    late = LinkError("acl", "no PUBACK came", "check the broker's log")
                    connection.publish(tries)
                case mqtt.Delivered(token) | mqtt.Denied(token=token, is_fault=True):
                    waiting.discard(token)
                case mqtt.Denied(what, reason, token):
                    verb = f"subscribe to {what}" if token is None else f"publish on {says[token]}"
                    denied.append(f"{verb}: {reason}")
                    waiting.discard(token)
                case mqtt.Disconnected() if denied:
                    break
                case mqtt.Disconnected(reason, error=error):
                    raise error or LinkError("acl", reason, RIGHTS_ADVICE)
    except queue.Empty:
        raise late from None
    finally:
        connection.stop(STOP_SECONDS)
    if denied:
        raise LinkError("acl", "this node may not " + "; ".join(denied), RIGHTS_ADVICE)


def _web_status(endpoint: Endpoint) -> str:
    """Return what a web server says at the path where MQTT was expected."""
    context = tls_context(endpoint)
    scheme = "http" if context is None else "https"
    url = f"{scheme}://{endpoint.host}:{endpoint.port}{endpoint.websocket_path}"
    try:
        with http_client(url, context or ssl.create_default_context(), LINK_SECONDS) as http:
            response = http.get(url)
    except httpx2.InvalidURL, SettingsError, ValueError:
        return "nothing, because its URL or the proxy's is malformed"
    except httpx2.HTTPError as error:
        return str(error) or type(error).__name__
    return f"{response.status_code} {response.reason_phrase}"
