"""Users, sessions, API tokens, and what each user keeps; and the first admin."""

from __future__ import annotations

import hmac
import math
from datetime import timedelta
from typing import Annotated

from fastapi import APIRouter, Depends, Path, Query, Request, Response
from pydantic import Field, StringConstraints
from sqlalchemy import select

from hetertrain.logging import get_logger
from hetertrain_cloud.control import users
from hetertrain_cloud.control.api.convention import (
    SESSION_COOKIE,
    Caller,
    IfMatch,
    Limit,
    NameCursor,
    Plane,
    check_revision,
    listed,
    needs,
    newest_first,
    plane_of,
    set_etag,
    set_session_cookie,
)
from hetertrain_cloud.control.api.limits import caller_network, limited, limiter_of
from hetertrain_cloud.control.db.database import find
from hetertrain_cloud.control.db.problems import ProblemError, conflict, many
from hetertrain_cloud.control.db.tables import Session, Token, User
from hetertrain_cloud.control.users import NewToken, Principal
from hetertrain_cloud.schemas.fields import Body, Name, Title, like
from hetertrain_cloud.schemas.pages import Page
from hetertrain_cloud.schemas.users import (
    Filters,
    FilterShown,
    Me,
    SessionShown,
    TokenMade,
    TokenShown,
    UserRole,
    UserShown,
)

LOGINS_PER_MINUTE = 20
GUESSES_MAX, GUESS_SECONDS = 5, 900.0
"""Most wrong passwords for one name, from one address, in this time."""
Password = Annotated[
    str,
    StringConstraints(min_length=12, max_length=128),
    like(r"[^\x00-\x1f\x7f]+", "characters on one line"),
    Field(examples=["correct horse battery"]),
]
GivenPassword = Annotated[str, StringConstraints(max_length=128)]
OwnPassword = Annotated[
    GivenPassword,
    Field(
        description="the password of the user who asks: a credential alone changes no user. A "
        "single sign-on user sends an empty text, in a session with `has_recent_login`"
    ),
]
router = APIRouter(prefix="/api/v1", tags=["users"])


class NewUser(Body):
    """A new user."""

    own_password: OwnPassword
    name: Name
    password: Password
    role: UserRole


class UserChange(Body):
    """What is to be changed; what is absent stays."""

    own_password: OwnPassword
    role: UserRole | None = None
    is_active: bool | None = None
    password: Password | None = None


class FirstAdmin(Body):
    """The first admin, for whoever can read the one-time token on the server."""

    token: GivenPassword
    name: Name
    password: Password


class Credentials(Body):
    """A name and a password."""

    name: Name
    password: GivenPassword


class PasswordChange(Body):
    """Another password of one's own."""

    old: GivenPassword = Field(description="the current password")
    new: Password


class FilterChange(Body):
    """What a filter is to be."""

    query: Annotated[
        str,
        like(r"[A-Za-z0-9._~!$'()*+,;:@/?%=&-]{0,1000}", "a URL's query string, after the ?"),
        Field(examples=["state=active"]),
    ]


@router.post(
    "/bootstrap", status_code=201, dependencies=[Depends(limited("bootstrap", LOGINS_PER_MINUTE))]
)
def create_first_admin(body: FirstAdmin, plane: Plane, request: Request) -> UserShown:
    """Create the first admin, with the one-time token that the server wrote at its first start."""
    expected = plane.bootstrap_token() or ""
    is_token = hmac.compare_digest(expected.encode(), body.token.encode()) and bool(expected)
    password_hash = users.hash_password(body.password) if is_token else ""
    with plane.change("bootstrap") as change:
        if users.has_users(change):
            raise conflict("bootstrap_done", "there is an admin already: ask them for an account")
        if not is_token:
            text = "read the token from bootstrap-token in the control plane's state directory"
            raise ProblemError(403, "bootstrap_refused", text)
        user = users.create_user(change, body.name, password_hash, "admin")
    plane.bootstrap_file.unlink(missing_ok=True)
    return _shown(request, user)


@router.post(
    "/sessions", status_code=201, dependencies=[Depends(limited("login", LOGINS_PER_MINUTE))]
)
def log_in(body: Credentials, plane: Plane, request: Request, response: Response) -> SessionShown:
    """Log in; the answer sets a cookie."""
    user, login = _prove(request, body.name, body.password), None
    if user is not None:
        with plane.change(user.name) as change:
            login = users.log_in(change, user)
    if login is None:
        raise ProblemError(401, "credential_invalid", "the name or the password is wrong")
    return show_session(response, *login)


def show_session(response: Response, session: Session, secret: str) -> SessionShown:
    """Set the cookie of a new session, and return the answer's body."""
    set_session_cookie(response, secret)
    return SessionShown(
        csrf_token=users.csrf_token_of(session.digest), expires_at=session.expires_at
    )


def _guesses_at(name: str) -> str:
    """Return the kind under which the limiter counts wrong passwords for a name."""
    return f"password {name}"


def _shown(request: Request, user: User) -> UserShown:
    seconds = limiter_of(request).longest_wait(_guesses_at(user.name), GUESSES_MAX, GUESS_SECONDS)
    now = plane_of(request).now()
    is_confirmed = None if user.issuer is None else users.is_confirmed(user, now)
    until = now + timedelta(seconds=seconds) if seconds else None
    return UserShown.of(user, locked_until=until, is_confirmed=is_confirmed)


def _prove(request: Request, name: str, password: str) -> User | None:
    """Return the active user with this password; None: it is wrong.

    Guesses are counted by name and address, whether or not there is such a user. So a stranger
    learns no names, and locks nobody out.

    Raises:
        ProblemError: 429, too many were wrong, or too many are compared at this moment.
    """
    plane, limiter = plane_of(request), limiter_of(request)
    address = caller_network(request)
    with users.room_to_compare():
        guess = (_guesses_at(name), address)
        wait_seconds = limiter.take(*guess, GUESSES_MAX, GUESS_SECONDS)
        if wait_seconds:
            minutes = many(math.ceil(wait_seconds / 60), "minute")
            text = f"too many wrong passwords from your address: try again in {minutes}"
            raise ProblemError(429, "guesses_used_up", text, wait_seconds)
        with plane.database.read() as transaction:
            user = transaction.get(User, name)
        is_right = users.is_password(user, password)
    if user is None or not (is_right and user.is_active):
        get_logger().warning("password_refused", user=user and user.name, address=address)
        return None
    limiter.give_back(*guess)
    return user


@router.delete("/sessions/current", status_code=204)
def log_out(caller: Caller, plane: Plane, response: Response) -> None:
    """Log out."""
    if caller.session is not None:
        with plane.database.begin() as transaction:
            users.log_out(transaction, caller.session)
        response.delete_cookie(SESSION_COOKIE, path="/")


@router.get("/me")
def who_am_i(caller: Caller) -> Me:
    """Say who calls, and what they may do."""
    csrf_token = caller.session and users.csrf_token_of(caller.session)
    return Me.of(caller, rights=sorted(caller.rights), csrf_token=csrf_token)


@router.put("/me/password", status_code=204)
def change_own_password(
    body: PasswordChange, caller: Caller, plane: Plane, request: Request
) -> None:
    """Change one's own password, in a session. All other sessions end, and all API tokens."""
    if caller.issuer is not None:
        text = "you use single sign-on: change your password at the identity provider"
        raise conflict("user_managed_by_provider", text)
    if caller.session is None:
        raise conflict("session_needed", "log in to change your password: a token cannot")
    user, is_changed = _prove(request, caller.name, body.old), False
    if user is not None:
        password_hash = users.hash_password(body.new)
        with plane.change(caller.name) as change:
            is_changed = users.change_own_password(change, user, password_hash, caller.session)
    if not is_changed:
        raise conflict("password_wrong", "that is not your present password")


@router.get("/users", dependencies=[needs("users:read")])
def list_users(
    plane: Plane, request: Request, limit: Limit = 50, cursor: NameCursor = None
) -> Page[UserShown]:
    """List users, by name."""
    query = select(User).order_by(User.name).where(User.name > (cursor or ""))
    return listed(plane, query, limit, "name", lambda user: _shown(request, user))


@router.post("/users", status_code=201, dependencies=[needs("users:write")])
def create_user(body: NewUser, caller: Caller, plane: Plane, request: Request) -> UserShown:
    """Add a user."""
    _require_password(request, caller, body.own_password)
    password_hash = users.hash_password(body.password)
    with plane.change(caller.name) as change:
        user = users.create_user(change, body.name, password_hash, body.role)
    return _shown(request, user)


def _require_password(request: Request, caller: Principal, password: str) -> None:
    """Insist on the caller's password. A token that is kept in a file, or a session that was left
    open, must not be enough to take the control plane over for good. A single sign-on user has no
    password here, and needs a recent login at the provider instead.
    """
    if caller.issuer is not None:
        if not caller.has_recent_login:
            text = "changing users needs a login at the identity provider in the last five minutes"
            raise ProblemError(403, "sso_login_needed", text)
    elif _prove(request, caller.name, password) is None:
        raise conflict("password_wrong", "own_password is not your password: nothing was changed")


UserName = Annotated[Name, Path(description="the user's name")]


@router.get("/users/{name}", dependencies=[needs("users:read")])
def show_user(name: UserName, plane: Plane, request: Request, response: Response) -> UserShown:
    """Show a user."""
    with plane.database.read() as transaction:
        user = find(transaction, User, name)
    set_etag(response, user.revision)
    return _shown(request, user)


@router.patch("/users/{name}", dependencies=[needs("users:write")])
def change_user(
    name: UserName,
    body: UserChange,
    caller: Caller,
    plane: Plane,
    request: Request,
    response: Response,
    if_match: IfMatch = None,
) -> UserShown:
    """Change a user's role or password, or whether they may log in."""
    _require_password(request, caller, body.own_password)
    password_hash = None if body.password is None else users.hash_password(body.password)
    with plane.change(caller.name) as change:
        user = change.find(User, name)
        check_revision(if_match, user.revision)
        users.change_user(
            change, user, role=body.role, is_active=body.is_active, password_hash=password_hash
        )
    if password_hash is not None:
        limiter_of(request).forget(_guesses_at(name))
    set_etag(response, user.revision)
    return _shown(request, user)


@router.get("/tokens")
def list_tokens(
    caller: Caller,
    plane: Plane,
    user: Annotated[Name | None, Query(description="filter by user")] = None,
    limit: Limit = 50,
    cursor: NameCursor = None,
) -> Page[TokenShown]:
    """List one's own API tokens, newest first; an admin sees all."""
    query = newest_first(Token, cursor)
    if "users:read" not in caller.rights:
        query = query.where(Token.user == caller.name)
    if user is not None:
        query = query.where(Token.user == user)
    return listed(plane, query, limit, "id", TokenShown)


@router.post("/tokens", status_code=201)
def create_token(body: NewToken, caller: Caller, plane: Plane) -> TokenMade:
    """Make an API token with some of one's own rights."""
    with plane.change(caller.name) as change:
        token, secret = users.create_token(change, caller, body)
    return TokenMade(token=TokenShown.of(token), secret=secret)


@router.delete("/tokens/{identifier}", status_code=204)
def revoke_token(identifier: Name, caller: Caller, plane: Plane) -> None:
    """Revoke an API token."""
    with plane.change(caller.name) as change:
        users.revoke_token(change, caller, identifier)


@router.get("/me/filters", dependencies=[needs("nodes:read")])
def list_filters(caller: Caller, plane: Plane) -> Filters:
    """List one's own saved filters."""
    with plane.database.read() as transaction:
        rows = users.filters_of(transaction, caller.name)
    return Filters(items=[FilterShown.of(row) for row in rows])


FilterName = Annotated[Title, Path(description="the filter's name")]


@router.put("/me/filters/{name}", dependencies=[needs("nodes:read")])
def save_filter(name: FilterName, body: FilterChange, caller: Caller, plane: Plane) -> FilterShown:
    """Save a filter, in place of one's own of the same name; in a session, not with a token."""
    _require_session(caller)
    with plane.change(caller.name) as change:
        row = users.save_filter(change, name, body.query)
    return FilterShown.of(row)


@router.delete("/me/filters/{name}", status_code=204, dependencies=[needs("nodes:read")])
def delete_filter(name: FilterName, caller: Caller, plane: Plane) -> None:
    """Delete one of one's own filters; in a session, not with a token."""
    _require_session(caller)
    with plane.change(caller.name) as change:
        users.delete_filter(change, name)


def _require_session(caller: Principal) -> None:
    """Insist that a person asks: a token is given to a program, for something else."""
    if caller.token is not None:
        text = "a token cannot change saved filters: log in at /api/v1/sessions"
        raise ProblemError(403, "login_needed", text)
