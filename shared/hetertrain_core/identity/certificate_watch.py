"""Watches the certificate that a broker really presents: its file may be newer, or elsewhere."""

import ssl
import threading
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from hetertrain_core.base.errors import LinkError
from hetertrain_core.transport.dialer import Dialer, Open
from hetertrain_core.transport.endpoint import Endpoint

CALM_SECONDS, URGENT_SECONDS = 600.0, 15.0
CLOSE_SECONDS = 1.0
URGENT = timedelta(days=14)
"""With less left there is an alert, which is to end soon after its cause."""


@dataclass(frozen=True, slots=True)
class Presented:
    """What is known of a server's certificate."""

    expires_at: datetime | None = None
    """Of the one seen last; None: none was seen."""
    error: str = ""
    """Why the last look failed; empty: it did not."""


class CertificateWatch(threading.Thread):
    """Shakes hands with one broker now and then; any thread may read ``presented``."""

    def __init__(self, endpoint: Endpoint) -> None:
        super().__init__(name="certificate-watch", daemon=True)
        self.presented = Presented()
        self._endpoint = endpoint
        self._stopping = threading.Event()

    def stop(self) -> None:
        """End; a handshake that is under way is not waited for."""
        self._stopping.set()

    def run(self) -> None:
        """Look until stopped."""
        while not self._stopping.is_set():
            try:
                expires_at = presented_expiry(self._endpoint)
                self.presented = Presented(expires_at)
                is_calm = expires_at > datetime.now(UTC) + URGENT
            except (LinkError, OSError, ValueError) as error:
                where = f"{self._endpoint.host}:{self._endpoint.port}"
                text = str(error) if where in str(error) else f"{where}: {error}"
                self.presented = Presented(self.presented.expires_at, text)
                is_calm = False
            self._stopping.wait(CALM_SECONDS if is_calm else URGENT_SECONDS)


def presented_expiry(endpoint: Endpoint) -> datetime:
    """Return when the certificate that a broker presents expires.

    Raises:
        LinkError: there was no handshake.
        OSError: our own certificate cannot be read.
        ValueError: the certificate is malformed.
    """
    from cryptography import x509  # A gateway without TLS never loads it.

    # Unverified, or an expired one could not be read. No data is sent, and only the date is used.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if endpoint.certificate_file is not None:
        context.load_cert_chain(endpoint.certificate_file, endpoint.key_file)

    def read(open_socket: Open) -> bytes:
        with open_socket() as raw, context.wrap_socket(raw, server_hostname=endpoint.host) as tls:
            certificate = tls.getpeercert(binary_form=True) or b""
            with suppress(OSError):  # A broker logs an OpenSSL error if we leave without a word.
                tls.settimeout(CLOSE_SECONDS)
                tls.unwrap()
            return certificate

    der = Dialer().connect(endpoint, read)
    return x509.load_der_x509_certificate(der).not_valid_after_utc
