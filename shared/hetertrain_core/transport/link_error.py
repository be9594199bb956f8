"""Tells from an exception which layer of a link failed, and what to do."""

import errno
import socket
import ssl
import time
from collections.abc import Collection

from hetertrain_core.base.errors import LinkError
from hetertrain_core.transport.endpoint import Endpoint

CREDENTIAL_ADVICE = (
    "is the node revoked, or not enrolled there? Check broker_username and broker_password, or "
    "enroll again"
)
RIGHTS_ADVICE = (
    "check that the node's job exists and accepts its labels, and that the node is not revoked"
)
REVOKED = "ALERT_CERTIFICATE_REVOKED"
"""OpenSSL's name for the alert of a broker that has our certificate on its revocation list."""
TIMED_OUT = "timed out"
"""What an attempt to connect says; TLS and WebSocket say what they waited for."""
_NO_FILE, _BAD_FILE = (errno.ENOENT, errno.EACCES), ("PEM", "X509")
"""Numbers of the system's errors, and parts of OpenSSL that complain."""
_NOT_YET_VALID, _EXPIRED, _UNKNOWN, _OTHER_NAME = 9, 10, (18, 19, 20, 21), (62, 64)
"""Reasons for which OpenSSL refuses a certificate (X509_V_ERR_…)."""


def link_error(error: Exception, endpoint: Endpoint) -> LinkError:
    """Return what it means that a connection to ``endpoint`` could not be made."""
    where, text = f"{endpoint.host}:{endpoint.port}", str(error)
    match error:
        case LinkError():
            return error
        case socket.gaierror():
            advice = "check broker_host, the network and its name server"
            return LinkError("dns", f"{endpoint.host}: {text}", advice)
        case OSError() if error.errno in _NO_FILE or getattr(error, "library", "") in _BAD_FILE:
            advice = "check tls_ca_file, tls_certificate_file and tls_key_file"
            return LinkError("tls", f"a file for TLS: {text}", advice)
        case ssl.SSLCertVerificationError():
            reason = f"the broker's certificate: {error.verify_message}"
            return LinkError("tls", reason, _verify_advice(error.verify_code, endpoint))
        case ssl.SSLError() if REVOKED in text:
            return revoked()
        case ssl.SSLError():
            return LinkError("tls", error.reason or text, f"is {where} the broker's TLS port?")
        case ConnectionError() | TimeoutError() if "WebSocket" in text or "read" in text:
            advice = (
                "check broker_websocket_path, and what the proxy in front of the broker forwards"
            )
            return LinkError("websocket", f"{endpoint.websocket_path}: {text}", advice)
        case ConnectionResetError() | TimeoutError() if endpoint.ca_file and text != TIMED_OUT:
            return LinkError("tls", text, f"is {where} the broker's TLS port?")
        case TimeoutError():
            advice = (
                "is the broker's machine up? Look for a firewall; MQTT can pass one through "
                "HTTPS_PROXY, or on port 443 (docs/how-to/network.md)"
            )
            return LinkError("tcp", f"{where} does not answer", advice)
    return LinkError("tcp", f"{where}: {text}", "check broker_port, and that the broker runs")


def revoked() -> LinkError:
    """Return what it means that the broker has our certificate on its revocation list."""
    reason = "the broker reports that this node's certificate is revoked"
    return LinkError(
        "tls", reason, "enroll again, with a new enrolment token for this node", is_refusal=True
    )


def unanswered(endpoint: Endpoint) -> LinkError:
    """Return what it means that the broker ended a connection before it answered."""
    reason = "the broker closed the connection before it answered"
    if endpoint.certificate_file is not None:
        # With TLS 1.3 a server refuses our certificate after the handshake.
        advice = "does the broker trust the CA of this node's certificate? Check its log"
        return LinkError("tls", reason, advice)
    needs_tls = "" if endpoint.ca_file else "; does it require TLS (tls_ca_file)?"
    return LinkError("mqtt", reason, f"check the broker's log{needs_tls}")


def closed_at(verb: str, topics: Collection[str], code: str) -> LinkError:
    """Return what it means that the broker ends connections when we ``verb`` these topics."""
    first, *others = sorted(topics)
    where = f"{first} or {len(others)} other topics" if others else first
    reason = f"the broker closed the connection ({code}) on an attempt to {verb} {where}"
    advice = "some brokers do so where a right is missing: check the broker's log and rights"
    return LinkError("acl", reason, advice)


def _verify_advice(code: int, endpoint: Endpoint) -> str:
    if code == _NOT_YET_VALID:
        return f"set this machine's clock, which shows {time.strftime('%Y-%m-%d %H:%M %Z')}"
    if code == _EXPIRED:
        return "renew the broker's certificate, or check this machine's clock"
    if code in _OTHER_NAME:
        return f"the broker's certificate is not for {endpoint.host}: check broker_host"
    if code in _UNKNOWN:
        return (
            f"{endpoint.ca_file} is not the broker's CA: check tls_ca_file, or the "
            "cloud's broker_ca_file if the broker has its own CA"
        )
    return "check tls_ca_file, and whether this is the right broker"
