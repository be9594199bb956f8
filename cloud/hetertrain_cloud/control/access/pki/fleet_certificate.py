"""Serves the API's current certificate, and the fleet CA's beside an operator's own.

Nodes, cells and brokers trust only the fleet CA. With a public CA's certificate alone, none of them
could enrol or renew. So each of the API's hosts that it does not name keeps the fleet CA's.
"""

import ipaddress
import ssl
from collections.abc import Iterable
from pathlib import Path

from cryptography import x509

from hetertrain_cloud.control.access.pki.authority import normal_hosts
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.identity.security import read_certificate


def serve(context: ssl.SSLContext, main: Path, fleet: Path, hosts: Iterable[str]) -> None:
    """Let the API's ``context`` present these certificates, whose keys lie beside them.

    A client that asks for one of the ``hosts`` that ``main`` does not name gets ``fleet``. A client
    that connects to an IP address names no host; it gets ``fleet`` if such an address is among
    those hosts, other than loopback. All others get ``main``.

    Raises:
        CredentialError: a certificate or its key cannot be loaded. The earlier ones stay in use.
    """
    usual, other = _load(main), _load(fleet)
    named, asked = _names(read_certificate(main)), set[str]()
    for host in normal_hosts(hosts) - named:
        try:
            if not ipaddress.ip_address(host).is_loopback:
                asked.add("")
        except ValueError:
            if f"*.{host.partition('.')[2]}" not in named:
                asked.add(host)

    def choose(connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: object) -> None:
        connection.context = other if (name or "").lower() in asked else usual

    # OpenSSL does not lock a context, so loading into this one could free what the server reads.
    context.sni_callback = choose


def _load(certificate: Path) -> ssl.SSLContext:
    context, key = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), certificate.with_suffix(".key")
    try:
        context.load_cert_chain(certificate, key)
    except OSError as error:
        raise CredentialError(f"cannot serve {certificate} with {key}: {error}") from error
    return context


def _names(certificate: x509.Certificate) -> set[str]:
    """Return the hosts that clients accept a certificate for."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        common = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        return {str(each.value).lower() for each in common}
    return {str(each.value).lower() for each in names}
