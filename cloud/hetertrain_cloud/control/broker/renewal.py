"""Recognises a broker by its key, and renews its certificate."""

from collections.abc import Collection
from typing import Annotated

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from pydantic import Field, StringConstraints

from hetertrain_cloud.control.access.pki.api_hosts import shared_host_warning
from hetertrain_cloud.control.access.pki.authority import (
    CELL_UNIT,
    OWN_LIFETIME,
    Authority,
    hosts_of,
    normal_hosts,
)
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.nodes import enrolment
from hetertrain_cloud.control.stores import Stores
from hetertrain_cloud.schemas.fields import Body
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.base.logging import get_logger
from hetertrain_core.identity.broker_renewal import names_digest
from hetertrain_core.identity.security import REQUEST_CHARACTERS_MAX, certified_role, read_request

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


def renew(
    stores: Stores,
    authority: Authority,
    retired_hosts: tuple[str, ...],
    given: BrokerRenewalRequest,
    api_hosts: Collection[str] = (),
) -> BrokerRenewal:
    """Return a broker's next certificate, and the nodes to lock out if those have changed.

    Raises:
        ProblemError: as ``authenticate``.
    """
    certificate, key = authenticate(authority, retired_hosts, given)
    pem, now, expelled = given.certificate, stores.now(), None
    if authority.is_due(certificate, now):
        hosts, log = hosts_of(certificate), get_logger(part="control")
        pem = authority.issue_server(hosts, key, now, OWN_LIFETIME, is_broker=True).pem
        log.info("broker_certificate_issued", hosts=hosts)
        if warning := shared_host_warning(hosts, api_hosts):
            log.warning("broker_shares_api_host", reason=warning)
    if given.expelled_digest is not None:
        with stores.database.read() as transaction:
            names = enrolment.locked_out(transaction)
        expelled = None if names_digest(names) == given.expelled_digest else names
    return BrokerRenewal(certificate=pem, authority=authority.pem, expelled=expelled)


def authenticate(
    authority: Authority, retired_hosts: tuple[str, ...], given: BrokerCredential
) -> tuple[x509.Certificate, ec.EllipticCurvePublicKey]:
    """Return a broker's certificate and key.

    Raises:
        ProblemError: 422, they cannot be read; 403, they are not those of a broker in service.
    """
    try:
        _, key = read_request(given.request)
        certificate = x509.load_pem_x509_certificate(given.certificate.encode())
    except (CredentialError, ValueError, x509.InvalidVersion) as error:
        raise ProblemError(422, "request_invalid", str(error)) from error
    is_own = authority.has_issued(certificate) and certificate.public_key() == key
    if not is_own or not (hosts := hosts_of(certificate)):
        text = "this is not one of the fleet's broker certificates with its key: see `broker files`"
        raise ProblemError(403, "broker_refused", text)
    if certified_role(certificate) == CELL_UNIT:  # Else it would outlive its cell's revocation.
        raise ProblemError(
            403, "broker_refused", "a shard's broker gets all this with its check-ins"
        )
    if retired := normal_hosts(hosts) & normal_hosts(retired_hosts):
        raise ProblemError(403, "broker_refused", f"{min(retired)} is in retired_broker_hosts")
    return certificate, key
