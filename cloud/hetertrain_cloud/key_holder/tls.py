"""The service's TLS certificate, which its signing key reissues at each start."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from hetertrain_core.identity.security import write_private

ISSUER = "Heter-Train key holder"
# Clients pin the key. An expiry would only stop a service that runs for long.
_VALID = datetime(2020, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)


def write_credential(signing_key: ec.EllipticCurvePrivateKey, path: Path) -> bytes:
    """Write a new TLS key and its certificate as one PEM file; return the issuer's in DER.

    TLS gets a key of its own, so that no handshake is signed by the key that signs plans.

    Raises:
        StoreError: the file cannot be written.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    write_private(path, pem + _issue(signing_key, key, "service").public_bytes(Encoding.PEM))
    return _issue(signing_key, signing_key, ISSUER).public_bytes(Encoding.DER)


def _issue(
    issuer: ec.EllipticCurvePrivateKey, key: ec.EllipticCurvePrivateKey, name: str
) -> x509.Certificate:
    builder = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string(f"CN={ISSUER}"),
        subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
    )
    builder = builder.not_valid_before(_VALID[0]).not_valid_after(_VALID[1])
    constraints = x509.BasicConstraints(ca=key is issuer, path_length=None)
    return builder.add_extension(constraints, critical=True).sign(issuer, hashes.SHA256())
