"""Which servers a client accepts as the API.

The fleet CA also certifies brokers, which may share the API's host. Their certificates have common
names of their own, so a client refuses them in the handshake, before it sends a request. The API
needs no particular name: proxies, operators' own certificates and stored ones have other names.
"""

import ssl
from typing import Any

from hetertrain_core.transport.endpoint import client_context

BROKER_NAME, SHARD_NAME = "Heter-Train broker", "Heter-Train cell"
"""The common names of brokers' certificates."""


def api_context(authority_pem: str | None) -> ssl.SSLContext:
    """Return a TLS context that trusts this CA, or else the system's, but never a broker."""
    context = client_context(ca_pem=authority_pem)
    context.sslsocket_class, context.sslobject_class = _ApiSocket, _ApiTunnel
    return context


class _ApiSocket(ssl.SSLSocket):
    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        _refuse_broker(self.getpeercert())


class _ApiTunnel(ssl.SSLObject):
    """A connection inside the TLS of an HTTPS proxy."""

    def do_handshake(self) -> None:
        super().do_handshake()
        _refuse_broker(self.getpeercert())


def _refuse_broker(certificate: dict[str, Any] | None) -> None:
    subject = dict(pair for part in (certificate or {}).get("subject", ()) for pair in part)
    if subject.get("commonName") in (BROKER_NAME, SHARD_NAME):
        raise ssl.SSLCertVerificationError(
            ssl.SSL_ERROR_SSL,
            "the server has a broker's certificate, so it is not the API: check the URL's port, "
            "and the certificate of any proxy in front of the API",
        )
