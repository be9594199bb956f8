"""Checks of what expires: claims, API tokens, single sign-on, certificates and the fleet CA."""

from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta

from sqlalchemy import select
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.alerts.catalogue import Alert, raised
from hetertrain_cloud.control.db.problems import some_names, time_text
from hetertrain_cloud.control.db.tables import EnrolmentToken, Token, User
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.schemas.system import Severity
from hetertrain_core.protocol.messages import GATEWAY_ROLE

SERVER_EXPIRY = timedelta(days=14)
"""Our own certificates are renewed with 30 days left."""
AUTHORITY_EXPIRY = timedelta(days=365)
"""Time enough for a vehicle that is parked for months to fetch the extended certificate."""
STANDING = timedelta(days=30)
"""A token or claim that was made for longer is taken to be in some program's settings."""
CLAIM_EXPIRY = timedelta(hours=24)
CLAIM_LEFT = 0.25
"""A claim is ending when only this share of its life is left: its maker knows how short it is."""


def check(transaction: Transaction, now: datetime) -> Iterator[Alert]:
    """Yield the alerts about claims and API tokens."""
    yield from _enrolment_tokens(transaction, now)
    yield from _standing_secrets(transaction, now)


def _enrolment_tokens(transaction: Transaction, now: datetime) -> Iterator[Alert]:
    query = select(EnrolmentToken).where(
        EnrolmentToken.uses == 0, EnrolmentToken.revoked_at.is_(None)
    )
    query = query.where(
        EnrolmentToken.expires_at > now, EnrolmentToken.expires_at < now + CLAIM_EXPIRY
    )
    for claim in (each for each in transaction.scalars(query) if is_ending(each, now)):
        whom = claim.node or ("gateways" if claim.role == GATEWAY_ROLE else "vehicles")
        labels = ", ".join(f"{key}={value}" for key, value in claim.labels.items())
        text = f"The enrolment token {claim.id} for {whom}" + (f" with {labels}" if labels else "")
        text += f" expires at {time_text(claim.expires_at)}, and nobody has used it."
        yield raised("claim_expiring", text, name=claim.id)


def is_ending(claim: EnrolmentToken, now: datetime) -> bool:
    """Tell whether little is left of a claim's life."""
    left = claim.expires_at - now
    return left <= min(CLAIM_EXPIRY, CLAIM_LEFT * (claim.expires_at - claim.created_at))


def _standing_secrets(transaction: Transaction, now: datetime) -> Iterator[Alert]:
    """Look for tokens and claims that programs rely on, and that end without a successor."""
    soon = now + SERVER_EXPIRY
    tokens = select(Token).where(Token.revoked_at.is_(None), Token.expires_at > now)
    last = {(t.user, t.label): t for t in transaction.scalars(tokens.order_by(Token.expires_at))}
    for token in last.values():
        is_standing = token.created_at + STANDING < token.expires_at
        # One that was made with a login ends with that, however long it was asked for.
        is_cut_short = token.parent is not None and token.created_at < now - SERVER_EXPIRY / 2
        if (is_standing or is_cut_short) and token.expires_at < soon:
            text = f"The API token {token.id} expires at {time_text(token.expires_at)}."
            yield raised("token_expiring", text, name=token.id)
    claims = select(EnrolmentToken).where(
        EnrolmentToken.revoked_at.is_(None), EnrolmentToken.expires_at > now
    )
    claims = claims.where(
        EnrolmentToken.node.is_(None), EnrolmentToken.uses < EnrolmentToken.uses_max
    )
    found = transaction.scalars(claims.order_by(EnrolmentToken.expires_at))
    for claim in {(c.role, frozenset(c.labels.items())): c for c in found}.values():
        if claim.uses and claim.created_at + STANDING < claim.expires_at < soon:
            text = (
                f"The enrolment token {claim.id} is in use, and expires at "
                f"{time_text(claim.expires_at)}."
            )
            advice = "Create another one for the nodes that are still to come, or revoke this one."
            yield raised("claim_expiring", text, name=claim.id, advice=advice)


def check_sso(plane: ControlPlane, transaction: Transaction) -> Iterator[Alert]:
    """Yield an alert while rechecks of single sign-on users fail."""
    if plane.sso is None:
        return
    failed = select(User).where(
        User.issuer == plane.sso.settings.sso_issuer, User.recheck_error.is_not(None)
    )
    if found := transaction.scalars(failed.order_by(User.rechecked_at.desc())).all():
        names = some_names(sorted(user.name for user in found))
        text = f"Single sign-on could not confirm {names}: {found[0].recheck_error}."
        yield raised("sso_recheck_failed", text)


def check_certificates(plane: ControlPlane, now: datetime) -> Iterator[Alert]:
    """Yield the alerts about the fleet CA and the certificates of cloud and brokers."""
    yield from certificate_alerts(plane.authority.expires_at, plane.own_expiries(), now)
    if plane.renewal_error:
        yield raised("renewal_failed", f"A certificate was not renewed: {plane.renewal_error}.")
    for name, presented in plane.broker_certificates().items():
        yield from _expiring("broker_certificate_expiring", name, presented.expires_at, now)
        if presented.error and not plane.live.broker_error:
            text = f"The certificate of {name} cannot be checked: {presented.error}."
            yield raised("certificate_unchecked", text, name=name)


def _expiring(code: str, name: str, at: datetime | None, now: datetime) -> Iterator[Alert]:
    if at is not None and at < now + SERVER_EXPIRY:
        severity: Severity = "critical" if at < now + SERVER_EXPIRY / 2 else "warning"
        text = f"The certificate of {name} {'expires' if at > now else 'expired'} at"
        yield raised(code, f"{text} {time_text(at)}.", name=name, severity=severity)


def certificate_alerts(
    authority: datetime, servers: Mapping[str, datetime | None], now: datetime
) -> Iterator[Alert]:
    """Look at when the authority and the cloud's own certificates expire; None: there is none."""
    if authority < now + AUTHORITY_EXPIRY:
        severity: Severity = "critical" if authority < now + SERVER_EXPIRY else "warning"
        text = f"The fleet's authority expires at {time_text(authority)}."
        yield raised("authority_expiring", text, severity=severity)
    for name, at in servers.items():
        yield from _expiring("server_certificate_expiring", name, at, now)
