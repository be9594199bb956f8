"""Verifies what a control plane issues: its CA's certificate, an enrolment, and a renewal.

A PEM text can hold several certificates. Parsers read the first, but TLS trusts them all. The
functions here therefore return certificates that they have encoded again, never the received text.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding
from pydantic import BaseModel, ValidationError

from hetertrain_core.base.errors import CredentialError
from hetertrain_core.identity.known_brokers import BrokerAddress
from hetertrain_core.identity.security import certified_role, is_issued_by
from hetertrain_core.protocol.messages import Name

AUTHORITY_NAME = "Heter-Train fleet authority"
"""The common name of a fleet CA that the cloud has created itself."""


class VerifiedEnrolment(BaseModel, frozen=True, defer_build=True):
    """An enrolment, as ``verify_enrolment`` returns it. Both certificates are in PEM."""

    node: Name
    role: Literal["vehicle", "edge"]
    jobs: tuple[Name, ...]
    broker: BrokerAddress
    authority: str
    certificate: str


@dataclass(frozen=True, slots=True)
class Renewal:
    """A verified renewal."""

    certificate: x509.Certificate
    trusted: list[x509.Certificate]
    """The CAs that were trusted before, with the fleet CA's extended certificate, if any."""


def pinned_authority(pem: object, fingerprint: str) -> str:
    """Return only the first certificate of a PEM text, which must have this SHA-256.

    The fingerprint is hexadecimal, and may have colons, as OpenSSL prints it.

    Raises:
        CredentialError: it is malformed, or has another fingerprint.
    """
    certificate = _parse(pem)
    if certificate.fingerprint(hashes.SHA256()).hex() != fingerprint.replace(":", "").lower():
        raise CredentialError(
            "the server's CA does not match the enrolment token or fingerprint: check the address"
        )
    return to_pem(certificate)


def verify_enrolment(
    answer: Mapping[str, Any],
    *,
    fingerprint: str,
    node: str,
    role: str,
    key: CertificatePublicKeyTypes,
) -> VerifiedEnrolment:
    """Return an enrolment if the CA with this fingerprint has certified this node, role and key.

    Raises:
        CredentialError: the answer is malformed, or is not the one that was requested.
    """
    try:
        found = VerifiedEnrolment.model_validate(answer)
    except ValidationError as error:
        raise _malformed("the enrolment", error) from error
    authority = pinned_authority(found.authority, fingerprint)
    certificate = _issued_to(key, found.certificate, [_parse(authority)])
    if found.node != node or holder_names(certificate) != {node}:
        raise CredentialError(f"the control plane has enrolled another name than {node}")
    if found.role != role or certified_role(certificate) not in (None, role):
        raise CredentialError(
            f"the enrolment token is not for the role {role}: create one with `hetertrain "
            f"enrolment-token create --role {role} --node {node}`"
        )
    return found.model_copy(update={"authority": authority, "certificate": to_pem(certificate)})


def verify_renewal(
    answer: Mapping[str, Any], held: x509.Certificate, trusted: Sequence[x509.Certificate]
) -> Renewal:
    """Return a renewal if a ``trusted`` CA has issued it for the key and names in ``held``.

    Raises:
        CredentialError: the answer has no such certificate.
    """
    authority = _parse(answer.get("authority"))
    certificate = _issued_to(held.public_key(), answer.get("certificate"), trusted)
    keeps_role = certified_role(held) in (None, certified_role(certificate))
    if holder_names(certificate) != holder_names(held) or not keeps_role:
        raise CredentialError("the renewed certificate is for another name or role")
    return Renewal(certificate, [authority if _extends(authority, ca) else ca for ca in trusted])


def verify_address(answer: object) -> BrokerAddress:
    """Return a broker's address.

    Raises:
        CredentialError: it is malformed.
    """
    try:
        return BrokerAddress.model_validate(answer)
    except ValidationError as error:
        raise _malformed("the broker's address", error) from error


def holder_names(certificate: x509.Certificate) -> set[str]:
    """Return the hosts in a server's certificate, or the name in a node's."""
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            return {str(each.value) for each in extension.value}
    names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return {str(each.value) for each in names}


def to_pem(*certificates: x509.Certificate) -> str:
    """Return the PEM text of exactly these certificates."""
    return "".join(each.public_bytes(Encoding.PEM).decode() for each in certificates)


def _malformed(what: str, error: ValidationError) -> CredentialError:
    first = error.errors()[0]
    where = ".".join(map(str, first["loc"]))
    return CredentialError(f"{what} is malformed: {where}: {first['msg']}")


def _parse(pem: object) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(str(pem).encode())
    except (ValueError, x509.InvalidVersion) as error:
        raise CredentialError(f"the server's answer has no certificate: {error}") from error


def _issued_to(
    key: CertificatePublicKeyTypes, pem: object, trusted: Sequence[x509.Certificate]
) -> x509.Certificate:
    certificate = _parse(pem)
    if not any(is_issued_by(certificate, each) for each in trusted):
        raise CredentialError("the new certificate was not issued by the fleet CA")
    if certificate.public_key() != key:
        raise CredentialError("the new certificate is for another key")
    return certificate


def _extends(new: x509.Certificate, old: x509.Certificate) -> bool:
    is_same = is_issued_by(new, old) and new.public_key() == old.public_key()
    return is_same and new.not_valid_after_utc > old.not_valid_after_utc
