"""What all parts of the API share: who calls and with which rights, problems, pages, ETags.

A handler names the rights that it needs in its decorator. It passes the checked body on to the
rules, in one transaction, and answers after that is committed. What it refuses is a
``ProblemError``, which becomes ``application/problem+json`` with a stable ``code`` (RFC 9457).
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Sequence
from typing import Annotated, Any, TypeVar, cast
from urllib.parse import urlsplit

from fastapi import Depends, Header, Query, Request, Response, Security
from fastapi.responses import JSONResponse
from fastapi.security import APIKeyCookie, HTTPAuthorizationCredentials, HTTPBearer, SecurityScopes
from pydantic import BaseModel, Field
from sqlalchemy import Select, and_, or_, select
from starlette.datastructures import Headers

from hetertrain.core.messages import NAME_PATTERN
from hetertrain.logging import get_logger
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.db.question_tables import Question
from hetertrain_cloud.control.db.tables import Claim, Table, Token
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_cloud.control.users import Principal, by_session, by_token, csrf_token_of
from hetertrain_cloud.schemas.fields import Body
from hetertrain_cloud.schemas.pages import Page, T

SESSION_COOKIE = "hetertrain_session"
PAGE_MAX = 200
PROBLEM_TYPE = "application/problem+json"


class Invalid(BaseModel):
    """One thing that is wrong in a request."""

    where: str = Field(examples=["body.labels"])
    message: str = Field(
        description="a human-readable summary of the problem", examples=["Field required"]
    )


class Problem(BaseModel):
    """Why a request was refused (RFC 9457)."""

    type: str = "about:blank"
    title: str = Field(examples=["Conflict"])
    status: int = Field(examples=[409])
    code: str = Field(description="stable, for programs", examples=["job_exists"])
    detail: str = Field(description="human-readable details and the remedy")
    errors: list[Invalid] = Field(
        [], description="the errors by field, if the request is malformed"
    )


R = TypeVar("R", bound=Table)
B = TypeVar("B", bound=Body)


_REFUSED = {
    "description": "refused; `code` says why",
    "content": {PROBLEM_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}},
}
REFUSALS: dict[int | str, dict[str, Any]] = {"4XX": _REFUSED, "5XX": _REFUSED}
"""How every part of the API refuses."""


def plane_of(request: Request) -> ControlPlane:
    """Return the control plane that the application was built for."""
    return cast(ControlPlane, request.app.state.plane)


Plane = Annotated[ControlPlane, Depends(plane_of)]
_bearer = HTTPBearer(auto_error=False, description="an API token", scheme_name="token")
_cookie = APIKeyCookie(name=SESSION_COOKIE, auto_error=False, scheme_name="session")


def caller_of(
    request: Request,
    plane: Plane,
    bearer: Annotated[HTTPAuthorizationCredentials | None, Depends(_bearer)],
    cookie: Annotated[str | None, Depends(_cookie)],
) -> Principal:
    """Return who calls.

    Raises:
        ProblemError: 401, no valid credential; 403, a change with a wrong CSRF token.
    """
    principal = None
    with plane.database.read() as transaction:
        if bearer is not None:
            principal = by_token(transaction, bearer.credentials, plane.now())
        elif cookie:
            principal = by_session(transaction, cookie, plane.now())
    if principal is None:
        raise ProblemError(
            401,
            "credential_missing" if bearer is None and not cookie else "credential_invalid",
            "log in at /api/v1/sessions, or send a valid API token as 'Authorization: Bearer "
            "TOKEN'",
        )
    given = request.headers.get("x-csrf-token")
    # The header is optional: changes from other sites are refused by their origin.
    if given is not None and principal.session and request.method not in ("GET", "HEAD"):
        expected = csrf_token_of(principal.session)
        if not hmac.compare_digest(given.encode(), expected.encode()):
            text = "X-CSRF-Token is not this session's: send the csrf_token of /api/v1/me"
            raise ProblemError(403, "csrf_token_missing", text)
    return principal


Caller = Annotated[Principal, Depends(caller_of)]


def _check_rights(caller: Caller, needed: SecurityScopes) -> None:
    for right in needed.scopes:
        caller.require(right)


def needs(*rights: str) -> Any:
    """Let only callers with these rights use a handler; the API's description names them."""
    return Security(_check_rights, scopes=rights)


def set_session_cookie(response: Response, secret: str) -> None:
    """Give the caller the cookie of a new session."""
    # Lax, so that links from mail or chat lead to their page.
    response.set_cookie(
        SESSION_COOKIE, secret, secure=True, httponly=True, samesite="lax", path="/"
    )


def is_same_origin(headers: Headers) -> bool:
    """Tell whether a request comes from a page of ours, as far as the browser says."""
    origin = headers.get("origin")
    return origin is None or urlsplit(origin).netloc == headers.get("host")


Limit = Annotated[int, Query(ge=1, le=PAGE_MAX, description="maximum number of items")]
_CURSOR = "next_cursor of the previous page"
NameCursor = Annotated[str | None, Query(pattern=f"^{NAME_PATTERN}$", description=_CURSOR)]
NumberCursor = Annotated[int | None, Query(ge=0, lt=1 << 62, description=_CURSOR)]


def page_of(
    rows: Sequence[T], limit: int, key: Callable[[T], str | int]
) -> tuple[Sequence[T], str | None]:
    """Cut one row more than ``limit`` into a page and the cursor of the next: its last key."""
    if len(rows) <= limit:
        return rows, None
    return rows[:limit], str(key(rows[limit - 1]))


def listed(
    plane: ControlPlane, query: Select[R], limit: int, key: str, shown: type[B] | Callable[[R], B]
) -> Page[B]:
    """Answer with a page of a query's rows; ``key`` is the column that the query orders by.

    ``shown`` is the class of the items, or a function that makes an item of a row.
    """
    with plane.database.read() as transaction:
        rows = transaction.scalars(query.limit(limit + 1)).all()
    page, next_cursor = page_of(rows, limit, lambda row: str(getattr(row, key)))
    show: Callable[..., B] = getattr(shown, "of", shown)
    return Page(items=[show(row) for row in page], next_cursor=next_cursor)


def newest_first(table: type[Claim | Question | Token], cursor: str | None) -> Select[Any]:
    """Select a table's rows, newest first, after the row whose primary key is ``cursor``."""
    (key,) = table.__mapper__.primary_key
    query = select(table).order_by(table.created_at.desc(), key.desc())
    if cursor is None:
        return query
    at = select(table.created_at).where(key == cursor).scalar_subquery()
    is_same = and_(table.created_at == at, key < cursor)
    return query.where(or_(table.created_at < at, is_same))


def set_etag(response: Response, revision: int) -> None:
    """Say which revision is answered."""
    response.headers["ETag"] = f'"{revision}"'


IfMatch = Annotated[
    str | None, Header(description="ETag of the revision that is to be changed", max_length=64)
]


def check_revision(if_match: str | None, revision: int) -> None:
    """Insist that the client knows what it changes.

    Raises:
        ProblemError: 428, it did not say; 412, it was changed meanwhile.
    """
    if if_match is None:
        raise ProblemError(428, "if_match_missing", "send the ETag of what you read as If-Match")
    if if_match.strip() not in ("*", f'"{revision}"'):
        text = "somebody else has changed it meanwhile: read it again, then change it"
        raise ProblemError(412, "changed_meanwhile", text)


def store_unavailable(error: Exception) -> ProblemError:
    """Log why the database or the disk fails, and return what a caller is told."""
    get_logger().error("request_failed", error=str(error))
    text = "the database or the disk cannot be used right now: see the server's log"
    return ProblemError(503, "store_unavailable", text, 5)


def problem_response(error: ProblemError, errors: Sequence[Invalid] = ()) -> JSONResponse:
    """Answer with a problem."""
    titles = {401: "Unauthorized", 403: "Forbidden", 404: "Not Found", 409: "Conflict"}
    headers = {}
    if error.status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    if error.retry_seconds is not None:
        headers["Retry-After"] = str(error.retry_seconds)
    body = Problem(
        title=titles.get(error.status, error.problem.replace("_", " ").capitalize()),
        status=error.status,
        code=error.problem,
        detail=error.detail,
        errors=list(errors),
    )
    return JSONResponse(body.model_dump(), error.status, headers, media_type=PROBLEM_TYPE)
