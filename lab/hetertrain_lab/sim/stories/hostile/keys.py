"""The keys of a fleet that exists only in a story. They are fixed, and guard nothing."""

import datetime
from functools import cache

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from hetertrain_core.identity.signing import Sign
from hetertrain_core.releases.packages.packages import digest_of, public_bytes

AUTHORITY = "authority"
_BEGINS = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
_ENDS = datetime.datetime(2999, 1, 1, tzinfo=datetime.UTC)


@cache
def key_of(name: str) -> ec.EllipticCurvePrivateKey:
    """Return a party's private key."""
    return ec.derive_private_key(int(digest_of(name.encode())[:40], 16), ec.SECP256R1())


def key_pem(name: str) -> bytes:
    """Return it as a key file."""
    return key_of(name).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def fingerprint_of(name: str) -> str:
    """Return what an owner pins of a fleet key or a key holder."""
    return digest_of(public_bytes(key_of(name)))


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


@cache
def _certificate(name: str) -> x509.Certificate:
    builder = x509.CertificateBuilder(
        _subject(AUTHORITY), _subject(name), key_of(name).public_key(), 1, _BEGINS, _ENDS
    )
    constraints = x509.BasicConstraints(ca=name == AUTHORITY, path_length=None)
    builder = builder.add_extension(constraints, critical=True)
    if name != AUTHORITY:
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
        builder = builder.add_extension(usage, critical=False)
    return builder.sign(key_of(AUTHORITY), hashes.SHA256())


def certificate_pem(name: str) -> str:
    """Return a party's certificate."""
    return _certificate(name).public_bytes(Encoding.PEM).decode()


@cache
def revocations_pem() -> str:
    """Return an empty revocation list."""
    builder = x509.CertificateRevocationListBuilder(_subject(AUTHORITY), _BEGINS, _ENDS)
    return builder.sign(key_of(AUTHORITY), hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def signer_of(name: str) -> Sign:
    """Return what signs in a party's name."""
    der = _certificate(name).public_bytes(Encoding.DER)
    return lambda data: (key_of(name).sign(data, ec.ECDSA(hashes.SHA256())), der)
