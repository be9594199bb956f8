"""What all parts of the API share: who calls and with which rights, problems, pages, ETags.

A handler's decorator names its route and the rights that it needs. The handler passes the
checked body on to one operation, and renders the result; it holds no query. What is refused is a
``ProblemError``, which becomes ``application/problem+json`` with a stable ``code`` (RFC 9457).
"""

import hmac
from collections.abc import Callable, Mapping, Sequence
from types import NoneType
from typing import Annotated, Any, Literal, cast
from urllib.parse import urlsplit

from fastapi import APIRouter, Depends, Header, Query, Request, Response, Security
from fastapi.responses import JSONResponse
from fastapi.security import APIKeyCookie, HTTPAuthorizationCredentials, HTTPBearer, SecurityScopes
from pydantic import BaseModel, Field
from starlette.datastructures import Headers

from hetertrain_cloud.client.request import Route
from hetertrain_cloud.control.access.sso.relying_party import RelyingParty
from hetertrain_cloud.control.access.users import (
    Principal,
    RightMissingError,
    by_session,
    by_token,
    csrf_token_of,
)
from hetertrain_cloud.control.db.problems import ProblemError
from hetertrain_cloud.control.plane import ControlPlane
from hetertrain_core.protocol.messages import NAME_PATTERN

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
    lacking_in: Literal["role", "token"] | None = Field(
        None,
        description="only with `right_missing`: whether the user's role lacks a right, or only "
        "the token's scopes do",
    )


_REFUSED = {
    "description": "refused; `code` says why",
    "content": {PROBLEM_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}},
}
REFUSALS: dict[int | str, dict[str, Any]] = {"4XX": _REFUSED, "5XX": _REFUSED}
"""How every part of the API refuses."""
BINARY = {"schema": {"type": "string", "format": "binary"}}
"""How the API's description declares a body that is a file."""


class Router(APIRouter):
    """The operations of one part of the API, below ``/api/v1``.

    An operation that commands or the console use is declared in ``client.routes``, and gets its
    handler through ``serve``. One that only nodes or other programs call uses FastAPI's decorators.
    """

    def __init__(self, tag: str, *dependencies: Any) -> None:
        super().__init__(prefix="/api/v1", tags=[tag], dependencies=dependencies)

    def serve[T, **P](
        self, route: Route[T], *dependencies: Any, status_code: int = 200
    ) -> Callable[[Callable[P, T]], Callable[P, T]]:
        """Return the decorator of a route's handler. A route without a response answers 204."""
        model = route.model()
        if model is NoneType:
            return self._add(route, dependencies, status_code=204)
        return self._add(route, dependencies, status_code=status_code, response_model=model)

    def serve_file[R: Response, **P](
        self, route: Route[None], *dependencies: Any, responses: Mapping[int, object] | None = None
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Return the decorator of a download's handler. ``binary`` describes its ``responses``."""
        return self._add(route, dependencies, response_class=Response, responses=responses)

    def _add[F: Callable[..., Any]](
        self, route: Route[object], dependencies: Sequence[Any], **options: Any
    ) -> Callable[[F], F]:
        methods = [route.method]
        return self.api_route(route.template, methods=methods, dependencies=dependencies, **options)


def binary(description: str, media_type: str = "application/octet-stream") -> dict[str, object]:
    """Describe a response that is a file, for the API's schema."""
    return {"description": description, "content": {media_type: BINARY}}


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
    caller.require(*needed.scopes)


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


def set_etag(response: Response, revision: int) -> None:
    """Say which revision is answered."""
    response.headers["ETag"] = f'"{revision}"'


IfMatch = Annotated[
    str | None,
    Header(
        description="the ETag that you have read, with its quotes, or * for any revision. The "
        "answer is 412 if it has changed since, and 428 without this header",
        max_length=64,
    ),
]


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
        lacking_in=error.lacking_in if isinstance(error, RightMissingError) else None,
    )
    content = body.model_dump(exclude_none=True)
    return JSONResponse(content, error.status, headers, media_type=PROBLEM_TYPE)


def party_of(plane: ControlPlane) -> RelyingParty:
    """Return a control plane's relying party.

    Raises:
        ProblemError: 404, single sign-on is not configured.
    """
    if plane.sso is None:
        text = "this control plane has no single sign-on: log in with a name and a password"
        raise ProblemError(404, "sso_not_configured", text)
    return plane.sso
