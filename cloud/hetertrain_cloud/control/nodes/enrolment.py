"""How nodes join, renew, and leave: claims, certificates, and the states of a node.

::

    (claim) --request--> pending --approve--> active --revoke------> revoked
                    \\--no approval needed---> active --decommission> decommissioned
    revoked, decommissioned --request with a claim for this very node--> pending or active

The last needs a claim that is newer than the revocation. It works with the same key, or with
another one once the old certificates have expired.

A request is a certificate request, signed by the node's key. To repeat it is harmless, since only
the key's owner can use the certificate. So a repeated request gets the same answer, and a renewal
needs no other credential. Nor does a node get more certificates by asking more often.
"""

import hmac
import ipaddress
import re
import secrets
from collections.abc import Collection
from dataclasses import replace
from datetime import datetime, timedelta
from typing import NamedTuple, Self

from cryptography.hazmat.primitives.asymmetric import ec
from pydantic import Field, model_validator
from sqlalchemy import Select, and_, delete, func, not_, select, update
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.access.pki.authority import Authority
from hetertrain_cloud.control.access.users import digest_of
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.pages import newest_first
from hetertrain_cloud.control.db.problems import ProblemError, conflict, time_text
from hetertrain_cloud.control.db.tables import (
    AuditEntry,
    Certificate,
    EnrolmentToken,
    ForgottenNode,
    Node,
    Shard,
)
from hetertrain_cloud.schemas.fields import Body, CellHost, Labels, Name, Role
from hetertrain_core.base.errors import CredentialError
from hetertrain_core.identity.enrolment import CERTIFICATE_LIFETIME as CERTIFICATE_LIFETIME
from hetertrain_core.identity.enrolment import CLAIM_PREFIX
from hetertrain_core.identity.security import (
    promises_signatures,
    public_digest,
    read_request,
    replaced_expiry,
    reported_key_store,
)
from hetertrain_core.identity.signing import RESERVED_NAMES
from hetertrain_core.protocol.messages import GATEWAY_ROLE, NAME_PATTERN

RENEWAL_GAIN_MIN = CERTIFICATE_LIFETIME / 2
"""A new certificate is made only if it is valid this much longer; nodes ask after two thirds."""
ENROLLED, EXPELLED = ("pending", "active"), ("revoked", "decommissioned")


class NewClaim(Body):
    """An enrolment token that is to be created."""

    role: Role
    node: Name | None = Field(
        None, description="restrict the token to this node, which may have been enrolled before"
    )
    labels: Labels = Field({}, examples=[{"region": "north"}])
    uses: int = Field(1, ge=1, le=100_000, description="how many nodes may enrol with it")
    needs_approval: bool = Field(False, description="each node waits until an operator approves it")
    hours: int = Field(24, ge=1, le=8784, description="validity period")
    cell_hosts: list[CellHost] | None = Field(
        None,
        min_length=1,
        max_length=64,
        description="its gateways may be a data centre's shards, and get a certificate for a "
        "broker at one of these hosts",
        examples=[["{node}.cells.example.org"]],
    )

    @model_validator(mode="after")
    def _check_shard_hosts(self) -> Self:
        if self.cell_hosts and self.role != GATEWAY_ROLE:
            raise ValueError(f"cell_hosts is for the role {GATEWAY_ROLE}")
        for host in self.cell_hosts or ():
            if "/" in host:
                ipaddress.ip_network(host)
        return self


class EnrolmentStatus(NamedTuple):
    """Where a node's enrolment stands."""

    node: Node
    is_changed: bool
    """False: the request was a repeated one, and the answer is the one from before."""


def create_enrolment_token(
    change: Change, wanted: NewClaim, authority: Authority
) -> tuple[EnrolmentToken, str]:
    """Make a claim; return it and its text, which is shown only now.

    The text ends with the fingerprint of our authority, so that a node that has nothing but the
    claim knows whom it talks to.
    """
    secret = secrets.token_urlsafe(24)
    claim = EnrolmentToken(
        id=secrets.token_hex(8),
        digest=digest_of(secret),
        role=wanted.role,
        node=wanted.node,
        labels=wanted.labels,
        cell_hosts=wanted.cell_hosts or _hosts_of_shard(change, wanted),
        uses_max=wanted.uses,
        uses=0,
        needs_approval=wanted.needs_approval,
        created_by=change.actor,
        created_at=change.now,
        expires_at=change.now + timedelta(hours=wanted.hours),
    )
    change.add(claim, "claim_created")
    return claim, f"{CLAIM_PREFIX}.{claim.id}.{secret}.{authority.fingerprint()}"


def _hosts_of_shard(change: Change, wanted: NewClaim) -> list[str] | None:
    """Return the host of the cell that a claim is for, which its new hardware needs."""
    if wanted.node is None or wanted.role != GATEWAY_ROLE:
        return None
    cell = change.transaction.get(Shard, wanted.node)
    return None if cell is None else [cell.host]


def revoke_enrolment_token(change: Change, identifier: str) -> None:
    """Let nobody enrol with a claim any more.

    Raises:
        ProblemError: 404.
    """
    claim = change.find(EnrolmentToken, identifier)
    if claim.revoked_at is None:
        claim.revoked_at = change.now
        change.note("claim_revoked", claim)


def enrol(
    change: Change, authority: Authority, claim_text: str, request_pem: str
) -> EnrolmentStatus:
    """Enrol the node that a certificate request names, with a claim; a repeat changes nothing.

    Raises:
        ProblemError: 403, the claim is wrong, expired, used up or for another node; 409, the name
            or the key is another node's; 422, the request is malformed.
    """
    name, public_key = _read(request_pem)
    claim = _token_of(change, claim_text)
    node = change.transaction.get(Node, name, with_for_update=True)
    digest = public_digest(public_key)
    is_repeat = node is not None and node.claim == claim.id and node.public_key == digest
    if node is not None and is_repeat and node.state in ENROLLED:
        is_expired = node.expires_at is not None and node.expires_at <= change.now
        if is_expired:
            _certify(change, authority, node)
        return EnrolmentStatus(node, is_expired)
    _check_token(claim, name, change.now)
    if claim.role == GATEWAY_ROLE and reported_key_store(request_pem) == "tpm":
        text = "the enrolment token is for a gateway, whose key cannot be in a TPM"
        raise ProblemError(422, "request_invalid", text)
    if node is None and change.transaction.get(ForgottenNode, name) is not None:
        raise conflict("name_forgotten", f"{name} was forgotten: enrol under another name")
    if node is not None and claim.node != name and not _is_shard_again(change, node, claim):
        text = f"there is already a node {name}: choose another name, or {_remedy(claim, name)}"
        raise conflict("node_exists", text)
    if node is not None:
        _check_token_is_newer(change, claim, name)
    if node is None or node.public_key != digest:  # Nodes that already share a key may keep it.
        _check_key_is_unused(change, digest)
    claim.uses += 1
    change = replace(change, actor=f"claim {claim.id}")
    if node is None:
        node = Node(name=name, enrolled_at=change.now)
        _begin(node, claim, digest, request_pem)
        change.add(node, "node_enrolled")
    else:
        _check_barred_certificates(change, name, digest)
        with change.to(node, "node_enrolled"):
            _revoke_certificates(change, node)
            _begin(node, claim, digest, request_pem)
    if not claim.needs_approval:
        _certify(change, authority, node)
    return EnrolmentStatus(node, True)


def _check_token_is_newer(change: Change, claim: EnrolmentToken, name: str) -> None:
    """Refuse a claim from before a node's revocation, such as one that shards share."""
    newest = select(func.coalesce(func.max(AuditEntry.number), 0))
    created = newest.filter_by(kind=EnrolmentToken.noun(), object=claim.id, action="claim_created")
    revoked = newest.filter_by(kind=Node.noun(), object=name, action="node_revoked")
    if change.transaction.scalars(created).one() < change.transaction.scalars(revoked).one():
        text = f"{name} was revoked after this token was created: {_remedy(claim, name)}"
        raise ProblemError(403, "claim_revoked", text)


def _remedy(claim: EnrolmentToken, name: str) -> str:
    role = "gateway" if claim.role == GATEWAY_ROLE else claim.role
    command = f"hetertrain enrolment-token create --role {role} --node {name}"
    return f"create an enrolment token for it with `{command}`"


def _check_key_is_unused(change: Change, public_key: str) -> None:
    """Refuse another node's key, with which either could renew the other's certificate.

    A decommissioned node's key passes, because that node can no longer renew.
    """
    holders = select(Node.name).where(Node.public_key == public_key, Node.state != "decommissioned")
    if change.transaction.scalar(holders.limit(1)) is not None:
        raise conflict(
            "key_in_use",
            "another node has enrolled with this key: delete node.key and any node.key.next in the "
            "directory, and enrol again",
        )


def vehicles_sharing_keys(transaction: Transaction) -> list[str]:
    """Return the enrolled vehicles whose key is also that of another node, in any state."""
    shared = select(Node.public_key).group_by(Node.public_key).having(func.count() > 1)
    query = select(Node.name, Node.state, Node.role).where(Node.public_key.in_(shared))
    rows = transaction.execute(query)
    return sorted(name for name, state, role in rows if state in ENROLLED and role != GATEWAY_ROLE)


def _is_shard_again(change: Change, node: Node, claim: EnrolmentToken) -> bool:
    """Tell whether a cell that was removed comes back: a StatefulSet uses its names again."""
    before = change.transaction.get_one(EnrolmentToken, node.claim)
    return node.state == "decommissioned" and bool(before.cell_hosts and claim.cell_hosts)


def enrol_gateway(
    change: Change, authority: Authority, name: str, cell: Node, labels: dict[str, str]
) -> Node:
    """Make a node an active gateway with a cell's key and these labels."""
    node = change.transaction.get(Node, name, with_for_update=True)
    claim = change.transaction.get_one(EnrolmentToken, cell.claim)
    if node is None:
        node = Node(name=name, enrolled_at=change.now)
        _begin(node, claim, cell.public_key, cell.request)
        node.labels = labels
        change.add(node, "node_enrolled")
    elif (node.state, node.public_key) == ("active", cell.public_key):
        relabel(change, node, labels)
        return node
    else:
        with change.to(node, "node_enrolled"):
            _revoke_certificates(change, node)
            _begin(node, claim, cell.public_key, cell.request)
            node.labels = labels
    _certify(change, authority, node)
    return node


def _begin(node: Node, claim: EnrolmentToken, public_key: str, request_pem: str) -> None:
    # A node that enrols again must not drop out of the jobs that its labels select.
    keeps_labels = node.role == claim.role and not claim.labels
    node.labels = dict(node.labels if keeps_labels else claim.labels)
    node.role, node.claim = claim.role, claim.id
    node.public_key, node.request = public_key, request_pem
    node.state, node.certificate, node.expires_at = "pending", None, None
    node.signed_at = node.route = None


def renew(change: Change, authority: Authority, request_pem: str) -> EnrolmentStatus:
    """Give an active node that asks with its enrolled key a new certificate, or the one it has if
    that was made lately: the answer to an earlier request may have been lost.

    A request that a gateway has carried names the certificate that it replaces. Once that one has
    a successor, the request changes nothing, so the gateway gains nothing by replaying it.

    Raises:
        ProblemError: 403, the node is unknown, not active, or its key another one; 422, the
            request is malformed.
    """
    name, public_key = _read(request_pem)
    node = change.transaction.get(Node, name, with_for_update=True)
    is_known = node is not None and hmac.compare_digest(node.public_key, public_digest(public_key))
    if node is None or not is_known or node.state != "active":
        text = f"{name} is not an active node with this key: enrol it again"
        raise ProblemError(403, "node_refused", text)
    replaced = replaced_expiry(request_pem)
    assert node.expires_at is not None, "an active node has a certificate"
    if replaced is not None and replaced < int(node.expires_at.timestamp()):
        return EnrolmentStatus(node, False)
    # Only the node itself can end the need for its signature, as after a downgrade.
    node.signed_at = (
        (node.signed_at or node.enrolled_at) if promises_signatures(request_pem) else None
    )
    return EnrolmentStatus(node, certify_again(change, authority, node))


def certify_again(change: Change, authority: Authority, node: Node) -> bool:
    """Give an active node a new certificate unless its own is recent, and return whether."""
    assert node.expires_at is not None, "an active node has a certificate"
    latest = min(change.now + CERTIFICATE_LIFETIME, authority.expires_at)
    is_last = node.expires_at < latest == authority.expires_at
    if latest - node.expires_at < RENEWAL_GAIN_MIN and not is_last:
        return False
    _certify(change, authority, node)
    return True


def approve(change: Change, authority: Authority, name: str) -> Node:
    """Let a pending node join.

    Raises:
        ProblemError: 404; 409, it is not pending.
    """
    node = change.find(Node, name)
    if node.state != "pending":
        raise conflict("node_not_pending", f"{name} is {node.state}, not pending")
    with change.to(node, "node_approved"):
        _certify(change, authority, node)
    return node


def expel(change: Change, name: str, state: str, *, bars_name: bool = True) -> Node:
    """Take all rights from a node; ``state`` is ``revoked`` or ``decommissioned``. If it
    ``bars_name``, the claims for the name end, and no other key gets it for the time being.

    Raises:
        ProblemError: 404.
    """
    # Claims are locked before their node, as in ``enrol``.
    own = (
        select(EnrolmentToken)
        .where(EnrolmentToken.node == name, EnrolmentToken.revoked_at.is_(None))
        .order_by(EnrolmentToken.id)
    )
    claims = change.transaction.scalars(own.with_for_update()).all() if bars_name else ()
    node = change.find(Node, name)
    for claim in claims:
        if claim.uses < claim.uses_max and change.now < claim.expires_at:
            revoke_enrolment_token(change, claim.id)
    if node.state != state:
        with change.to(node, f"node_{state}"):
            node.state, node.certificate, node.expires_at = state, None, None
            _revoke_certificates(change, node)
            of_node = (Certificate.node == name) & (Certificate.expires_at > change.now)
            if bars_name:
                barred = update(Certificate).where(of_node).values(is_barred=True)
                change.transaction.execute(barred)
    return node


def relabel(change: Change, node: Node, labels: dict[str, str]) -> None:
    """Give a node other labels."""
    with change.to(node, "node_relabelled"):
        node.labels = labels


def revoked_certificates(transaction: Transaction, now: datetime) -> list[tuple[str, datetime]]:
    """Return serial numbers and times of what is revoked and would still be valid."""
    query = select(Certificate).where(Certificate.revoked_at.is_not(None))
    rows = transaction.scalars(query.where(Certificate.expires_at > now))
    return [(row.serial, row.revoked_at) for row in rows if row.revoked_at is not None]


def newest_revocation(transaction: Transaction) -> tuple[int, datetime | None]:
    """Return what differs after each revocation: how many there are, and when the last one was."""
    revoked = select(func.count(), func.max(Certificate.revoked_at))
    count, newest = transaction.execute(revoked.where(Certificate.revoked_at.is_not(None))).one()
    return count, newest


def locked_out(transaction: Transaction) -> list[str]:
    """Return the names that a broker must give no rights, whatever certificate they show."""
    certified = select(Certificate.node)
    # Also a node that waits for approval again, and still holds a certificate.
    is_out = Node.state.in_(EXPELLED) | ((Node.state == "pending") & Node.name.in_(certified))
    strangers = certified.where(Certificate.node.not_in(select(Node.name)))
    return sorted(transaction.scalars(select(Node.name).where(is_out).union(strangers)))


def was_locked_out(transaction: Transaction, name: str) -> bool:
    """Tell whether an enrolled node's name may have been among the ``locked_out``."""
    entries = select(AuditEntry.action, AuditEntry.before).where(
        AuditEntry.kind == Node.noun(), AuditEntry.object == name
    )
    return any(
        action == "node_locked_out" or (action == "node_enrolled" and before is not None)
        for action, before in transaction.execute(entries)
    )


def lock_out_strangers(change: Change, heard: Collection[str]) -> None:
    """Lock out those of these names that we do not know, until they enrol. They have a certificate
    of ours all the same, as after a restore from an older backup; a row stands in for it.
    """
    nodes = select(Node.name).where(Node.name.in_(heard))
    certified = select(Certificate.node).where(Certificate.node.in_(heard))
    known = set(change.transaction.scalars(nodes.union(certified)))
    for name in sorted(set(heard) - known - RESERVED_NAMES):
        serial, until = secrets.token_hex(19).zfill(40), change.now + CERTIFICATE_LIFETIME
        change.transaction.add(
            Certificate(serial=serial, node=name, public_key="", expires_at=until)
        )
        change.record("node_locked_out", Node.noun(), name)


def forget_expired(transaction: Transaction, now: datetime) -> None:
    """Delete the rows of certificates that nobody can use any more."""
    transaction.execute(delete(Certificate).where(Certificate.expires_at <= now))


def _read(request_pem: str) -> tuple[str, ec.EllipticCurvePublicKey]:
    try:
        name, public_key = read_request(request_pem)
    except CredentialError as error:
        raise ProblemError(422, "request_invalid", str(error)) from error
    if not re.fullmatch(NAME_PATTERN, name) or name in RESERVED_NAMES:
        raise ProblemError(
            422,
            "name_invalid",
            f"{name!r} cannot be a node's name: use 1 to 64 letters, digits and . _ -, but not "
            f"{', '.join(sorted(RESERVED_NAMES))}",
        )
    return name, public_key


def _token_of(change: Change, text: str) -> EnrolmentToken:
    parts = text.split(".")
    claim = None
    if len(parts) == 4 and parts[0] == CLAIM_PREFIX:
        claim = change.transaction.get(EnrolmentToken, parts[1], with_for_update=True)
    if claim is None or not hmac.compare_digest(claim.digest, digest_of(parts[2])):
        raise ProblemError(
            403, "claim_refused", "this enrolment token does not exist: create another one"
        )
    return claim


def _check_token(claim: EnrolmentToken, name: str, now: datetime) -> None:
    reasons = (
        ("claim_revoked", "revoked", claim.revoked_at is not None),
        ("claim_expired", "expired", now >= claim.expires_at),
        ("claim_used_up", "used up", claim.uses >= claim.uses_max),
        ("claim_for_another", "for another node", claim.node not in (None, name)),
    )
    for code, text, applies in reasons:
        if applies:
            raise ProblemError(403, code, f"the enrolment token is {text}: create another one")


def _check_barred_certificates(change: Change, name: str, public_key: str) -> None:
    """A broker knows a node by its name. While another key that was expelled under this name has a
    certificate that is valid, the name must not get rights again, whatever its state is now.
    """
    query = select(func.max(Certificate.expires_at)).where(
        Certificate.node == name,
        Certificate.is_barred,
        Certificate.public_key != public_key,
        Certificate.expires_at > change.now,
    )
    expires_at = change.transaction.scalar(query)
    if expires_at is not None:
        raise conflict(
            "old_certificate_valid",
            f"{name} was removed from the fleet, and an old certificate with that name is valid "
            f"until {time_text(expires_at)}: enrol the new device under another name, or wait",
        )


def _certify(change: Change, authority: Authority, node: Node) -> None:
    _, public_key = read_request(node.request)
    issued = authority.issue_node(
        node.name, node.role, public_key, change.now, CERTIFICATE_LIFETIME
    )
    node.state, node.certificate, node.expires_at = "active", issued.pem, issued.expires_at
    change.transaction.add(
        Certificate(
            serial=issued.serial,
            node=node.name,
            public_key=node.public_key,
            expires_at=issued.expires_at,
        )
    )
    change.transaction.flush()


def _revoke_certificates(change: Change, node: Node) -> None:
    query = update(Certificate).where(
        Certificate.node == node.name,
        Certificate.expires_at > change.now,
        Certificate.revoked_at.is_(None),
    )
    change.transaction.execute(query.values(revoked_at=change.now))


def select_enrolment_tokens(
    cursor: str | None, now: datetime, *, is_usable: bool | None
) -> Select[EnrolmentToken]:
    """Select claims, newest first. A usable one is neither revoked nor expired nor used up."""
    query = newest_first(EnrolmentToken, cursor)
    if is_usable is not None:
        is_valid = and_(EnrolmentToken.revoked_at.is_(None), EnrolmentToken.expires_at > now)
        usable = and_(is_valid, EnrolmentToken.uses < EnrolmentToken.uses_max)
        query = query.where(usable if is_usable else not_(usable))
    return query
