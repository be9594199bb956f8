"""Users, sessions, API tokens, and what each user keeps; and the first admin."""

from datetime import timedelta
from typing import Annotated

from fastapi import Depends, Path, Query, Request, Response
from pydantic import Field, StringConstraints

from hetertrain_cloud.client import routes
from hetertrain_cloud.control.access import users
from hetertrain_cloud.control.access.users import NewToken, Principal
from hetertrain_cloud.control.api.convention import (
    SESSION_COOKIE,
    Caller,
    IfMatch,
    Limit,
    NameCursor,
    Plane,
    Router,
    needs,
    plane_of,
    set_etag,
    set_session_cookie,
)
from hetertrain_cloud.control.api.limits import caller_network, limited, limiter_of
from hetertrain_cloud.control.db.pages import by_name, listed
from hetertrain_cloud.control.db.problems import ProblemError, check_revision
from hetertrain_cloud.control.db.tables import LoginSession, User
from hetertrain_cloud.control.operations import logins
from hetertrain_cloud.control.operations.logins import GUESS_SECONDS, GUESSES_MAX, guesses_at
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
        description="the caller's own password, because a session or token alone cannot change "
        "users. A single sign-on user sends an empty text, in a session with `has_recent_login`"
    ),
]
TokenId = Annotated[Name, Path(description="the API token's `id`")]
router = Router("users")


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


@router.serve(
    routes.create_first_admin, Depends(limited("bootstrap", LOGINS_PER_MINUTE)), status_code=201
)
def create_first_admin(body: FirstAdmin, plane: Plane, request: Request) -> UserShown:
    """Create the first admin, with the one-time token that the server wrote at its first start."""
    return _shown(request, logins.create_first_admin(plane, body.token, body.name, body.password))


@router.serve(routes.log_in, Depends(limited("login", LOGINS_PER_MINUTE)), status_code=201)
def log_in(body: Credentials, request: Request, response: Response) -> SessionShown:
    """Log in; the answer sets a cookie."""
    return show_session(response, *_passwords(request).log_in(body.name, body.password))


def show_session(response: Response, session: LoginSession, secret: str) -> SessionShown:
    """Set the cookie of a new session, and return the answer's body."""
    set_session_cookie(response, secret)
    return SessionShown(
        csrf_token=users.csrf_token_of(session.digest), expires_at=session.expires_at
    )


def _passwords(request: Request) -> logins.Passwords:
    return logins.Passwords(plane_of(request).stores, limiter_of(request), caller_network(request))


def _shown(request: Request, user: User) -> UserShown:
    seconds = limiter_of(request).longest_wait(guesses_at(user.name), GUESSES_MAX, GUESS_SECONDS)
    now = plane_of(request).now()
    is_confirmed = None if user.issuer is None else users.is_confirmed(user, now)
    until = now + timedelta(seconds=seconds) if seconds else None
    return UserShown.of(user, locked_until=until, is_confirmed=is_confirmed)


@router.serve(routes.log_out)
def log_out(caller: Caller, plane: Plane, response: Response) -> None:
    """Log out."""
    if (session := caller.session) is not None:
        plane.stores.change_urgently(
            caller.name, lambda change: users.log_out(change.transaction, session)
        )
        response.delete_cookie(SESSION_COOKIE, path="/")


@router.serve(routes.who_am_i)
def who_am_i(caller: Caller) -> Me:
    """Show the caller and the caller's rights."""
    csrf_token = caller.session and users.csrf_token_of(caller.session)
    return Me.of(caller, rights=sorted(caller.rights), csrf_token=csrf_token)


@router.serve(routes.change_own_password)
def change_own_password(body: PasswordChange, caller: Caller, request: Request) -> None:
    """Change your own password, in a session. All your other sessions and API tokens end."""
    _passwords(request).change_own(caller, body.old, body.new)


@router.serve(routes.list_users, needs("users:read"))
def list_users(
    plane: Plane, request: Request, limit: Limit = 50, cursor: NameCursor = None
) -> Page[UserShown]:
    """List users, by name."""
    query = by_name(User, cursor)
    return listed(plane.database, query, limit, "name", lambda user: _shown(request, user))


@router.serve(routes.create_user, needs("users:write"), status_code=201)
def create_user(body: NewUser, caller: Caller, plane: Plane, request: Request) -> UserShown:
    """Add a user."""
    _passwords(request).require(caller, body.own_password)
    password_hash = users.hash_password(body.password)
    with plane.change(caller.name) as change:
        user = users.create_user(change, body.name, password_hash, body.role)
    return _shown(request, user)


UserName = Annotated[Name, Path(description="the user's name")]


@router.get("/users/{name}", dependencies=[needs("users:read")])
def show_user(name: UserName, plane: Plane, request: Request, response: Response) -> UserShown:
    """Show a user."""
    user = plane.database.find(User, name)
    set_etag(response, user.revision)
    return _shown(request, user)


@router.serve(routes.change_user, needs("users:write"))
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
    _passwords(request).require(caller, body.own_password)
    password_hash = None if body.password is None else users.hash_password(body.password)
    with plane.change(caller.name) as change:
        user = change.find(User, name)
        check_revision(if_match, user.revision)
        users.change_user(
            change, user, role=body.role, is_active=body.is_active, password_hash=password_hash
        )
    if password_hash is not None:
        limiter_of(request).forget(guesses_at(name))
    set_etag(response, user.revision)
    return _shown(request, user)


@router.serve(routes.list_tokens)
def list_tokens(
    caller: Caller,
    plane: Plane,
    user: Annotated[Name | None, Query(description="filter by user")] = None,
    limit: Limit = 50,
    cursor: NameCursor = None,
) -> Page[TokenShown]:
    """List your own API tokens, newest first; an admin sees all."""
    query = users.tokens_query(caller, user, cursor)
    return listed(plane.database, query, limit, "id", TokenShown)


@router.serve(routes.create_token, status_code=201)
def create_token(body: NewToken, caller: Caller, plane: Plane) -> TokenMade:
    """Create an API token with some of your own rights."""
    token, secret = plane.stores.change_urgently(  # Each ``hetertrain login`` makes one.
        caller.name, lambda change: users.create_token(change, caller, body)
    )
    return TokenMade(token=TokenShown.of(token), secret=secret)


@router.serve(routes.revoke_token)
def revoke_token(identifier: TokenId, caller: Caller, plane: Plane) -> None:
    """Revoke an API token."""
    with plane.change(caller.name) as change:
        users.revoke_token(change, caller, identifier)


@router.serve(routes.list_filters, needs("nodes:read"))
def list_filters(caller: Caller, plane: Plane) -> Filters:
    """List your own saved filters."""
    with plane.database.read() as transaction:
        rows = users.filters_of(transaction, caller.name)
    return Filters(items=[FilterShown.of(row) for row in rows])


FilterName = Annotated[Title, Path(description="the filter's name")]


@router.serve(routes.save_filter, needs("nodes:read"))
def save_filter(name: FilterName, body: FilterChange, caller: Caller, plane: Plane) -> FilterShown:
    """Save a filter, replacing yours of the same name. This needs a session, not a token."""
    _require_session(caller)
    with plane.change(caller.name) as change:
        row = users.save_filter(change, name, body.query)
    return FilterShown.of(row)


@router.serve(routes.delete_filter, needs("nodes:read"))
def delete_filter(name: FilterName, caller: Caller, plane: Plane) -> None:
    """Delete one of your filters. This needs a session, not a token."""
    _require_session(caller)
    with plane.change(caller.name) as change:
        users.delete_filter(change, name)


def _require_session(caller: Principal) -> None:
    """Insist that a person asks: a token is given to a program, for something else."""
    if caller.token is not None:
        text = "a token cannot change saved filters: log in at /api/v1/sessions"
        raise ProblemError(403, "login_needed", text)
