"""Certificates and access rights for brokers, the cloud's and those of cells."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from fastapi import APIRouter, Depends
from pydantic import Field, StringConstraints
from starlette.concurrency import run_in_threadpool

from hetertrain.errors import CredentialError
from hetertrain.identity.broker_renewal import names_digest
from hetertrain.identity.security import REQUEST_CHARACTERS_MAX, certified_role, read_request
from hetertrain.logging import get_logger
from hetertrain_cloud.control.api.convention import Plane
from hetertrain_cloud.control.api.limits import limited
from hetertrain_cloud.control.broker.acl_source import LOOK_SECONDS
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.nodes import enrolment
from hetertrain_cloud.control.pki.authority import CELL_UNIT, OWN_LIFETIME, hosts_of, normal_hosts
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.fields import Body, Name

RENEWALS_PER_MINUTE = 600
WAIT_SECONDS_MAX, GATEWAYS_MAX = 55, 256
router = APIRouter(prefix="/api/v1", tags=["fleet"])
Pem = Annotated[str, StringConstraints(max_length=REQUEST_CHARACTERS_MAX)]


class BrokerCredential(Body):
    """How a broker shows who it is."""

    certificate: Pem = Field(description="the broker's current certificate, which may have expired")
    request: Pem = Field(description="PKCS #10 request, signed with that certificate's key")


class BrokerRenewalRequest(BrokerCredential):
    """A broker's request for what it needs to stay current."""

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


class BrokerRightsRequest(BrokerCredential):
    """A broker's request for its access rights."""

    gateways: list[Name] = Field(
        [],
        max_length=GATEWAYS_MAX,
        description="those whose cells it carries; empty: it is the cloud's broker",
    )
    known: Annotated[str, StringConstraints(max_length=64)] = Field(
        "",
        description="the `digest` that it has, or its `urgent_digest` to get urgent changes only",
    )
    wait_seconds: float = Field(
        0, ge=0, le=WAIT_SECONDS_MAX, description="how long the answer may wait for a change"
    )


class BrokerFiles(Body):
    """A Mosquitto's access rights."""

    acl: str = Field(description="its `acl_file`")
    revocations: str = Field(description="its `crlfile`, PEM")
    digest: str = Field(description="changes whenever the files' meaning changes")
    urgent_digest: str = Field(description="changes after revocations, and new jobs or gateways")
    reload_seconds: float = Field(description="about how long Mosquitto takes to load them")


class BrokerRights(Body):
    """What a broker is to enforce from now on."""

    files: BrokerFiles | None = Field(description="null: no change")


@router.post("/broker-rights", dependencies=[Depends(limited("rights", RENEWALS_PER_MINUTE))])
async def fetch_broker_rights(body: BrokerRightsRequest, plane: Plane) -> BrokerRights:
    """Get a Mosquitto's ACL file and revocation list, as soon as they differ from those that it
    has; its key is the credential.
    """
    _authenticate(plane, body)
    deadline = time.monotonic() + body.wait_seconds
    while True:
        files = await run_in_threadpool(plane.acl.files, body.known, body.gateways)
        if files is not None or time.monotonic() >= deadline or plane.stopping.is_set():
            return BrokerRights(files=None if files is None else BrokerFiles.of(files))
        await asyncio.sleep(LOOK_SECONDS)


@router.post("/broker-renewals", dependencies=[Depends(limited("broker", RENEWALS_PER_MINUTE))])
def renew_broker(body: BrokerRenewalRequest, plane: Plane) -> BrokerRenewal:
    """Get a broker's next certificate, for the same key and hosts; the key is the credential."""
    certificate, key = _authenticate(plane, body)
    pem, now, expelled = body.certificate, plane.now(), None
    if plane.authority.is_due(certificate, now):
        pem = plane.authority.issue_server(hosts_of(certificate), key, now, OWN_LIFETIME).pem
        get_logger(part="control").info("broker_certificate_issued", hosts=hosts_of(certificate))
    if body.expelled_digest is not None:
        with plane.database.read() as transaction:
            names = enrolment.locked_out(transaction)
        expelled = None if names_digest(names) == body.expelled_digest else names
    return BrokerRenewal(certificate=pem, authority=plane.authority.pem, expelled=expelled)


def _authenticate(
    plane: ControlPlane, body: BrokerCredential
) -> tuple[x509.Certificate, ec.EllipticCurvePublicKey]:
    try:
        _, key = read_request(body.request)
        certificate = x509.load_pem_x509_certificate(body.certificate.encode())
    except (CredentialError, ValueError, x509.InvalidVersion) as error:
        raise ProblemError(422, "request_invalid", str(error)) from error
    is_own = plane.authority.has_issued(certificate) and certificate.public_key() == key
    if not is_own or not (hosts := hosts_of(certificate)):
        text = "this is not one of the fleet's broker certificates with its key: see `broker files`"
        raise ProblemError(403, "broker_refused", text)
    if certified_role(certificate) == CELL_UNIT:  # Else it would outlive its cell's revocation.
        raise ProblemError(
            403, "broker_refused", "a cell's broker gets all this with its check-ins"
        )
    if retired := normal_hosts(hosts) & normal_hosts(plane.retired_broker_hosts):
        raise ProblemError(403, "broker_refused", f"{min(retired)} is in retired_broker_hosts")
    return certificate, key
