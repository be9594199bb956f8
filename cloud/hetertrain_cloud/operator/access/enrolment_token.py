"""Checks a new enrolment token, which tells a node what to trust, before it is printed."""

import sys
from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from hetertrain_cloud.client import routes
from hetertrain_cloud.client.parsing import as_sent, parse
from hetertrain_cloud.operator.access.login import trusted_authority
from hetertrain_cloud.operator.releases.publishers import add_fleet_key
from hetertrain_cloud.operator.transport import Client
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.identity.fleet_key import FINGERPRINT_NEEDED
from hetertrain_core.identity.issued import AUTHORITY_NAME, holder_names
from hetertrain_core.identity.security import is_issued_by

if TYPE_CHECKING:
    from hetertrain_cloud.schemas.enrolment_tokens import ClaimMade


def checked_token(client: Client, made: ClaimMade) -> ClaimMade:
    """Return an answer to ``POST /claims``, with this machine's fleet key in its token.

    Raises:
        CredentialError: the token is malformed, or names another fleet CA than this machine has.
    """
    secret = add_fleet_key(made.secret)
    advice = FINGERPRINT_NEEDED if secret == made.secret and made.claim.role == "vehicle" else None
    made = parse(type(made), as_sent(made) | {"secret": secret, "fleet_key_advice": advice})
    if advice is not None:
        sys.stderr.write(f"This machine has no fleet key. {advice}\n")
    named = made.secret.split(".")[3]
    pem = trusted_authority()
    trusted = x509.load_pem_x509_certificates(pem.encode()) if pem else []
    if trusted and _is_trusted(client, named, trusted):
        return made
    if any(holder_names(each) == {AUTHORITY_NAME} for each in trusted):
        raise CredentialError(
            f"the cloud's enrolment token names the CA {named}, which is not the fleet CA that "
            "this machine trusts. The cloud may be compromised"
        )
    # The API has a public or a company certificate, which says nothing about the fleet CA.
    sys.stderr.write(
        f"warning: the token names the CA {named}, which is not in this login's authority file\n"
    )
    return made


def _is_trusted(client: Client, named: str, trusted: list[x509.Certificate]) -> bool:
    if any(each.fingerprint(SHA256()).hex() == named for each in trusted):
        return True
    # ``authority extend`` gives the same key a new certificate.
    pem = client.send(routes.show_authority()).certificate
    offered = x509.load_pem_x509_certificate(pem.encode())
    return offered.fingerprint(SHA256()).hex() == named and any(
        offered.public_key() == each.public_key() and is_issued_by(offered, each)
        for each in trusted
    )
