"""The certificate authority of a fleet: ECDSA over P-256, its key in an encrypted file.

It signs what the control plane decides and decides nothing itself. A fleet that already has an
authority puts that one's self-signed certificate and its key in place of ours. (An intermediate
would need its whole chain at every broker and node.)

The cloud's own parts have certificates of it, too: the API, the broker, and the control plane and
aggregators, which log in at the broker with theirs.
"""

import ipaddress
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from hetertrain_cloud.control.db.problems import time_text
from hetertrain_core.base.errors import CredentialError, SettingsError
from hetertrain_core.identity.api_trust import BROKER_NAME, SHARD_NAME
from hetertrain_core.identity.issued import AUTHORITY_NAME
from hetertrain_core.identity.security import is_issued_by, load_or_make_key, rewrite, write_private
from hetertrain_core.identity.signing import CLOUD_SIGNER, CONTROL_SIGNER
from hetertrain_core.storage.files import reserved_temporary, write_whole

KEY_FILE = "authority.key"
CERTIFICATE_FILE = "authority.crt"
PASSPHRASE_FILE = "authority.passphrase"  # noqa: S105  # a name
OWN_DAYS = 3650
CLOCK_SKEW = timedelta(minutes=10)
"""A clock that is further off than this is wrong."""
BACKDATING = timedelta(days=14)
"""A certificate is valid from this long before its issue, because a depot's broker judges it by the
depot's clock. A clock that is as much ahead does no harm either, because of the early renewals."""
REVOCATION_DAYS = 32
"""An expired list locks everybody out, so it outlasts the nodes' certificates in an outage."""
CELL_UNIT = "cell"
"""The organizational unit of the broker of a data centre's cell."""
OWN_LIFETIME, OWN_RENEWAL = timedelta(days=90), timedelta(days=30)
"""How long the cloud's own certificates are valid, and what is left of it when they are renewed."""


@dataclass(frozen=True, slots=True)
class Issued:
    """A certificate that was just signed."""

    pem: str
    serial: str
    expires_at: datetime


class Authority:
    """Signs certificates with the key in a directory; made where there is none."""

    def __init__(self, directory: Path, now: datetime, passphrase_file: Path | None = None) -> None:
        """Load the authority, or make it.

        Raises:
            CredentialError: key, certificate and passphrase do not belong together, or the
                certificate forbids signing others.
            StoreError: a file cannot be read or written.
        """
        file = passphrase_file or directory / PASSPHRASE_FILE
        if passphrase_file is None and not file.exists():
            write_private(file, secrets.token_urlsafe(32).encode())
        passphrase = file.read_bytes().strip()
        self._key = load_or_make_key(directory / KEY_FILE, passphrase)
        path = self._path = directory / CERTIFICATE_FILE
        if not path.exists():
            write_private(path, _self_signed(self._key, now))
            path.chmod(0o644)
        self.pem = path.read_text(encoding="ascii")
        try:
            self._certificate = x509.load_pem_x509_certificate(self.pem.encode())
        except ValueError as error:
            raise CredentialError(f"{path} is not a certificate: {error}") from error
        if self._certificate.public_key() != self._key.public_key():
            raise CredentialError(f"{path} is not the certificate of {KEY_FILE} beside it")
        constraints = _extension(self._certificate, x509.BasicConstraints)
        usage = _extension(self._certificate, x509.KeyUsage)
        if (constraints and not constraints.ca) or (usage and not usage.key_cert_sign):
            raise CredentialError(
                f"{path} may not sign certificates: it needs CA:TRUE and keyCertSign"
            )

    def extend(self, now: datetime) -> None:
        """Sign our own certificate again, for ``OWN_DAYS`` and with all usual extensions. Name and
        key stay, so all that we issue is good under both; the old one is kept beside it.

        Raises:
            CredentialError: another authority has issued it.
            StoreError: it cannot be written.
        """
        if not self.has_issued(self._certificate):
            raise CredentialError(f"{self._path} is not self-signed: ask its issuer for a new one")
        pem = _self_signed(self._key, now, self._certificate)
        kept = self._path.with_name(f"authority-{self.fingerprint()[:16]}.crt")
        write_whole(kept, (self.pem.encode(),), reserved_temporary(kept), like=self._path.stat())
        rewrite(self._path, pem.decode())
        self.pem, self._certificate = pem.decode(), x509.load_pem_x509_certificate(pem)

    def has_issued(self, certificate: x509.Certificate) -> bool:
        """Tell whether a certificate is ours, whatever its dates."""
        return is_issued_by(certificate, self._certificate)

    def is_current_list(self, pem: bytes, now: datetime) -> bool:
        """Tell whether a revocation list is ours, and has not expired."""
        try:
            found = x509.load_pem_x509_crl(pem)
        except ValueError:
            return False
        is_valid = found.next_update_utc is not None and now < found.next_update_utc
        return is_valid and found.is_signature_valid(self._key.public_key())

    def is_due(self, certificate: x509.Certificate, now: datetime) -> bool:
        """Tell whether a server or a part of the cloud is better off with a new certificate."""
        ends = certificate.not_valid_after_utc
        return (
            not self.has_issued(certificate)
            or _extension(certificate, x509.AuthorityKeyIdentifier) != self._identifier
            or now < certificate.not_valid_before_utc  # Our clock was ahead.
            or (ends - now < OWN_RENEWAL and ends < self.expires_at)
        )

    @property
    def _identifier(self) -> x509.AuthorityKeyIdentifier:
        # Clients find the issuer by the identifier that it gave itself (RFC 5280, 4.2.1.2).
        own = _extension(self._certificate, x509.SubjectKeyIdentifier)
        own = own or x509.SubjectKeyIdentifier.from_public_key(self._key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)

    @property
    def name(self) -> x509.Name:
        """Who signs."""
        return self._certificate.subject

    @property
    def begins_at(self) -> datetime:
        """From when our certificate is valid."""
        return self._certificate.not_valid_before_utc

    @property
    def expires_at(self) -> datetime:
        """Until when our certificate is valid."""
        return self._certificate.not_valid_after_utc

    def fingerprint(self) -> str:
        """Return the SHA-256 of our certificate, in hexadecimal."""
        return self._certificate.fingerprint(hashes.SHA256()).hex()

    def derive_key(self, purpose: str) -> bytes:
        """Return a 32-byte secret key for one purpose. It reveals nothing about the CA's key."""
        scalar = self._key.private_numbers().private_value
        material = scalar.to_bytes((self._key.key_size + 7) // 8)
        return HKDF(hashes.SHA256(), 32, None, f"hetertrain {purpose}".encode()).derive(material)

    def issue_node(
        self,
        node: str,
        role: str | None,
        key: ec.EllipticCurvePublicKey,
        now: datetime,
        lifetime: timedelta,
    ) -> Issued:
        """Sign a client's certificate: its common name is the node's, its organizational unit the
        role (None: a part of the cloud).
        """
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
        return self._sign(_name(node, role), key, now, lifetime, [usage])

    def issue_server(
        self,
        hosts: tuple[str, ...],
        key: ec.EllipticCurvePublicKey,
        now: datetime,
        lifetime: timedelta,
        *,
        is_cell: bool = False,
        is_broker: bool = False,
    ) -> Issued:
        """Sign a server's certificate for host names and addresses.

        Its common name is one that no node or signer can have. Clients of the API refuse the
        common names of a broker and of a shard.

        Raises:
            SettingsError: there is no host, or one is not ASCII.
        """
        if not hosts or not all(host.isascii() for host in hosts):
            raise SettingsError(f"a certificate needs host names in ASCII, not {','.join(hosts)!r}")
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
        names = x509.SubjectAlternativeName([_general_name(host) for host in hosts])
        name = BROKER_NAME if is_broker else "Heter-Train server"
        subject = _name(SHARD_NAME, CELL_UNIT) if is_cell else _name(name)
        return self._sign(subject, key, now, lifetime, [usage, names])

    def revocations(self, revoked: list[tuple[str, datetime]], now: datetime) -> str:
        """Return the signed list (PEM) of serial numbers (hexadecimal) that are revoked."""
        entries = [x509.RevokedCertificateBuilder(int(n, 16), at).build() for n, at in revoked]
        # All at once: add_revoked_certificate copies the whole list for each.
        builder = (
            x509.CertificateRevocationListBuilder(revoked_certificates=entries)
            .issuer_name(self._certificate.subject)
            # A broker whose clock is behind this date would lock everybody out.
            .last_update(now - timedelta(days=REVOCATION_DAYS))
            .next_update(now + timedelta(days=REVOCATION_DAYS))
        )
        signed = builder.sign(self._key, hashes.SHA256())
        return signed.public_bytes(serialization.Encoding.PEM).decode()

    def _sign(
        self,
        subject: x509.Name,
        key: ec.EllipticCurvePublicKey,
        now: datetime,
        lifetime: timedelta,
        extensions: list[x509.ExtensionType],
    ) -> Issued:
        if now >= self.expires_at:
            raise CredentialError(
                f"the fleet's authority expired at {time_text(self.expires_at)}: check the clock, "
                "or run `hetertrain authority extend`"
            )
        expires_at = min(now + lifetime, self._certificate.not_valid_after_utc)
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._certificate.subject)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - BACKDATING)
            .not_valid_after(expires_at)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(signs_certificates=False), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
            .add_extension(self._identifier, critical=False)
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        certificate = builder.sign(self._key, hashes.SHA256())
        pem = certificate.public_bytes(serialization.Encoding.PEM).decode()
        return Issued(pem, f"{certificate.serial_number:040x}", expires_at)


def _self_signed(
    key: ec.EllipticCurvePrivateKey, now: datetime, before: x509.Certificate | None = None
) -> bytes:
    name = _name(AUTHORITY_NAME)
    begins, ends = now - BACKDATING, now + timedelta(days=OWN_DAYS)
    usual = (
        x509.BasicConstraints(ca=True, path_length=0),
        _usage(signs_certificates=True),
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
    )
    extensions = {each.oid: (each, isinstance(each, x509.KeyUsage)) for each in usual}
    if before is not None:
        name, begins = before.subject, min(begins, before.not_valid_before_utc)
        ends = max(ends, before.not_valid_after_utc + CLOCK_SKEW)  # Nodes take only a later end.
        extensions |= {each.oid: (each.value, each.critical) for each in before.extensions}
        extensions.pop(x509.AuthorityKeyIdentifier.oid, None)  # It may name the old serial number.
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(ends)
    )
    for value, is_critical in extensions.values():
        builder = builder.add_extension(
            value, is_critical or isinstance(value, x509.BasicConstraints)
        )
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def _extension[E: x509.ExtensionType](certificate: x509.Certificate, kind: type[E]) -> E | None:
    return next((e.value for e in certificate.extensions if isinstance(e.value, kind)), None)


def hosts_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the names and addresses of a server's certificate; a client's has none."""
    usages = _extension(certificate, x509.ExtendedKeyUsage)
    names = _extension(certificate, x509.SubjectAlternativeName)
    if names is None or usages is None or ExtendedKeyUsageOID.SERVER_AUTH not in usages:
        return ()
    return tuple(str(name.value) for name in names)


def normal_hosts(hosts: Iterable[str]) -> set[str]:
    """Return names and addresses in the spelling in which they are compared."""
    return {str(_general_name(h).value).lower() if h.isascii() else h for h in hosts}


def _name(common_name: str, unit: str | None = None) -> x509.Name:
    attributes = [x509.NameAttribute(NameOID.COMMON_NAME, common_name)]
    if unit is not None:
        attributes.append(x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit))
    return x509.Name(attributes)


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def write_own(authority: Authority, directory: Path, now: datetime) -> None:
    """Make the certificates of control plane and aggregators, where they are missing or old."""
    for user in (CONTROL_SIGNER, CLOUD_SIGNER):
        path = directory / f"{user}.crt"
        if _is_due(path, authority, now):
            key = load_or_make_key(directory / f"{user}.key").public_key()
            issued = authority.issue_node(user, None, key, now, OWN_LIFETIME)
            write_private(path, issued.pem.encode())


def write_server(
    authority: Authority, directory: Path, name: str, hosts: tuple[str, ...], now: datetime
) -> bool:
    """Make a server's certificate where it is missing, old, or for other hosts; return whether.

    The server with the ``name`` "broker" gets a broker's certificate.
    """
    path = directory / f"{name}.crt"
    if not _is_due(path, authority, now) and _hosts(path) == normal_hosts(hosts):
        return False
    key = load_or_make_key(directory / f"{name}.key").public_key()
    issued = authority.issue_server(hosts, key, now, OWN_LIFETIME, is_broker=name == "broker")
    rewrite(path, issued.pem)
    return True


def expires_at(path: Path) -> datetime | None:
    """Return when the certificate in a file expires; None where there is none."""
    certificate = certificate_in(path)
    return None if certificate is None else certificate.not_valid_after_utc


def _is_due(path: Path, authority: Authority, now: datetime) -> bool:
    certificate = certificate_in(path)
    return certificate is None or authority.is_due(certificate, now)


def _hosts(path: Path) -> set[str]:
    certificate = certificate_in(path)
    return set() if certificate is None else normal_hosts(hosts_of(certificate))


def certificate_in(path: Path) -> x509.Certificate | None:
    """Return the certificate in a file, or None if the file is missing or damaged."""
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except OSError, ValueError:
        return None
