"""Enrolment tokens, enrolment and renewal: how nodes join."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Annotated

from fastapi import Depends, Path, Query, Request, Response
from pydantic import Field, StringConstraints

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.api.convention import Caller, Limit, NameCursor, Plane, Router, needs
from hetertrain_cloud.control.api.limits import caller_network, limited, limiter_of
from hetertrain_cloud.control.db.pages import listed
from hetertrain_cloud.control.db.tables import EnrolmentToken
from hetertrain_cloud.control.nodes import enrolment
from hetertrain_cloud.control.nodes.enrolment import NewClaim
from hetertrain_cloud.control.operations import admission
from hetertrain_cloud.schemas.enrolment_tokens import (
    Authority,
    BrokerShown,
    ClaimMade,
    ClaimShown,
    Enrolment,
)
from hetertrain_cloud.schemas.fields import Body, Name
from hetertrain_cloud.schemas.pages import Page
from hetertrain_core.identity.fleet_key import FINGERPRINT_NEEDED
from hetertrain_core.identity.security import REQUEST_CHARACTERS_MAX

ENROLMENTS_PER_MINUTE = 600
RETRY_SECONDS = 5
ENROLLING_MAX = 8
_enrolling = ThreadPoolExecutor(ENROLLING_MAX, "enrolment")
"""Each waits for the broker to learn its rules, one after the other. In the threads of all other
requests, a fleet that enrols at once would keep the API busy until its last vehicle is in.
"""
router = Router("enrolment")
ClaimId = Annotated[Name, Path(description="the enrolment token's `id`")]
CertificateRequest = Annotated[
    str,
    StringConstraints(max_length=REQUEST_CHARACTERS_MAX),
    Field(description="PKCS #10 certificate request, PEM; its common name is the node's name"),
]


class EnrolmentRequest(Body):
    """A node's request to join."""

    claim: Annotated[str, StringConstraints(max_length=256)]
    request: CertificateRequest


class RenewalRequest(Body):
    """A node's request for a new certificate, signed with its enrolled key."""

    request: CertificateRequest


@router.serve(routes.show_authority)
def show_authority(plane: Plane) -> Authority:
    """Return the authority's certificate; a node checks it against its token's fingerprint."""
    authority = plane.authority
    return Authority(certificate=authority.pem, fingerprint=authority.fingerprint())


@router.get(
    "/authority/revocations",
    response_class=Response,
    responses={200: {"content": {"application/x-pem-file": {"schema": {"type": "string"}}}}},
)
def show_revocations(plane: Plane) -> Response:
    """Return the signed list of revoked certificates (RFC 5280)."""
    return Response(plane.revocations(), media_type="application/x-pem-file")


@router.get("/broker")
async def show_broker(plane: Plane) -> BrokerShown:
    """Return the broker's address, for a node that has lost it. The answer needs no database, and
    counts against no rate limit.
    """
    return plane.advertised


@router.serve(routes.list_enrolment_tokens, needs("claims:read"))
def list_enrolment_tokens(
    plane: Plane,
    is_usable: Annotated[
        bool | None,
        Query(description="true: only usable tokens; false: only revoked, expired or used-up ones"),
    ] = None,
    limit: Limit = 50,
    cursor: NameCursor = None,
) -> Page[ClaimShown]:
    """List enrolment tokens, newest first."""
    query = enrolment.select_enrolment_tokens(cursor, plane.now(), is_usable=is_usable)
    return listed(plane.database, query, limit, "id", ClaimShown)


@router.serve(routes.create_enrolment_token, needs("claims:write"), status_code=201)
def create_enrolment_token(body: NewClaim, caller: Caller, plane: Plane) -> ClaimMade:
    """Create an enrolment token. A vehicle also needs the fleet key's fingerprint, which the cloud
    never supplies: `hetertrain publisher fingerprint` prints it on a publisher's machine.
    """
    with plane.change(caller.name) as change:
        claim, secret = enrolment.create_enrolment_token(change, body, plane.authority)
    advice = FINGERPRINT_NEEDED if body.role == "vehicle" else None
    return ClaimMade(claim=ClaimShown.of(claim), secret=secret, fleet_key_advice=advice)


@router.serve(routes.show_enrolment_token, needs("claims:read"))
def show_enrolment_token(identifier: ClaimId, plane: Plane) -> ClaimShown:
    """Show an enrolment token."""
    return ClaimShown.of(plane.database.find(EnrolmentToken, identifier))


@router.serve(routes.revoke_enrolment_token, needs("claims:write"))
def revoke_enrolment_token(identifier: ClaimId, caller: Caller, plane: Plane) -> None:
    """Revoke an enrolment token. Nodes that have enrolled with it stay enrolled."""
    with plane.change(caller.name) as change:
        enrolment.revoke_enrolment_token(change, identifier)


@router.post(
    "/enrolments",
    responses={202: {"model": Enrolment, "description": "waits for approval"}},
    dependencies=[Depends(limited("enrolment", ENROLMENTS_PER_MINUTE))],
)
async def enrol(
    body: EnrolmentRequest, plane: Plane, request: Request, response: Response
) -> Enrolment:
    """Join the fleet with an enrolment token. Repeating this with the same key is harmless."""
    # The claim limits enrolments that change something, and a factory enrols from one address.
    give_back = partial(limiter_of(request).give_back, "enrolment", caller_network(request))
    loop = asyncio.get_running_loop()
    enrolled = await loop.run_in_executor(
        _enrolling, admission.enrol, plane, body.claim, body.request, give_back
    )
    if enrolled.state == "pending":
        response.status_code = 202
        response.headers["Retry-After"] = str(RETRY_SECONDS)
    return enrolled


@router.post("/renewals", dependencies=[Depends(limited("enrolment", ENROLMENTS_PER_MINUTE))])
def renew(body: RenewalRequest, plane: Plane) -> Enrolment:
    """Renew a node's certificate. The enrolled key's signature is the only credential. While the
    newest certificate is far from expiry, it is returned again.
    """
    return admission.renew(plane, body.request)
