"""A broker's address, our credential there, and the certificates that we trust."""

import ssl
from dataclasses import dataclass, field
from pathlib import Path

KEEPALIVE_SECONDS = 29
QUIET_KEEPALIVE_SECONDS = 121
"""With this value, a broker notices a dead link within about three minutes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Endpoint:
    """Where the broker is, and our credential."""

    host: str
    port: int
    client_id: str
    username: str | None = None
    password: str | None = None
    ca_file: str | None = None
    """PEM file of the CA; set: TLS."""
    ca_pem: str | None = field(default=None, repr=False)
    """The certificates of the broker's own CA, which are trusted besides ``ca_file``."""
    certificate_file: str | None = None
    key_file: str | None = None
    websocket_path: str | None = None
    """Set: MQTT over WebSocket at this path, for networks that pass nothing but HTTPS."""
    checks_host: bool = True
    """False: any certificate of the CA will do, as for a broker that we run on this machine."""
    is_prompt: bool = False
    """A whole job waits for this connection: try often while the broker is away."""
    is_local: bool = False
    """The broker is inside the vehicle, so no proxy is tried."""
    is_quiet: bool = False
    """The connection idles for months, and its pings would be most of its traffic."""

    @property
    def keepalive_seconds(self) -> int:
        """How long the connection may be silent. Web proxies often close one after a minute."""
        if self.is_quiet and self.websocket_path is None:
            return QUIET_KEEPALIVE_SECONDS
        return KEEPALIVE_SECONDS


def tls_context(endpoint: Endpoint) -> ssl.SSLContext | None:
    """Return what a connection trusts and shows; None: it is without TLS.

    Raises:
        OSError: a file cannot be read, or is not what it should be.
    """
    ca, certificate, key = endpoint.ca_file, endpoint.certificate_file, endpoint.key_file
    if ca and certificate and key and is_in_tpm(key):
        from hetertrain_core.transport.tpm.tls import TpmContext

        relayed = TpmContext.of(ca, certificate, key, endpoint.ca_pem)
        relayed.check_hostname = endpoint.checks_host
        return relayed
    context = trust_of(endpoint)
    if context is not None and certificate is not None:
        context.load_cert_chain(certificate, key)
    return context


def is_in_tpm(key_file: str | Path | None) -> bool:
    """Tell whether a file holds a key that a TPM has wrapped; False if it cannot be read."""
    try:
        return key_file is not None and b"BEGIN TSS2 PRIVATE KEY" in Path(key_file).read_bytes()
    except OSError:
        return False


def trust_of(endpoint: Endpoint) -> ssl.SSLContext | None:
    """Return whom a connection trusts, and no certificate of ours; None: it is without TLS."""
    if endpoint.ca_file is None:
        return None
    context = client_context(endpoint.ca_file, endpoint.ca_pem)
    context.check_hostname = endpoint.checks_host
    return context


def client_context(ca_file: str | Path | None = None, ca_pem: str | None = None) -> ssl.SSLContext:
    """Return a TLS context that trusts the CAs in a file and in a PEM text, or else the system's.

    It checks chain, dates and host name. Unlike Python's default, it accepts certificates that lack
    an extension such as ``keyUsage``, as those of ``openssl req -x509`` do.

    Raises:
        OSError: the file cannot be read, or has no certificate.
    """
    context = ssl.create_default_context(cafile=ca_file, cadata=ca_pem)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
