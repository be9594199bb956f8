"""Who may use the control plane, and what each may do: users, sessions, API tokens, saved filters.

A role is a set of rights. A token has some of its user's rights, for as long as the user has them.
Only digests of secrets are stored: passwords by argon2id, random ones by SHA-256.
"""

import hashlib
import hmac
import secrets
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Literal

from argon2 import PasswordHasher
from argon2.exceptions import VerificationError
from pydantic import Field
from sqlalchemy import Select, delete, func, select, update
from sqlalchemy.orm import Session as Transaction

from hetertrain_cloud.control.db.audit import Change
from hetertrain_cloud.control.db.pages import newest_first
from hetertrain_cloud.control.db.problems import ProblemError, conflict, not_found
from hetertrain_cloud.control.db.tables import AuditHead, LoginSession, SavedFilter, Token, User
from hetertrain_cloud.schemas.fields import Body, Line, Word
from hetertrain_cloud.schemas.users import FILTERS_MAX

_KINDS = ("nodes", "claims", "jobs", "versions", "metrics", "releases")
_READ = frozenset(f"{kind}:read" for kind in _KINDS)
_RELEASE = frozenset({"releases:write", "releases:rollback", "audit:read"})
_OPERATE = _READ | {f"{kind}:write" for kind in ("nodes", "claims", "jobs", "versions")}
_OPERATE |= {f"{kind}:read" for kind in ("audit", "settings", "logs")} | {"releases:rollback"}
ROLES: dict[str, frozenset[str]] = {
    "viewer": _READ,
    "operator": _OPERATE,
    "releaser": _READ | _RELEASE,
    "admin": _OPERATE | _RELEASE | {"users:read", "users:write"},
}
"""The rights of each role."""
RIGHTS = frozenset[str]().union(*ROLES.values())
SESSION_HOURS = 8
CONFIRMATION_LIFETIME = timedelta(minutes=15)
"""A single sign-on user's credentials work for this long after the provider's last confirmation."""
RECENT_LOGIN = timedelta(minutes=5)
"""A login at the provider within this time takes the place of an admin's own password."""
TOKEN_PREFIX = "htt"  # noqa: S105  # says what it is, and is no secret
COMPARED_MAX = 4
"""Most passwords compared at a time: each takes 64 MiB, and anybody may ask for it."""


@dataclass(frozen=True, slots=True)
class Principal:
    """Who makes a request, and what they may do."""

    name: str
    rights: frozenset[str]
    token: str | None = None
    """The API token of the request, if it has one."""
    expires_at: datetime | None = None
    """When that token does."""
    session: str | None = None
    """The digest of the request's session, if it has one."""
    issuer: str | None = None
    """The identity provider of a single sign-on user, or None for a local account."""
    has_recent_login: bool = False
    """Whether the session's user entered credentials at the provider within ``RECENT_LOGIN``."""
    withheld: frozenset[str] = frozenset()
    """The rights of the user's role that the request's token lacks."""
    role: str = ""

    def require(self, *rights: str) -> None:
        """Insist on some rights.

        Raises:
            RightMissingError: it names those that the role lacks, or else those that the token
                lacks, because another token would not help in the first case.
        """
        lacking = sorted(set(rights) - self.rights)
        if beyond := [right for right in lacking if right not in self.withheld]:
            roles = " or ".join(name for name, has in ROLES.items() if has >= set(rights))
            raise RightMissingError(
                "role",
                f"{self.name} needs {_named(beyond)}, which the role {self.role} lacks: ask an "
                f"admin for the role {roles}",
            )
        if lacking:
            raise RightMissingError(
                "token",
                f"this token's scopes lack {_named(lacking)}, which {self.name}'s role {self.role} "
                "has. Run hetertrain login again, or create a token with more scopes",
            )


class RightMissingError(ProblemError):
    """The user's role, or the token's scopes, lack a right."""

    def __init__(self, lacking_in: Literal["role", "token"], detail: str) -> None:
        super().__init__(403, "right_missing", detail)
        self.lacking_in = lacking_in


def _named(rights: Sequence[str]) -> str:
    return f"the right{'s' * (len(rights) > 1)} {', '.join(rights)}"


def digest_of(secret: str) -> str:
    """Return what is stored of a random secret."""
    return hashlib.sha256(secret.encode()).hexdigest()


def csrf_token_of(session: str) -> str:
    """Return the CSRF token of the session with this digest; it reveals neither that nor the
    session's secret.
    """
    return digest_of(f"csrf {session}")


_hasher = PasswordHasher()
_room = threading.BoundedSemaphore(COMPARED_MAX)


def hash_password(password: str) -> str:
    """Return what is stored of a password. Slow on purpose: never do it in a transaction."""
    return _hasher.hash(password)


@contextmanager
def room_to_compare() -> Iterator[None]:
    """Hold one of the few places to compare a password.

    Raises:
        ProblemError: 429, all are taken.
    """
    if not _room.acquire(blocking=False):
        text = "many users are logging in right now: try again in a second"
        raise ProblemError(429, "too_often", text, 1)
    try:
        yield
    finally:
        _room.release()


def is_password(user: User | None, password: str) -> bool:
    """Tell whether a password is the user's; as slow as ``hash_password``, also for no user."""
    if user is None or user.issuer is not None:
        hash_password(password)  # The same work, so that timing does not tell which names exist.
        return False
    try:
        return _hasher.verify(user.password_hash, password)
    except VerificationError:
        return False


def _lock_accounts(change: Change) -> None:
    """Wait for other changes. Sessions and tokens are locked only after this, several at once:
    locked before it, they could deadlock.
    """
    change.transaction.scalars(select(AuditHead).with_for_update()).one()


def has_users(change: Change) -> bool:
    """Tell whether there is a user; nobody else creates one before the end of the change."""
    _lock_accounts(change)
    return change.transaction.scalars(select(User.name).limit(1)).first() is not None


def create_user(change: Change, name: str, password_hash: str, role: str) -> User:
    """Add a user.

    Raises:
        ProblemError: 409, the name is taken.
    """
    if change.transaction.get(User, name) is not None:
        raise conflict("user_exists", f"there is already a user {name}: choose another name")
    user = User(name=name, password_hash=password_hash, role=role, created_at=change.now)
    change.add(user, "user_created")
    return user


def change_user(
    change: Change,
    user: User,
    *,
    role: str | None,
    is_active: bool | None,
    password_hash: str | None,
) -> None:
    """Change what is given. A new password or a closed account ends all sessions and tokens.

    Raises:
        ProblemError: 409, it is the last active local admin, or the identity provider decides.
    """
    if user.issuer is not None and (password_hash is not None or role not in (None, user.role)):
        text = f"{user.name} uses single sign-on: change groups and password at the provider"
        raise conflict("user_managed_by_provider", text)
    _lock_accounts(change)  # Or two admins could take each other's role away at once.
    also = {} if password_hash is None else {"password": "changed"}
    with change.to(user, "user_changed", **also):
        user.role = user.role if role is None else role
        user.is_active = user.is_active if is_active is None else is_active
        user.password_hash = password_hash or user.password_hash
    admins = select(User.name).where(User.role == "admin", User.is_active, User.issuer.is_(None))
    if change.transaction.scalars(admins.limit(1)).first() is None:
        text = "this is the last admin with a password: make another local user an admin first"
        raise conflict("last_admin", text)
    if password_hash is not None or not user.is_active:
        log_out_everywhere(change, user)


def change_own_password(change: Change, proven: User, password_hash: str, session: str) -> bool:
    """Give a user whose password was compared another one; False: it has changed since.

    All other sessions of the user end, and all tokens: whoever knew the old password may have made
    them.
    """
    user = _still(change, proven)
    if user is None:
        return False
    _lock_accounts(change)
    user.password_hash = password_hash
    user.revision += 1
    log_out_everywhere(change, user, but=session)
    change.note("password_changed", user)
    return True


def log_out_everywhere(change: Change, user: User, but: str = "") -> None:
    """End a user's API tokens, and all sessions except the one with the digest ``but``."""
    sessions = (LoginSession.user == user.name) & (LoginSession.digest != but)
    change.transaction.execute(delete(LoginSession).where(sessions))
    tokens = select(Token.id).where(Token.user == user.name)
    _revoke_all(change, list(change.transaction.scalars(tokens)))


def _still(change: Change, proven: User) -> User | None:
    """Return a user, locked, whose password was compared before; None: it has changed since."""
    user = change.transaction.get(User, proven.name, with_for_update=True)
    is_same = user is not None and user.password_hash == proven.password_hash
    return user if is_same and user is not None and user.is_active else None


def log_in(change: Change, proven: User) -> tuple[LoginSession, str] | None:
    """Begin a session of a user whose password was compared; None: it has changed since.

    Returns the session and its secret, which is shown only now.
    """
    user = _still(change, proven)
    return None if user is None else begin_session(change, user)


def begin_session(
    change: Change, user: User, authenticated_at: datetime | None = None
) -> tuple[LoginSession, str]:
    """Return a new session and its secret, for a locked user who has been authenticated.

    ``authenticated_at`` is when the identity provider last asked the user for credentials.
    """
    _lock_accounts(change)
    change.transaction.execute(delete(LoginSession).where(LoginSession.expires_at < change.now))
    secret = secrets.token_urlsafe(32)
    expires_at = change.now + timedelta(hours=SESSION_HOURS)
    session = LoginSession(
        digest=digest_of(secret),
        user=user.name,
        expires_at=expires_at,
        authenticated_at=authenticated_at,
    )
    change.transaction.add(session)
    replace(change, actor=user.name).note("logged_in", user)
    return session, secret


def log_out(transaction: Transaction, session: str) -> None:
    """End the session with this digest."""
    transaction.execute(delete(LoginSession).where(LoginSession.digest == session))


def by_session(transaction: Transaction, secret: str, now: datetime) -> Principal | None:
    """Return whose session it is; None: it is unknown or has expired."""
    session = transaction.get(LoginSession, digest_of(secret))
    if session is None or now >= session.expires_at:
        return None
    user = transaction.get(User, session.user)
    if user is None or not user.is_active or not is_confirmed(user, now):
        return None
    return Principal(
        user.name,
        ROLES[user.role],
        session=session.digest,
        issuer=user.issuer,
        has_recent_login=is_recent(session.authenticated_at, now),
        role=user.role,
    )


def is_confirmed(user: User, now: datetime) -> bool:
    """Tell whether a user is local, or was confirmed by the identity provider recently enough."""
    return user.issuer is None or is_recent(user.confirmed_at, now, CONFIRMATION_LIFETIME)


def is_recent(at: datetime | None, now: datetime, limit: timedelta = RECENT_LOGIN) -> bool:
    """Tell whether a time is known and within ``limit`` of now. Another clock may be ahead."""
    return at is not None and abs(now - at) < limit


def is_still_in(transaction: Transaction, caller: Principal, now: datetime) -> bool:
    """Tell whether the session or token of a request is still valid."""
    if caller.issuer is not None and not is_confirmed(transaction.get_one(User, caller.name), now):
        return False
    if caller.token is not None:
        token = transaction.get(Token, caller.token)
        return token is not None and token.revoked_at is None and now < token.expires_at
    session = transaction.get(LoginSession, caller.session)
    return session is not None and now < session.expires_at


class NewToken(Body):
    """A new API token of one's own."""

    label: Line = Field(examples=["nightly job"])
    scopes: list[Word] = Field(
        min_length=1,
        max_length=32,
        description=f"its rights, of: {', '.join(sorted(RIGHTS))}",
        examples=[["nodes:read", "jobs:write"]],
    )
    days: int = Field(90, ge=1, le=366, description="validity period")


def create_token(change: Change, owner: Principal, wanted: NewToken) -> tuple[Token, str]:
    """Make an API token; return it and its text, which is shown only now. A token that is made
    with another one expires with it, and is revoked with it.

    Raises:
        ProblemError: 403, its owner lacks one of the rights; 422, there is no such right; 401,
            what it is made with has ended.
    """
    # What ends all that a user has waits for this lock, so it also ends what is made now.
    change.transaction.get(User, owner.name, with_for_update=True)
    if not is_still_in(change.transaction, owner, change.now):
        raise ProblemError(401, "credential_invalid", "your session or token has ended: log in")
    if unknown := sorted(set(wanted.scopes) - RIGHTS):
        text = f"scopes: there is no right {unknown[0]}. The rights are {', '.join(sorted(RIGHTS))}"
        raise ProblemError(422, "request_invalid", text)
    owner.require(*wanted.scopes)
    expires_at = change.now + timedelta(days=wanted.days)
    secret = secrets.token_urlsafe(32)
    token = Token(
        parent=owner.token,
        id=secrets.token_hex(8),
        digest=digest_of(secret),
        user=owner.name,
        label=wanted.label,
        scopes=sorted(set(wanted.scopes)),
        created_at=change.now,
        expires_at=min(expires_at, owner.expires_at or expires_at),
    )
    change.add(token, "token_created")
    return token, f"{TOKEN_PREFIX}_{token.id}_{secret}"


def by_token(transaction: Transaction, text: str, now: datetime) -> Principal | None:
    """Return whose API token it is; None: it is unknown, revoked or has expired.

    Raises:
        ProblemError: 401, the token is suspended until the identity provider confirms its user.
    """
    prefix, _, rest = text.partition("_")
    identifier, _, secret = rest.partition("_")
    token = transaction.get(Token, identifier) if prefix == TOKEN_PREFIX else None
    if token is None or not hmac.compare_digest(token.digest, digest_of(secret)):
        return None
    user = transaction.get(User, token.user)
    if user is None or not user.is_active or token.revoked_at is not None:
        return None
    if now >= token.expires_at:
        return None
    if not is_confirmed(user, now):
        detail = (
            f"the identity provider has not confirmed {user.name} recently: run hetertrain login "
            "--sso, or use a local account while the provider is down"
        )
        raise ProblemError(401, "sso_unconfirmed", detail)
    scopes = set(token.scopes)
    if "releases:write" in scopes:  # Whoever may release a model may also roll it back.
        scopes.add("releases:rollback")
    rights, withheld = ROLES[user.role] & scopes, ROLES[user.role] - scopes
    return Principal(
        user.name,
        rights,
        token.id,
        token.expires_at,
        issuer=user.issuer,
        withheld=withheld,
        role=user.role,
    )


def revoke_token(change: Change, caller: Principal, identifier: str) -> None:
    """Revoke a token and all that were made with it: one's own, or anybody's as an admin. A token
    may revoke itself, and what was made with it.

    Raises:
        ProblemError: 404.
    """
    token = change.transaction.get(Token, identifier)
    is_own = token is not None and token.user == caller.name
    if caller.token is not None:
        is_own = is_own and token is not None and caller.token in (token.id, token.parent)
    if token is None or not (is_own or "users:write" in caller.rights):
        raise not_found("token", identifier)
    if token.revoked_at is None:
        _lock_accounts(change)
        _revoke_all(change, [token.id])
        change.note("token_revoked", token, before={"label": token.label})


def _revoke_all(change: Change, identifiers: list[str]) -> None:
    """Revoke tokens, what was made with them, and so on."""
    while identifiers:
        chosen = Token.id.in_(identifiers) & Token.revoked_at.is_(None)
        change.transaction.execute(update(Token).where(chosen).values(revoked_at=change.now))
        made = select(Token.id).where(Token.parent.in_(identifiers), Token.revoked_at.is_(None))
        identifiers = list(change.transaction.scalars(made))


def filters_of(transaction: Transaction, user: str) -> Sequence[SavedFilter]:
    """Return a user's filters, by name."""
    query = select(SavedFilter).where(SavedFilter.user == user).order_by(SavedFilter.name)
    return transaction.scalars(query).all()


def save_filter(change: Change, name: str, query: str) -> SavedFilter:
    """Save a filter of the user who makes the change, in place of one of the same name.

    Raises:
        ProblemError: 409, the user has too many.
    """
    # One at a time for each user, or two requests could pass the limit at once.
    change.find(User, change.actor)
    row = change.transaction.get(SavedFilter, (change.actor, name))
    if row is None:
        count = (
            select(func.count()).select_from(SavedFilter).where(SavedFilter.user == change.actor)
        )
        if (change.transaction.scalar(count) or 0) >= FILTERS_MAX:
            text = f"you have {FILTERS_MAX} filters, which is the limit: delete one first"
            raise conflict("filters_too_many", text)
        row = SavedFilter(user=change.actor, name=name)
        change.transaction.add(row)
    row.query, row.changed_at = query, change.now
    return row


def delete_filter(change: Change, name: str) -> None:
    """Delete a filter of the user who makes the change.

    Raises:
        ProblemError: 404.
    """
    row = change.transaction.get(SavedFilter, (change.actor, name))
    if row is None:
        raise not_found("filter", name)
    change.transaction.delete(row)


def tokens_query(caller: Principal, user: str | None, cursor: str | None) -> Select[Token]:
    """Select the API tokens that the caller may see, newest first, optionally of one ``user``."""
    query = newest_first(Token, cursor)
    if "users:read" not in caller.rights:
        query = query.where(Token.user == caller.name)
    if user is not None:
        query = query.where(Token.user == user)
    return query
