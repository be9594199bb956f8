"""Renewal for brokers, the cloud's and those of cells."""

from __future__ import annotations

from typing import Annotated

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from fastapi import APIRouter, Depends
from pydantic import Field, StringConstraints
from sqlalchemy import select

from hetertrain.errors import CredentialError
from hetertrain.identity.broker_renewal import names_digest
from hetertrain.identity.security import REQUEST_CHARACTERS_MAX, read_request
from hetertrain.logging import get_logger
from hetertrain_cloud.control.api.convention import Plane
from hetertrain_cloud.control.api.limits import limited
from hetertrain_cloud.control.authority import OWN_LIFETIME, hosts_of, normal_hosts
from hetertrain_cloud.control.enrolment import ENROLLED
from hetertrain_cloud.control.fields import Body
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.problems import ProblemError
from hetertrain_cloud.control.tables import Certificate, Node

RENEWALS_PER_MINUTE = 600
router = APIRouter(prefix="/api/v1", tags=["fleet"])
Pem = Annotated[str, StringConstraints(max_length=REQUEST_CHARACTERS_MAX)]


class BrokerRenewalRequest(Body):
    """A broker's request for what it needs to stay current."""

    certificate: Pem = Field(description="the one that it has, which may have expired")
    request: Pem = Field(description="PKCS #10 request, signed with that certificate's key")
    expelled_digest: Annotated[str, StringConstraints(max_length=64)] | None = Field(
        None,
        description="SHA-256 of the names that it locks out, sorted and joined by spaces; null: it "
        "wants none",
    )


class BrokerRenewal(Body):
    """What a broker is to use from now on."""

    certificate: str = Field(description="PEM; the same one while more than 30 days are left")
    authority: str = Field(description="PEM certificate of the fleet's authority")
    expelled: list[str] | None = Field(description="nodes to lock out; null: no change")


@router.post("/broker-renewals", dependencies=[Depends(limited("broker", RENEWALS_PER_MINUTE))])
def renew_broker(body: BrokerRenewalRequest, plane: Plane) -> BrokerRenewal:
    """Get a broker's next certificate, for the same key and hosts; the key is the credential."""
    certificate, key = _authenticate(plane, body)
    pem, now, expelled = body.certificate, plane.now(), None
    if plane.authority.is_due(certificate, now):
        pem = plane.authority.issue_server(hosts_of(certificate), key, now, OWN_LIFETIME).pem
        get_logger(part="control").info("broker_certificate_issued", hosts=hosts_of(certificate))
    if body.expelled_digest is not None:
        # Also a node that waits for approval again, and still holds a certificate.
        is_out = Node.state.not_in(ENROLLED) | (
            (Node.state == "pending") & Node.name.in_(select(Certificate.node))
        )
        with plane.database.read() as transaction:
            names = sorted(transaction.scalars(select(Node.name).where(is_out)))
        expelled = None if names_digest(names) == body.expelled_digest else names
    return BrokerRenewal(certificate=pem, authority=plane.authority.pem, expelled=expelled)


def _authenticate(
    plane: ControlPlane, body: BrokerRenewalRequest
) -> tuple[x509.Certificate, ec.EllipticCurvePublicKey]:
    try:
        _, key = read_request(body.request)
        certificate = x509.load_pem_x509_certificate(body.certificate.encode())
    except (CredentialError, ValueError, x509.InvalidVersion) as error:
        raise ProblemError(422, "request_invalid", str(error)) from error
    is_own = plane.authority.has_issued(certificate) and certificate.public_key() == key
    if not is_own or not (hosts := hosts_of(certificate)):
        text = "this is no broker's certificate of the fleet with its key: see `broker files`"
        raise ProblemError(403, "broker_refused", text)
    if retired := normal_hosts(hosts) & normal_hosts(plane.retired_broker_hosts):
        raise ProblemError(403, "broker_refused", f"{min(retired)} is in retired_broker_hosts")
    return certificate, key
