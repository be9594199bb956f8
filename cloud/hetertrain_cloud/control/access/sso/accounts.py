"""The accounts of single sign-on users: their creation, role and end, and codes for terminals."""

import hashlib
import itertools
import re
import secrets
import unicodedata
from datetime import datetime, timedelta

from sqlalchemy import exists, select

from hetertrain_cloud.control.access import users
from hetertrain_cloud.control.access.sso.identity import PersonIdentity
from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.problems import ProblemError, conflict
from hetertrain_cloud.control.db.tables import LoginSession, User
from hetertrain_core.base.logging import get_logger

ACTOR = "single sign-on"
"""The audit trail's name for the provider's decisions. No user's name can contain a space."""
NAME_SUFFIX = ".sso"
"""People may choose their name at the provider, so it must not pass for a local account's."""
CODE_LIFETIME = timedelta(minutes=5)


def find(change: Change, identity: PersonIdentity) -> User | None:
    """Return an identity's account, locked, or None if it has none."""
    query = select(User).where(User.issuer == identity.issuer, User.subject == identity.subject)
    return change.transaction.scalars(query.with_for_update()).one_or_none()


def create(change: Change, identity: PersonIdentity, role: str) -> User:
    """Create an identity's account, under a free name that never changes.

    Raises:
        ProblemError: 409, there is no local admin yet.
    """
    if not users.has_users(change):
        text = "create the first local admin before anyone uses single sign-on"
        raise conflict("bootstrap_needed", text)
    user = User(
        name=_free_name(change, identity.nickname),
        password_hash="",
        role=role,
        created_at=change.now,
        issuer=identity.issuer,
        subject=identity.subject,
    )
    change.add(user, "user_created")
    return user


def _free_name(change: Change, nickname: str) -> str:
    letters = unicodedata.normalize("NFKD", nickname.partition("@")[0].casefold())
    stem = re.sub(r"[^a-z0-9._-]+", "-", letters.encode("ascii", "ignore").decode())
    stem = stem[:48].strip("._-") or "user"
    numbers = itertools.chain([""], (f"-{number}" for number in itertools.count(2)))
    names = (f"{stem}{number}{NAME_SUFFIX}" for number in numbers)
    return next(name for name in names if change.transaction.get(User, name) is None)


def confirm(
    change: Change, user: User, identity: PersonIdentity, role: str, asked_at: datetime
) -> None:
    """Record that the provider, when it was asked, gave a locked user this role.

    If it had omitted the user's groups under the same settings, their earlier access ends first.
    """
    if user.groups_omitted_for == identity.groups_request:
        end_access(change, user, "the user had no group for a time")
    user.groups_sent_for, user.groups_omitted_for = identity.groups_request, None
    user.confirmed_at, user.recheck_error = asked_at, None
    if user.role != role:
        with change.to(user, "user_changed"):
            user.role = role


def deny(change: Change, user: User, identity: PersonIdentity) -> None:
    """Take the access of a locked user whose identity has no role.

    Keycloak and Okta omit the groups claim for a user without groups. A wrong setting looks the
    same, so the user is only suspended until these settings have yielded the claim for some user.
    """
    has_worked = select(exists().where(User.groups_sent_for == identity.groups_request))
    if identity.groups is not None:
        end_access(change, user, "none of the user's groups has a role")
    elif identity.has_too_many_groups:
        _suspend(change, user, "the user has too many groups for the identity provider to send")
    elif change.transaction.scalar(has_worked):
        end_access(change, user, "the identity provider no longer sends groups for the user")
    else:
        user.groups_omitted_for = identity.groups_request
        _suspend(change, user, "the identity provider sent no groups claim")


def _suspend(change: Change, user: User, reason: str) -> None:
    if user.sso_grant is not None:
        user.confirmed_at = change.now - users.CONFIRMATION_LIFETIME
        note_failure(user, reason)


def note_failure(user: User, reason: str) -> None:
    """Record why a locked user could not be confirmed, for the alert and the log."""
    if reason != user.recheck_error:
        get_logger().warning("sso_recheck_failed", user=user.name, reason=reason)
    user.recheck_error = reason


def end_access(change: Change, user: User, reason: str) -> None:
    """End all sessions and API tokens of a locked user. The account stays, for the audit trail."""
    if user.confirmed_at is not None:
        user.sso_grant = user.confirmed_at = user.recheck_error = None
        change.note("access_ended", user, after={"reason": reason})
        users.log_out_everywhere(change, user)
        get_logger().info("sso_access_ended", user=user.name, reason=reason)


def issue_code(change: Change, user: User, challenge: str, identity: PersonIdentity) -> str:
    """Return a one-time code for the terminal whose verifier has the SHA-256 ``challenge``."""
    code = secrets.token_hex(16)
    pending = LoginSession(
        digest=_code_digest(code, challenge),
        user=user.name,
        expires_at=change.now + CODE_LIFETIME,
        authenticated_at=identity.authenticated_at,
    )
    change.transaction.add(pending)
    return code


def redeem_code(change: Change, code: str, verifier: str) -> tuple[LoginSession, str]:
    """Exchange a one-time code for a session and its secret.

    Raises:
        ProblemError: 401, the code is unknown, used, expired or another terminal's.
    """
    transaction, digest = change.transaction, _code_digest(code, users.digest_of(verifier))
    name = transaction.scalar(select(LoginSession.user).where(LoginSession.digest == digest))
    # The user's lock makes a concurrent request wait, and then find the code gone.
    user = None if name is None else change.find(User, name)
    pending = transaction.get(LoginSession, digest)
    if user is None or pending is None or change.now >= pending.expires_at:
        text = "the code is wrong, used or expired, or belongs to another login: start again"
        raise ProblemError(401, "credential_invalid", text)
    login = users.begin_session(change, user, pending.authenticated_at)
    users.log_out(transaction, digest)
    return login


def _code_digest(code: str, challenge: str) -> str:
    # A code is stored as a session, so whatever ends sessions also ends codes. Its hash function
    # differs from that of cookies, so no cookie can match it.
    return hashlib.sha3_256(f"{code} {challenge}".encode()).hexdigest()
