"""Checks a new enrolment token, which tells a node what to trust, before it is printed."""

from __future__ import annotations

import sys
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from hetertrain.errors import CredentialError
from hetertrain.identity.security import is_issued_by
from hetertrain_cloud.operator.login import trusted_authority
from hetertrain_cloud.operator.publishers import add_fleet_key


def checked_token(client: Any, made: dict[str, Any]) -> dict[str, Any]:
    """Return an answer to ``POST /claims``, with this machine's fleet key in its token.

    Raises:
        CredentialError: the token is malformed, or names a CA that this machine does not trust.
    """
    made = add_fleet_key(made)
    named = made["secret"].split(".")[3]
    if (pem := trusted_authority()) is None:
        sys.stderr.write(
            "warning: this login has no authority file, so the token's fleet CA was not checked\n"
        )
    elif not _is_trusted(client, named, pem):
        raise CredentialError(
            f"the cloud's enrolment token names the CA {named}, which this machine does not trust. "
            "If that is the fleet CA, add its certificate to your authority file, and log in again"
        )
    return made


def _is_trusted(client: Any, named: str, trusted_pem: str) -> bool:
    trusted = x509.load_pem_x509_certificates(trusted_pem.encode())
    if any(each.fingerprint(SHA256()).hex() == named for each in trusted):
        return True
    # ``authority extend`` gives the same key a new certificate.
    pem = client.get("/authority")["certificate"]
    offered = x509.load_pem_x509_certificate(pem.encode())
    return offered.fingerprint(SHA256()).hex() == named and any(
        offered.public_key() == each.public_key() and is_issued_by(offered, each)
        for each in trusted
    )
