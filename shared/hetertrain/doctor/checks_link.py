"""What a doctor looks at between a node and its broker. It makes one connection, as the part does,
whose error tells the layer that failed.

It has the node's real credential, but a client id of its own that no other process has, no will and
no session: a running agent of the node is not disturbed. What is published to try a right is an
empty message, which every receiver of this protocol drops and counts.
"""

from __future__ import annotations

import queue
import secrets
import socket
import time
from collections.abc import Callable
from dataclasses import replace

import httpx2

from hetertrain.doctor.run import BUSY, SECONDS_MAX, Check, Finding, failed, ok, skipped
from hetertrain.errors import LinkError, SettingsError
from hetertrain.text import first_of
from hetertrain.transport import mqtt
from hetertrain.transport.endpoint import Endpoint, tls_context
from hetertrain.transport.link_error import RIGHTS_ADVICE, link_error
from hetertrain.wire.events import Outgoing

LAYERS = ("dns", "tcp", "tls", "websocket", "mqtt", "acl")
LINK_SECONDS = SECONDS_MAX - 2
"""For all layers together, so that a slow one can use what the others leave."""
STOP_SECONDS = 0.5
SILENCES = ("timed out", "does not answer", "ACK came")
"""Parts of the reasons that say only that an answer did not come in time."""


def link_check(
    endpoint: Callable[[], Endpoint],
    hears: tuple[str, ...],
    says: tuple[str, ...],
    prefix: str = "",
) -> Check:
    """Return the check of a link from its name to its rights: the part subscribes to the topics
    that it ``hears``, and publishes on those where it ``says`` something. ``prefix`` tells the link
    from others.
    """

    def run() -> list[Finding]:
        try:
            return check_link(endpoint(), hears, says)
        except SettingsError:
            return []  # The key cannot be read: the certificate's check says so.

    return Check(
        tuple(prefix + layer for layer in LAYERS),
        run,
        SECONDS_MAX,
        f"check the network, its name server and /etc/resolv.conf; {BUSY}",
    )


def check_link(endpoint: Endpoint, hears: tuple[str, ...], says: tuple[str, ...]) -> list[Finding]:
    """Return what was found in each layer, up to the first that failed."""
    host, path, addresses, fault = endpoint.host, endpoint.websocket_path, "", None
    ends_at = time.monotonic() + LINK_SECONDS
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        addresses = first_of(sorted({str(item[4][0]) for item in found}), 4)
        _try(endpoint, hears, says, ends_at)
    except (LinkError, OSError, ValueError) as error:
        fault = link_error(error, endpoint)
    findings = [
        ok(f"{host} is {addresses}"),
        ok(f"{host}:{endpoint.port} accepts connections"),
        ok(f"the certificate is of {host}")
        if endpoint.ca_file
        else skipped("not used: tls_ca_file is not set"),
        ok(f"{path} is MQTT over WebSocket")
        if path
        else skipped("not used: broker_websocket_path is not set"),
        ok("the broker accepts our credential"),
        ok(f"we may subscribe to {len(hears)} topics and publish on {len(says)}"),
    ]
    if fault is None:
        return findings
    reason, advice = fault.reason, fault.advice
    if any(words in reason for words in SILENCES):
        advice += f"; {BUSY}"
    if fault.layer == "websocket":
        reason += f"; the server answers {_web_status(endpoint, ends_at)}"
    return [*findings[: LAYERS.index(fault.layer)], failed(reason, advice)]


def _try(endpoint: Endpoint, hears: tuple[str, ...], says: tuple[str, ...], ends_at: float) -> None:
    """Connect, subscribe to each topic, and publish nothing on each, by monotonic ``ends_at``.

    Raises:
        LinkError: that failed.
    """
    events: queue.SimpleQueue[mqtt.Event] = queue.SimpleQueue()
    client_id = f"{endpoint.client_id}-doctor-{secrets.token_hex(4)}"
    endpoint = replace(endpoint, client_id=client_id)
    connection = mqtt.Connection(endpoint, hears, events.put)
    tries = tuple(Outgoing(topic, b"", token=i) for i, topic in enumerate(says))
    waiting: set[int | None] = set(range(len(says)))
    denied: list[str] = []
    late = LinkError(
        "mqtt", "no CONNACK came", f"is {endpoint.host}:{endpoint.port} a broker of MQTT 5?"
    )
    connection.start()
    try:
        while waiting:
            match events.get(timeout=max(0.0, ends_at - time.monotonic())):
                case mqtt.Connected():
                    late = LinkError("acl", "no PUBACK came", "check the broker's log")
                    connection.publish(tries)
                case mqtt.Delivered(token) | mqtt.Denied(token=token, is_fault=True):
                    waiting.discard(token)
                case mqtt.Denied(what, reason, token):
                    verb = f"hear {what}" if token is None else f"publish on {says[token]}"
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
        raise LinkError("acl", "we may not " + "; ".join(denied), RIGHTS_ADVICE)


def _web_status(endpoint: Endpoint, ends_at: float) -> str:
    """Return what a web server says at the path where MQTT was expected."""
    context = tls_context(endpoint)
    scheme = "http" if context is None else "https"
    url = f"{scheme}://{endpoint.host}:{endpoint.port}{endpoint.websocket_path}"
    try:
        response = httpx2.get(
            url, verify=context or True, timeout=max(STOP_SECONDS, ends_at - time.monotonic())
        )
    except httpx2.HTTPError as error:
        return str(error) or type(error).__name__
    return f"{response.status_code} {response.reason_phrase}"
